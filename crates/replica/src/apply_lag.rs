//! Measures how long committed entries wait to be applied.

use std::collections::VecDeque;

use pontoon_kv::Index;

use crate::Overload;

/// Maximum length of `ApplyLag::commits`. While that list is full, new commits aren't recorded, so
/// the measured lag can be too short.
const COMMITS_MAX: usize = 1024;

/// The state machine counts as stalled if it has entries, and finishes none for this many ticks.
const STALL_TICKS: u64 = 4;

/// The time after which a batch of entries counts as a [long write](crate::Input::LongWrite), in
/// milliseconds.
pub const LONG_WRITE_MS_MIN: u64 = 500;

/// An overdue request waits for at most this many long writes. Without a limit, a burst of a
/// thousand long writes would all be executed, hours after their clients have left.
/// Tested by `replica/tests/slow_writes.rs: an_overdue_write_waits_for_at_most_ten_long_writes`.
const AWAITED_LONG_WRITES_MAX: usize = 10;

#[derive(Debug, Default)]
pub(crate) struct ApplyLag {
    /// Commit indexes that aren't applied yet, each with the tick at which it was recorded.
    commits: VecDeque<(u64, Index)>,
    /// The tick at which the state machine last finished a batch of entries.
    progress_at: u64,
    /// The tick at which a long write last made progress.
    long_write_at: Option<u64>,
    /// The ticks at which the latest long writes ended, oldest first.
    long_write_ends: [u64; AWAITED_LONG_WRITES_MAX],
}

impl ApplyLag {
    pub(crate) fn on_tick(&mut self, now: u64, committed: Index, applied: Index) {
        self.forget(applied);
        let newest = self.commits.back().map_or(applied, |(_, index)| *index);
        if committed > newest && self.commits.len() < COMMITS_MAX {
            self.commits.push_back((now, committed));
        }
    }

    pub(crate) fn on_long_write(&mut self, now: u64) {
        self.long_write_at = Some(now);
    }

    pub(crate) fn on_progress(&mut self, now: u64, applied: Index) {
        if self.is_in_long_write() {
            self.long_write_ends[0] = now;
            self.long_write_ends.rotate_left(1);
        }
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

    /// Number of ticks for which the state machine has had entries and has made no progress, not
    /// even within a long write.
    pub(crate) fn blocked_ticks(&self, now: u64) -> u64 {
        self.stalled_ticks(now).min(now - self.long_write_at.unwrap_or(0))
    }

    /// Whether the current batch has been reported as a long write.
    pub(crate) fn is_in_long_write(&self) -> bool {
        self.long_write_at > Some(self.progress_at)
    }

    /// The cause to report when a request is refused because the state machine is behind.
    pub(crate) fn overload(&self) -> Overload {
        if self.is_in_long_write() { Overload::LongWrite } else { Overload::ApplyLag }
    }

    /// Whether a long write has made progress within the last `ticks`.
    pub(crate) fn had_long_write_within(&self, ticks: u64, now: u64) -> bool {
        self.long_write_at.is_some_and(|at| now - at < ticks)
    }

    /// The latest deadline whose requests have waited for too many long writes.
    pub(crate) fn last_exhausted_deadline(&self) -> u64 {
        self.long_write_ends[0]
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
