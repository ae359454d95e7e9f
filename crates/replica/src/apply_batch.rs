//! Collects the committed entries that nobody is waiting for.
//!
//! A follower without clients applies a tick's entries together. The state machine then writes each
//! hot record, such as a queue's head or a session, once per batch instead of once per commit.

use std::mem;

use pontoon_kv::Entry;

/// Committed entries that haven't been handed to the state machine yet.
#[derive(Debug, Default)]
pub(crate) struct ApplyBatch {
    entries: Vec<Entry>,
    bytes: u64,
    /// Whether the batch must be applied regardless of its size.
    is_due: bool,
}

impl ApplyBatch {
    pub(crate) fn push(&mut self, mut entries: Vec<Entry>) {
        self.bytes += entries.iter().map(|entry| entry.data.len() as u64).sum::<u64>();
        self.is_due |= entries.iter().any(is_urgent);
        if self.entries.is_empty() {
            self.entries = entries;
        } else {
            self.entries.append(&mut entries);
        }
    }

    pub(crate) fn on_tick(&mut self) {
        self.is_due = !self.entries.is_empty();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn may_wait(&self, bytes_max: u64) -> bool {
        !self.is_due && self.bytes < bytes_max
    }

    pub(crate) fn take(&mut self) -> Vec<Entry> {
        mem::take(self).entries
    }
}

/// A membership takes effect only once it's applied. And cleanup is far more work than its entry's
/// size suggests, so it would pile up in front of the next read.
fn is_urgent(entry: &Entry) -> bool {
    entry.is_membership() || entry.is_cleanup()
}
