//! Options of `pontoon bench`.

use clap::{Args, ValueEnum};
use pontoon_cli_support::{args::ClientArgs, terminal::units::ByteSize};
use serde::Serialize;

/// Maximum length of a value in Redis. Pontoon's own maximum is lower.
const VALUE_BYTES_MAX: u64 = 512 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Op {
    Put,
    Get,
    Zadd,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Connections are spread across --servers, and keys are chosen at random with a fixed seed. Latencies \
cover successful requests only; failed requests are counted by error type and aren't retried. \
Requests still in flight after --seconds count toward latency but not throughput.

Examples:
  pontoon bench
  pontoon bench --op get --load --clients 64 --inflight 1
  pontoon bench --rate 20000 --seconds 300
  pontoon bench --json >report.json

Exit codes: 0 the benchmark ran, possibly with errors; 1 usage error, no reachable server, or no \
successful request.")]
pub struct BenchArgs {
    #[command(flatten)]
    pub client: ClientArgs,
    /// Route each key to its shard's leader, as a cluster client does. If there is only one shard,
    /// use one of --servers
    #[arg(long)]
    pub cluster: bool,
    /// Number of connections
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = count(1..=10_000))]
    pub clients: usize,
    /// In-flight requests per connection (pipeline depth)
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = count(1..=65_536))]
    pub inflight: usize,
    /// Request type. zadd updates the score of one of a sorted set's 16 members
    #[arg(long, value_enum, hide_possible_values = true, value_name = "put|get|zadd", default_value_t = Op::Put)]
    pub op: Op,
    /// Value size, such as 256 or 1MiB
    #[arg(long, value_name = "SIZE", default_value = "256", value_parser = value_bytes)]
    pub value_bytes: ByteSize,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000_000))]
    pub keys: u64,
    /// Duration of the measurement, in seconds
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub seconds: u64,
    /// Duration of the warm-up before the measurement, in seconds
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=3_600))]
    pub warmup: u64,
    /// Write every key once before the measurement
    #[arg(long)]
    pub load: bool,
    /// Send requests at this fixed rate per second. Latency is then measured from each request's
    /// scheduled time, so it includes server stalls [default: as fast as --inflight allows]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub rate: Option<u64>,
    /// Print the report as JSON
    #[arg(long)]
    pub json: bool,
}

fn value_bytes(text: &str) -> Result<ByteSize, String> {
    let size: ByteSize = text.parse()?;
    if size.0 <= VALUE_BYTES_MAX { Ok(size) } else { Err("it must be at most 512MiB".to_string()) }
}

fn count(range: std::ops::RangeInclusive<i64>) -> impl clap::builder::TypedValueParser<Value = usize> {
    use clap::builder::TypedValueParser;
    clap::value_parser!(u32).range(range).map(|number| number as usize)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::args::Cli;

    #[test]
    fn invalid_options_are_refused() {
        let parse = |line: &str| Cli::try_parse_from(format!("pontoon bench {line}").split_whitespace());
        assert!(parse("--op get --rate 5 --value-bytes 1MiB").is_ok());
        assert!(parse("--value-bytes 1GiB").unwrap_err().to_string().contains("512MiB"));
        assert!(parse("--clients 0").is_err());
        assert!(parse("--rate 0").is_err());
    }
}
