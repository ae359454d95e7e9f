//! Logs: one line per event on stderr, as text or as JSON.
//!
//! A separate thread writes the lines, so a full disk or a stalled reader never blocks the server.

use std::{
    io::{self, IsTerminal, Write},
    time::{Duration, Instant},
};

use clap::ValueEnum;
use crossbeam_channel::{Receiver, Sender, bounded};
use pontoon_cli_support::terminal::failure::Failure;
use serde::Deserialize;
use serde_json::json;
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    fmt::{
        format::Writer,
        time::{FormatTime, SystemTime},
    },
    layer::SubscriberExt,
    util::SubscriberInitExt,
};

use super::threads;

/// The default of `--log-level`.
pub const DEFAULT: &str = "info";
/// Number of lines that may wait for stderr. Further lines are dropped.
const PENDING_LINES_MAX: usize = 4096;
/// How long to wait for stderr to drain before exiting.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The queue of the thread that writes to stderr.
#[derive(Debug, Clone)]
pub struct Log {
    lines: Sender<Line>,
    format: LogFormat,
}

#[derive(Debug)]
struct Line {
    text: Vec<u8>,
    /// Dropped once the line is written, which ends the wait in [`Log::finish`].
    _written: Option<Sender<()>>,
}

/// Starts logging.
///
/// `level` is either a log level for Pontoon's crates (`debug`), or a filter
/// (`pontoon_server=debug,raft_engine=info`). Libraries log only warnings and errors, unless the
/// filter names them. The target `audit` logs at every `level`, unless the filter names it.
pub fn start(level: &str, format: LogFormat) -> Result<Log, Failure> {
    let filter = directives(level).parse::<Targets>().map_err(|error| {
        Failure::new(format_args!(
            "--log-level {level:?} is invalid ({error}): use error, warn, info, debug, trace or off, or a \
             filter such as pontoon_server=debug"
        ))
    })?;
    let (lines, pending) = bounded(PENDING_LINES_MAX);
    threads::spawn("pontoon-stderr", move || write(&pending))?;
    let log = Log { lines, format };
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::TRACE)
        .with_writer(move || writer.clone())
        // Otherwise, the library would print its own errors directly to stderr, and panic if that
        // fails.
        .log_internal_errors(false);
    let started = match format {
        LogFormat::Text => subscriber.with_ansi(io::stderr().is_terminal()).finish().with(filter).try_init(),
        LogFormat::Json => subscriber.json().flatten_event(true).finish().with(filter).try_init(),
    };
    started.map_err(|error| Failure::new(format_args!("cannot start logging: {error}")))?;
    Ok(log)
}

fn write(pending: &Receiver<Line>) {
    for line in pending {
        // There's no other place to report an error.
        let _ = io::stderr().write_all(&line.text);
    }
}

impl Log {
    /// Writes a final message after all pending lines, unless stderr has stalled.
    pub fn finish(&self, text: &str) {
        let deadline = Instant::now() + FINISH_TIMEOUT;
        let (written, wait) = bounded(0);
        let text = match self.format {
            LogFormat::Json if !text.is_empty() => json_line(text),
            _ => text.to_string(),
        };
        let line = Line { text: text.into(), _written: Some(written) };
        if self.lines.send_deadline(line, deadline).is_ok() {
            // Ends with an error once the line is written, because the other end of the channel is
            // dropped.
            let _ = wait.recv_deadline(deadline);
        }
    }
}

/// Adds a whole line to the queue. Never blocks or fails: if the queue is full, the line is
/// dropped.
impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let _ = self.lines.try_send(Line { text: line.to_vec(), _written: None });
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Formats an error message as a line of a JSON log.
fn json_line(message: &str) -> String {
    let mut timestamp = String::new();
    // Fails only if writing to the string fails.
    let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    let line = json!({ "timestamp": timestamp, "level": "ERROR", "message": message.trim_end() });
    format!("{line}\n")
}

fn directives(level: &str) -> String {
    let is_level = !level.is_empty() && !level.contains(['=', ',']);
    let (level, others) = if is_level { (level, "") } else { (DEFAULT, level) };
    format!("warn,audit=info,pontoon={level},{others}").trim_end_matches(',').to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_applies_to_pontoon_and_not_to_libraries() {
        assert_eq!(directives("debug"), "warn,audit=info,pontoon=debug");
        assert_eq!(directives(""), directives(DEFAULT));
        assert_eq!(directives("raft_engine=info"), "warn,audit=info,pontoon=info,raft_engine=info");
    }

    #[test]
    fn log_lines_beyond_the_limit_are_dropped() {
        let (lines, pending) = bounded(2);
        let mut log = Log { lines, format: LogFormat::Text };
        for line in ["first", "second", "third"] {
            log.write_all(line.as_bytes()).unwrap();
        }
        let texts: Vec<_> = pending.try_iter().map(|line| line.text).collect();
        assert_eq!(texts, [b"first".to_vec(), b"second".to_vec()]);
    }
}
