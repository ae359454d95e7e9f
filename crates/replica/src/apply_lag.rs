//! Measures how long committed entries wait to be applied.

use std::collections::VecDeque;

use pontoon_kv::Index;

/// Maximum length of `ApplyLag::commits`. While that list is full, new commits aren't recorded, so
/// the measured lag can be too short.
const COMMITS_MAX: usize = 1024;

/// The state machine counts as stalled if it has entries, and finishes none for this many ticks.
const STALL_TICKS: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct ApplyLag {
    /// Commit indexes that aren't applied yet, each with the tick at which it was recorded.
    commits: VecDeque<(u64, Index)>,
    /// The tick at which the state machine last finished a batch of entries.
    progress_at: u64,
}

impl ApplyLag {
    pub(crate) fn on_tick(&mut self, now: u64, committed: Index, applied: Index) {
        self.forget(applied);
        let newest = self.commits.back().map_or(applied, |(_, index)| *index);
        if committed > newest && self.commits.len() < COMMITS_MAX {
            self.commits.push_back((now, committed));
        }
    }

    pub(crate) fn on_progress(&mut self, now: u64, applied: Index) {
        self.progress_at = now;
        // The answers to these entries may release further requests before the next tick.
        self.forget(applied);
    }

    fn forget(&mut self, applied: Index) {
        while self.commits.front().is_some_and(|(_, index)| *index <= applied) {
            self.commits.pop_front();
        }
    }

    /// Whether the state machine is stuck in one batch of entries, as during a slow write. One that
    /// is behind but makes progress isn't stalled.
    pub(crate) fn is_stalled(&self, now: u64) -> bool {
        self.stalled_ticks(now) >= STALL_TICKS
    }

    /// Number of ticks for which the state machine has had entries, and has finished none.
    pub(crate) fn stalled_ticks(&self, now: u64) -> u64 {
        self.ticks(now).min(now - self.progress_at)
    }

    /// Whether committed entries wait for the state machine longer than usual.
    pub(crate) fn is_behind(&self, now: u64) -> bool {
        self.ticks(now) >= STALL_TICKS
    }

    /// Number of ticks for which the oldest unapplied entry has waited.
    pub(crate) fn ticks(&self, now: u64) -> u64 {
        self.commits.front().map_or(0, |(since, _)| now - since)
    }
}
