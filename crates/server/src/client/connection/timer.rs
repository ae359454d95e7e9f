//! The command and the start time of a request, for the counters and the slow log.

use std::time::Duration;

use bytes::Bytes;
use pontoon_kv::registry::Spec;
use tokio::time::Instant;

use crate::{client::command, stats::slow_log};

#[derive(Debug)]
pub(crate) struct RequestTimer {
    pub(crate) command: &'static Spec,
    /// The first words of the request.
    pub(crate) words: Vec<Bytes>,
    /// Time of the submission. `None` before the submission, and if the request waits for other
    /// clients, so that its duration doesn't count.
    since: Option<Instant>,
}

impl RequestTimer {
    pub(crate) fn new(command: &'static Spec, words: Vec<Bytes>) -> RequestTimer {
        RequestTimer { command, words: slow_log::first_words(words), since: None }
    }

    /// Copies the words, for a request that may take long. Otherwise the words would keep the
    /// client's whole input in memory.
    pub(crate) fn detached(self) -> RequestTimer {
        RequestTimer { words: command::copies(&self.words), ..self }
    }

    pub(crate) fn start(&mut self, now: Instant) {
        self.since = Some(now);
    }

    /// Time of the submission, unless the request waited for other clients.
    pub(crate) fn submitted(&self) -> Option<Instant> {
        self.since
    }

    pub(crate) fn time(&self, now: Instant) -> Option<Duration> {
        self.since.map(|since| now.duration_since(since))
    }
}
