//! Paces the empty entries that drive background cleanup.
//!
//! The state machine only removes data, such as expired keys, while applying an entry. An idle
//! leader therefore appends empty entries for as long as there's something to remove.

use pontoon_kv::{ClusterTime, Index};

/// Shortest interval between empty entries, in milliseconds. The work of an entry grows with the
/// time since the last one, and a new write has to wait for that work.
pub(crate) const INTERVAL_MS: u64 = 25;

/// Maximum pause in milliseconds. The cap matters because an entry's duration may include waiting
/// for a disk or a quorum.
pub(crate) const PAUSE_MS_MAX: u64 = 1_000;

/// Decides when the next empty entry is due.
///
/// After each empty entry, the leader pauses for as long as the entry took, so cleanup uses at most
/// half of its time. Otherwise a slightly slower follower would fall ever further behind. That
/// follower's clients would stall, which would make the leader look idle and keep it appending.
#[derive(Debug, Default)]
pub(crate) struct EmptyEntries {
    /// Cluster time at which the state machine will have data to remove.
    next_work: Option<ClusterTime>,
    /// The empty entry that isn't applied yet, and the uptime at which it was appended.
    pending: Option<(Index, u64)>,
    /// The uptime at which the pause ends.
    pause_end_ms: u64,
}

impl EmptyEntries {
    pub(crate) fn on_appended(&mut self, index: Index, uptime_ms: u64) {
        self.next_work = None;
        self.pending = Some((index, uptime_ms));
    }

    pub(crate) fn on_applied(&mut self, applied: Index, next_work: Option<ClusterTime>, uptime_ms: u64) {
        self.next_work = next_work;
        if let Some((_, appended_ms)) = self.pending.take_if(|(index, _)| *index <= applied) {
            self.pause_end_ms = uptime_ms + uptime_ms.saturating_sub(appended_ms).min(PAUSE_MS_MAX);
        }
    }

    /// Whether an idle leader should append an empty entry.
    pub(crate) fn is_due(&self, now: ClusterTime, uptime_ms: u64) -> bool {
        self.has_work_by(now) && self.pause_end_ms <= uptime_ms
    }

    pub(crate) fn has_work_by(&self, time: ClusterTime) -> bool {
        self.next_work.is_some_and(|at| at <= time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn even_an_entry_shorter_than_a_tick_is_followed_by_a_pause() {
        let mut entries = EmptyEntries::default();
        entries.on_appended(Index(1), 100);
        entries.on_applied(Index(1), Some(ClusterTime(0)), 124);
        assert_eq!([147, 148].map(|ms| entries.is_due(ClusterTime(0), ms)), [false, true]);
    }
}
