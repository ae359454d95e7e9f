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
The connections are spread over --servers. Keys are chosen at random, with a fixed seed. Latencies \
are those of successful requests. Failed requests are counted by kind and not retried. Requests in \
flight after --seconds still count, but not in the throughput.

Examples:
  pontoon bench
  pontoon bench --op get --load --clients 64 --inflight 1
  pontoon bench --rate 20000 --seconds 300
  pontoon bench --json >report.json

Exit codes: 0 measured, perhaps with errors; 1 wrong usage, no server, or no request succeeded.")]
pub struct BenchArgs {
    #[command(flatten)]
    pub client: ClientArgs,
    /// Like a cluster client, connect to the leader of each shard, and send it its own keys.
    /// With one shard, use one of --servers
    #[arg(long)]
    pub cluster: bool,
    /// Number of connections
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = count(1..=10_000))]
    pub clients: usize,
    /// Requests in flight on each connection
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = count(1..=65_536))]
    pub inflight: usize,
    /// Kind of requests. zadd gives one of 16 members of a sorted set a new score
    #[arg(long, value_enum, hide_possible_values = true, value_name = "put|get|zadd", default_value_t = Op::Put)]
    pub op: Op,
    /// Length of each value, such as 256 or 1MiB
    #[arg(long, value_name = "SIZE", default_value = "256", value_parser = value_bytes)]
    pub value_bytes: ByteSize,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000_000))]
    pub keys: u64,
    /// Length of the measurement in seconds
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub seconds: u64,
    /// Seconds of the same load before the measurement
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=3_600))]
    pub warmup: u64,
    /// Write every key once before the measurement
    #[arg(long)]
    pub load: bool,
    /// Start this many requests per second. Latency then counts from the time when a request was
    /// due, so it includes pauses of the servers [default: as many as --inflight allows]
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
