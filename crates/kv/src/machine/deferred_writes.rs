//! The writes that were [deferred](crate::Refusal::Deferred) along with a large trial read, and that
//! their connections have yet to submit again.
//!
//! Every replica notices them, so that its reads can keep the order of arrival. They aren't part of
//! the replicated state.

use crate::{ClusterTime, Command, Outcome, Refusal};

/// A write is forgotten after this time, because its client may have left.
const AGE_MS_MAX: u64 = 250;

/// Each executed write is compared with this many at most. Further ones are ignored.
const WRITES_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct DeferredWrites {
    writes: Vec<(ClusterTime, Command)>,
    has_changed: bool,
}

impl DeferredWrites {
    pub(super) fn begin_batch(&mut self) {
        self.has_changed = false;
    }

    /// Returns the writes, if the latest batch has changed them.
    pub(super) fn news(&self) -> Option<Vec<Command>> {
        self.has_changed.then(|| self.writes.iter().map(|(_, write)| write.clone()).collect())
    }

    #[inline]
    pub(super) fn on_outcome(&mut self, command: &Command, outcome: &Outcome, now: ClusterTime) {
        // A proxy's session refuses the numbers behind a deferred read as outside its window.
        let is_deferred = matches!(outcome, Outcome::IdRefused(Refusal::Deferred | Refusal::OutsideWindow));
        if (is_deferred || !self.writes.is_empty()) && !command.is_read() {
            // The server proposes a write again by itself if its own session has refused it.
            self.update(command, is_deferred, !matches!(outcome, Outcome::Refused(_)), now);
        }
    }

    #[cold]
    fn update(&mut self, command: &Command, is_deferred: bool, has_ended: bool, now: ClusterTime) {
        let before = self.writes.len();
        self.writes.retain(|(at, _)| now.0.abs_diff(at.0) < AGE_MS_MAX);
        if is_deferred && self.writes.len() < WRITES_MAX {
            self.writes.push((now, command.clone()));
        } else if !is_deferred
            && has_ended
            && let Some(at) = self.writes.iter().position(|(_, write)| write == command)
        {
            self.writes.remove(at);
        }
        self.has_changed |= is_deferred || self.writes.len() != before;
    }
}
