//! Chooses how fast a leader works off a backlog of expired keys.
//!
//! The leader removes them in **slices**: entries that hold only a
//! [`Change::Expire`](pontoon_kv::Change::Expire). Clients keep priority:
//!
//! - Slices are small, and only one is in flight, so a request waits for at most one.
//! - While clients write, a slice follows their entries into the same fsync, at a moderate rate.
//! - If the log is at rest at a tick, slices follow each other until the next write.
//! - Slices take at most half of the state machine's time, so that slower followers keep up.

use pontoon_kv::{Index, Limits};

use crate::empty_entries::{INTERVAL_MS, PAUSE_MS_MAX};

/// A slice has this fraction of `chunks-freed-max` in keys. That's 128 by default, or about 1 ms.
const SLICE_DIVISOR: u32 = 32;

/// Writes earn one full slice in this time, which by default makes 16,000 keys per second.
const EARNING_US: u64 = 8_000;
/// Writes that find the log at rest earn this many times as much, because the cluster has time to spare.
const SPARE_FACTOR: u64 = 2;

/// Shortest interval between the slices that follow writes, because each entry has a fixed cost.
const FOLLOWING_US_MIN: u64 = 1_000;

/// The commit time that a full slice is meant for. Slower commits get larger slices, up to
/// [`FULL_SLICES_MAX`], or they would limit the pace. Their work stays below half a commit's time.
const COMMIT_US: u64 = 2_000;
const FULL_SLICES_MAX: u64 = 4;

/// Unused time is saved for this long, because a pause may end only at the next tick.
const SAVED_US_MAX: u64 = 1_000 * INTERVAL_MS;

/// An opportunity to append a slice.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Occasion {
    /// The leader has just appended other entries, to a log that may have been at rest.
    AfterWrites { was_at_rest: bool },
    /// The log is at rest at this index.
    Rest { last: Index, has_clients: bool },
}

/// A leader's backlog and time budget. All times are uptimes in microseconds.
#[derive(Debug, Default)]
pub(crate) struct ExpiryPace {
    now_us: u64,
    has_overdue_keys: bool,
    /// The slice that isn't applied yet, and the time of its commit.
    pending: Option<(Index, Option<u64>)>,
    appended_us: u64,
    /// How long the last two slices took to commit. One slow commit says little about the next.
    commits_us: [u64; 2],
    pause_end_us: u64,
    /// The end of the log, as long as no write has followed a tick at which the log was at rest.
    rested: Index,
}

impl ExpiryPace {
    pub(crate) fn on_clock(&mut self, uptime_us: u64) {
        self.now_us = uptime_us;
    }

    /// Whether slices are working on a backlog, which makes empty entries unnecessary.
    pub(crate) fn is_active(&self, limits: &Limits) -> bool {
        self.has_overdue_keys && limits.level.rules().paced_expiry && limits.chunks_freed_max >= SLICE_DIVISOR
    }

    /// Records that a tick has found the log at rest.
    pub(crate) fn on_rest(&mut self, last: Index) {
        self.rested = last;
    }

    /// Returns the number of keys in the slice to append now, if one is due.
    pub(crate) fn next_slice(&self, occasion: Occasion, limits: &Limits) -> Option<u32> {
        if !self.is_active(limits) || self.pending.is_some() || self.now_us < self.pause_end_us {
            return None;
        }
        let full = limits.chunks_freed_max / SLICE_DIVISOR;
        match occasion {
            Occasion::AfterWrites { was_at_rest } => {
                let earning_us = self.now_us.saturating_sub(self.appended_us).min(EARNING_US);
                let factor = if was_at_rest { SPARE_FACTOR } else { 1 };
                let keys = (factor * u64::from(full) * earning_us / EARNING_US) as u32;
                (earning_us >= FOLLOWING_US_MIN && keys > 0).then_some(keys)
            }
            Occasion::Rest { last, .. } if last != self.rested => None,
            Occasion::Rest { has_clients, .. } => {
                let least_us = if has_clients { COMMIT_US } else { 2 * COMMIT_US };
                let commit_us = self.commits_us[0].min(self.commits_us[1]);
                let commit_us = commit_us.clamp(least_us, FULL_SLICES_MAX * COMMIT_US);
                Some((u64::from(full) * commit_us / COMMIT_US) as u32)
            }
        }
    }

    pub(crate) fn on_appended(&mut self, index: Index, occasion: Occasion) {
        self.pending = Some((index, None));
        self.appended_us = self.now_us;
        if matches!(occasion, Occasion::Rest { .. }) {
            self.rested = index;
        }
    }

    pub(crate) fn on_committed(&mut self, committed: Index) {
        if let Some((index, committed_us @ None)) = &mut self.pending
            && *index <= committed
        {
            *committed_us = Some(self.now_us);
            self.commits_us = [self.commits_us[1], self.now_us.saturating_sub(self.appended_us)];
        }
    }

    pub(crate) fn on_applied(&mut self, applied: Index, has_overdue_keys: bool) {
        self.has_overdue_keys = has_overdue_keys;
        if let Some((_, Some(committed_us))) = self.pending.take_if(|(index, _)| *index <= applied) {
            let took_us = self.now_us.saturating_sub(committed_us);
            let start_us = self.pause_end_us.max(committed_us.saturating_sub(SAVED_US_MAX));
            self.pause_end_us = start_us + took_us + took_us.min(1_000 * PAUSE_MS_MAX);
        }
    }

    /// Forgets the slice in flight, which another leader may have replaced.
    pub(crate) fn on_leading(&mut self) {
        self.pending = None;
    }
}
