//! `pontoon bench`: the load generator.
//!
//! ```text
//!   args       options
//!   load       the event loop over all connections, in one thread
//!   pipeline   one connection with many requests in flight
//!   socket     the socket of a connection, with or without TLS
//!   requests   requests as bytes: random keys and values, copied from templates
//!   replies    replies as bytes: the end of each, and whether it's an error
//!   pace       start times of requests: a closed loop or a fixed rate
//!   stats      latencies, errors and pauses
//!   report     the results as text or JSON
//! ```
//!
//! The generator often shares a machine with the servers, so it must use little CPU time. It runs
//! on one thread, polls all connections at once, batches requests into single `read` and `write`
//! calls, and doesn't allocate per request.
//!
//! At a fixed rate, latency counts from the moment when a request was due. A closed loop would send
//! nothing to a stalled server, and so hide the stall (wrk2 calls this coordinated omission).

mod load;
mod pace;
mod pipeline;
mod replies;
mod report;
mod requests;
mod socket;
mod stats;

use std::{
    io::{IsTerminal, Write, stderr},
    time::{Duration, Instant},
};

use load::Load;
use pace::Pace;
use pontoon_cli_support::terminal::{failure::Failure, output};
use report::Report;
use requests::Work;
use stats::{Second, Stats, errors_text};

use crate::args::bench::BenchArgs;

/// Time limit of `--load`. Normally, `--load` ends when all keys are written.
const LOADING_MAX: Duration = Duration::from_secs(24 * 3600);
/// Number of requests that `--load` keeps in flight on each connection, even if `--inflight` is
/// lower.
const LOADING_INFLIGHT_MIN: usize = 64;
/// Maximum size of all values that `--load` has in flight, unless `--inflight` asks for more. A
/// slow disk couldn't write more before the requests time out.
const LOADING_BYTES_MAX: u64 = 32 << 20;

pub fn run(args: BenchArgs) -> Result<(), Failure> {
    let show = stderr().is_terminal();
    let mut load = Load::connect(&args)?;
    if args.load {
        let bytes_at_once = args.value_bytes.0.max(1) * args.clients as u64;
        let inflight =
            args.inflight.max(LOADING_INFLIGHT_MIN.min((LOADING_BYTES_MAX / bytes_at_once) as usize));
        let stats = phase(&mut load, Work::EveryKey, inflight, &Pace::closed(LOADING_MAX), show)?;
        if stats.errors.values().any(|count| *count > 0) {
            return Err(Failure::new(format_args!(
                "--load didn't write all keys: {}",
                errors_text(&stats.errors)
            )));
        }
    }
    if args.warmup > 0 {
        phase(&mut load, Work::Random(args.op), args.inflight, &pace(&args, args.warmup), false)?;
    }
    let stats = phase(&mut load, Work::Random(args.op), args.inflight, &pace(&args, args.seconds), show)?;

    let report = Report::new(&args, &stats);
    let text = if args.json { report.json() } else { report.text() };
    output::write_result(&[text.as_bytes()])?;
    if stats.operations() > 0 {
        Ok(())
    } else {
        Err(Failure::new(format_args!("no request succeeded: {}", errors_text(&stats.errors))))
    }
}

fn pace(args: &BenchArgs, seconds: u64) -> Pace {
    let length = Duration::from_secs(seconds);
    match args.rate {
        None => Pace::closed(length),
        Some(rate) => Pace::rate(length, rate, args.clients),
    }
}

fn phase(load: &mut Load, work: Work, inflight: usize, pace: &Pace, show: bool) -> Result<Stats, Failure> {
    let mut stats = Stats::new(Instant::now(), pace.end());
    load.run(work, inflight, pace, &mut stats, |number, second| {
        if show {
            let _ = writeln!(stderr(), "{}", progress(number, second));
        }
    })?;
    Ok(stats)
}

fn progress(number: usize, second: &Second) -> String {
    format!(
        "{number:>5} s  {:>9} /s  p50 {:>9.3} ms  p99 {:>9.3} ms  max {:>9.3} ms  errors {}",
        second.operations,
        second.p50_us as f64 / 1e3,
        second.p99_us as f64 / 1e3,
        second.max_us as f64 / 1e3,
        second.errors
    )
}
