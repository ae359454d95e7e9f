//! The pace of empty entries.
//!
//! The state machine removes data, such as expired keys, only when it applies an entry. So an idle
//! leader appends empty entries while there is such work.

use pontoon_kv::{ClusterTime, Index};

/// Shortest interval between empty entries, in milliseconds. The work of an entry grows with the
/// time since the last one, and a new write has to wait for that work.
const INTERVAL_MS: u64 = 25;

/// Longest rest, in milliseconds. An entry may also have waited for a disk or for a majority.
const REST_MS_MAX: u64 = 1_000;

/// Decides when the next empty entry is due.
///
/// After an empty entry, the leader rests for as long as that entry took. So the removal takes at
/// most half of its time. Otherwise, a slightly slower follower would fall further and further
/// behind. Its clients would wait, so that the leader would seem idle, and would go on.
#[derive(Debug, Default)]
pub(crate) struct EmptyEntries {
    /// Cluster time at which the state machine will have data to remove.
    next_work: Option<ClusterTime>,
    /// The last empty entry that this member has appended.
    last: Index,
    rest_ms: u64,
}

impl EmptyEntries {
    pub(crate) fn on_next_work(&mut self, at: Option<ClusterTime>) {
        self.next_work = at;
    }

    pub(crate) fn on_appended(&mut self, index: Index) {
        (self.next_work, self.last) = (None, index);
    }

    /// Counts the tick with this number. Returns whether a leader should append an empty entry now.
    /// `log_end` is the last index of the log, which a later leader may have shortened.
    pub(crate) fn tick(
        &mut self,
        tick: u64,
        tick_ms: u64,
        now: ClusterTime,
        applied: Index,
        log_end: Index,
    ) -> bool {
        if applied < self.last.min(log_end) {
            self.rest_ms = (self.rest_ms + tick_ms).min(REST_MS_MAX);
            return false;
        }
        if self.rest_ms > 0 {
            self.rest_ms = self.rest_ms.saturating_sub(tick_ms);
            return false;
        }
        let has_work = self.next_work.is_some_and(|at| at <= now);
        has_work && applied == log_end && tick.is_multiple_of((INTERVAL_MS / tick_ms).max(1))
    }
}
