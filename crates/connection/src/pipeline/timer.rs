//! Request timing for command statistics and the slow log.

use std::time::{Duration, Instant};

use bytes::Bytes;
use pontoon_kv::{Database, Principal, registry::Spec};

/// A request's command, origin and start time.
#[derive(Debug)]
pub struct RequestTimer {
    /// The command or subcommand to which the request is attributed.
    pub command: &'static Spec,
    /// The first words of the request.
    pub words: Vec<Bytes>,
    /// The connection's user when the request arrived. A pipelined `AUTH` may have changed it since.
    pub user: Principal,
    /// The connection's database when the request arrived.
    pub database: Database,
    /// When the request was submitted. For a blocking command, this refers to the latest attempt.
    since: Option<Instant>,
}

impl RequestTimer {
    /// Creates the timer of a request that hasn't been submitted.
    pub fn new(command: &'static Spec, words: Vec<Bytes>) -> RequestTimer {
        RequestTimer { command, words, user: Principal::default(), database: Database::FIRST, since: None }
    }

    /// Copies the words, so that a long-running request doesn't keep the client's entire input
    /// buffer alive.
    pub fn detached(self) -> RequestTimer {
        RequestTimer { words: copies(&self.words), ..self }
    }

    pub(crate) fn start(&mut self, now: Instant) {
        self.since = Some(now);
    }

    /// Time of the submission, if there was one.
    pub(crate) fn submitted(&self) -> Option<Instant> {
        self.since
    }

    pub(crate) fn time(&self, now: Instant) -> Option<Duration> {
        self.since.map(|since| now.duration_since(since))
    }
}

/// Copies long-lived arguments, so that they don't keep the client's entire input buffer alive.
/// Large arguments aren't copied, because they make up most of that buffer anyway.
pub fn copies(arguments: &[Bytes]) -> Vec<Bytes> {
    const SLICE_BYTES_MIN: usize = 128 << 10;
    let copy = |argument: &Bytes| match argument.len() {
        SLICE_BYTES_MIN.. => argument.clone(),
        _ => Bytes::copy_from_slice(argument),
    };
    arguments.iter().map(copy).collect()
}
