//! The command and the start time of a request, for the counters and the slow log.

use std::time::{Duration, Instant};

use bytes::Bytes;
use pontoon_kv::registry::Spec;

/// A request's command and start time.
#[derive(Debug)]
pub struct RequestTimer {
    /// The command or subcommand that the request counts for.
    pub command: &'static Spec,
    /// The first words of the request.
    pub words: Vec<Bytes>,
    /// Time of the submission. For a command that waits for data, that of its latest attempt.
    since: Option<Instant>,
}

impl RequestTimer {
    /// Creates the timer of a request that hasn't been submitted.
    pub fn new(command: &'static Spec, words: Vec<Bytes>) -> RequestTimer {
        RequestTimer { command, words, since: None }
    }

    /// Copies the words, for a request that may take long. Otherwise the words would keep the
    /// client's whole input in memory.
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

/// Copies arguments that are kept for long. A slice would keep the client's whole input in memory.
/// Long arguments stay slices, because they make up most of that input anyway.
pub fn copies(arguments: &[Bytes]) -> Vec<Bytes> {
    const SLICE_BYTES_MIN: usize = 128 << 10;
    let copy = |argument: &Bytes| match argument.len() {
        SLICE_BYTES_MIN.. => argument.clone(),
        _ => Bytes::copy_from_slice(argument),
    };
    arguments.iter().map(copy).collect()
}
