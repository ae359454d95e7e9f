//! The results as text or JSON.

use std::{collections::BTreeMap, fmt::Write};

use serde::Serialize;

use super::stats::{Pause, Second, Stats, errors_text};
use crate::args::bench::{BenchArgs, Op};

/// The workload and its results. The field names are the `--json` keys.
#[derive(Debug, Serialize)]
pub struct Report {
    op: Op,
    servers: Vec<String>,
    clients: usize,
    inflight: usize,
    value_bytes: u64,
    keys: u64,
    /// Requests per second. `None`: a closed loop.
    rate: Option<u64>,
    /// Length of the measurement, without the final wait for replies.
    seconds: f64,
    operations: u64,
    /// Requests that succeeded in the final wait for replies. `operations_per_second` excludes
    /// them.
    operations_late: u64,
    operations_per_second: f64,
    latency_us: Latency,
    /// Number of errors of each kind. The kind is the first word of an error reply, or the reason
    /// of a lost connection.
    errors: BTreeMap<String, u64>,
    /// Gets of keys that don't exist. `operations` includes them.
    missing: u64,
    /// Requests that never started although they were due.
    unsent: u64,
    connections_lost: u64,
    /// Longest times without any reply.
    pauses: Vec<Pause>,
    per_second: Vec<Second>,
}

#[derive(Debug, Serialize)]
struct Latency {
    mean: f64,
    p50: u64,
    p99: u64,
    p999: u64,
    max: u64,
}

impl Report {
    pub fn new(args: &BenchArgs, stats: &Stats) -> Report {
        let latencies = &stats.latencies_us;
        let seconds = stats.elapsed().as_secs_f64();
        let operations = stats.operations();
        Report {
            op: args.op,
            servers: args.client.servers.clone(),
            clients: args.clients,
            inflight: args.inflight,
            value_bytes: args.value_bytes.0,
            keys: args.keys,
            rate: args.rate,
            seconds,
            operations,
            operations_late: operations - stats.operations_in_time(),
            operations_per_second: stats.operations_in_time() as f64 / seconds,
            latency_us: Latency {
                mean: latencies.mean(),
                p50: latencies.value_at_quantile(0.5),
                p99: latencies.value_at_quantile(0.99),
                p999: latencies.value_at_quantile(0.999),
                max: latencies.max(),
            },
            errors: stats.errors.clone(),
            missing: stats.missing,
            unsent: stats.unsent,
            connections_lost: stats.connections_lost,
            pauses: stats.pauses.clone(),
            per_second: stats.seconds.clone(),
        }
    }

    pub fn json(&self) -> String {
        let text = serde_json::to_string_pretty(self).expect("numbers and strings are JSON");
        text + "\n"
    }

    pub fn text(&self) -> String {
        let mut text = String::new();
        for (name, value) in self.lines() {
            writeln!(text, "{name:<15} {value}").expect("a String accepts all text");
        }
        text
    }

    fn lines(&self) -> Vec<(&'static str, String)> {
        let latency = &self.latency_us;
        let ms = |us: u64| format!("{:.3} ms", us as f64 / 1e3);
        let rate = self.rate.map_or("closed loop".to_string(), |rate| format!("{rate} /s"));
        let shape = format!(
            "{} values of {} bytes, {} keys, {} x {} in flight, {rate}",
            format!("{:?}", self.op).to_lowercase(),
            self.value_bytes,
            self.keys,
            self.clients,
            self.inflight
        );
        let mut lines = vec![
            ("load", shape),
            (
                "throughput",
                format!(
                    "{:.0} /s ({} in {:.2} s)",
                    self.operations_per_second,
                    self.operations - self.operations_late,
                    self.seconds
                ),
            ),
            (
                "latency",
                format!(
                    "p50 {}  p99 {}  p99.9 {}  max {}",
                    ms(latency.p50),
                    ms(latency.p99),
                    ms(latency.p999),
                    ms(latency.max)
                ),
            ),
            ("errors", errors_text(&self.errors)),
        ];
        if self.missing > 0 {
            lines.push((
                "missing",
                format!("{} gets found no such key (--load writes all keys first)", self.missing),
            ));
        }
        if self.unsent > 0 {
            lines.push(("behind", format!("{} requests never started: --rate is too high", self.unsent)));
        }
        if self.connections_lost > 0 {
            lines.push(("lost", format!("{} of {} connections", self.connections_lost, self.clients)));
        }
        let pause = |pause: &Pause| format!("{:.1} ms at {:.2} s", pause.ms, pause.at_seconds);
        lines.push(("longest pauses", self.pauses.iter().map(pause).collect::<Vec<_>>().join(", ")));
        lines
    }
}
