//! The log trimming policy.

use std::collections::BTreeMap;

use pontoon_kv::{Index, NodeId, Term};

use super::LogWindow;

/// While followers need old entries, a leader's log may grow to this many times its size limit.
const FOLLOWERS_LIMITS: u64 = 4;
/// Even during a snapshot transfer, a standby lets the log grow to only this many times its limit.
/// Tested by `replica/tests/standby.rs: a_slow_snapshot_for_a_standby_is_canceled`.
const STANDBY_LIMITS: u64 = 16;
/// Maximum number of entries to retain for a follower that is receiving a snapshot. Indexing the
/// on-disk log takes about 32 bytes of memory per entry.
const CATCH_UP_ENTRIES_MAX: u64 = 1 << 23;

/// Decides when to trim the log, and how far.
///
/// - **A log that exceeds its size limit is trimmed to half the limit.** The remaining entries let
///   members that lag a little catch up.
/// - **While a follower needs older entries, the leader keeps them until the log exceeds four times
///   its limit.** A snapshot would cost more, and the follower would miss the outcomes of requests
///   that it has forwarded.
/// - **All members keep entries for the archiver in the same way.** It reads from any of them.
/// - **During a snapshot transfer, the leader keeps all later entries, while its disk has space.**
///   Otherwise the follower would need another snapshot, and never catch up. After the transfer,
///   the log may still double. A follower that takes longer is slower than the cluster.
/// - **The same holds for the new servers of a split, from `Cut` until the decision.** With a
///   snapshot, they would skip the entry at which they must stop.
/// - **For a standby, the log never exceeds 16 times its limit.** A transfer over a slow link would
///   otherwise fill the leader's disk.
/// - An entry stays until its effects are durable in the state. So the state is flushed before the
///   log reaches its limit ([`flush_threshold`]).
pub(crate) struct Trim {
    bytes_max: Option<u64>,
    flush_threshold: Option<u64>,
    /// The last entry whose effects are durable in the state.
    durable: Index,
    /// While a flush is in progress: the last entry that was applied when the flush was requested.
    flushing: Option<Index>,
    /// The size to which the log may grow for each follower that catches up after a snapshot.
    catching_up: BTreeMap<NodeId, u64>,
}

/// A follower whose next entries are still in the log.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Follower {
    pub(crate) node: NodeId,
    /// The last entry in the follower's log, or in the snapshot that it's being sent.
    pub(crate) last: Index,
    /// Whether another snapshot would undo the follower's progress, because it's already receiving
    /// one or must stop at a `Cut`.
    pub(crate) pins_log: bool,
    pub(crate) is_standby: bool,
}

impl Follower {
    /// The archiver, which has stored the entries up to `last`. No member has the id 0.
    pub(crate) fn archiver(last: Index) -> Follower {
        Follower { node: NodeId(0), last, pins_log: false, is_standby: false }
    }
}

/// Returns the size at which a member flushes data that may grow to `bytes_max`. The result is 75%
/// to 94% of `bytes_max`, depending on the member's id.
///
/// All members apply the same entries. With the same threshold, they would all flush and compact at
/// the same moment, and the whole cluster would be slow.
pub fn flush_threshold(bytes_max: u64, node: NodeId) -> u64 {
    bytes_max / 16 * (12 + node.0 % 4)
}

impl Trim {
    pub(crate) fn new(node: NodeId, bytes_max: Option<u64>, durable: Index) -> Trim {
        let flush_threshold = bytes_max.map(|max| flush_threshold(max, node));
        Trim { bytes_max, flush_threshold, durable, flushing: None, catching_up: BTreeMap::new() }
    }

    pub(crate) fn on_durable(&mut self, index: Index) {
        self.durable = self.durable.max(index);
        self.flushing = self.flushing.filter(|requested| *requested > self.durable);
    }

    /// Whether to request a flush now. Returns true once for each flush.
    pub(crate) fn wants_flush(&mut self, log: &LogWindow, applied: Index) -> bool {
        let Some(threshold) = self.flush_threshold.filter(|threshold| log.bytes() > *threshold) else {
            return false;
        };
        let unflushed = log.bytes_after(self.durable).saturating_sub(log.bytes_after(applied));
        let wanted = self.flushing.is_none() && unflushed > threshold;
        if wanted {
            self.flushing = Some(applied);
        }
        wanted
    }

    pub(crate) fn exceeds_limit(&self, log: &LogWindow) -> bool {
        self.bytes_max.is_some_and(|max| log.bytes() > max)
    }

    /// Returns the position up to which to trim the log now. `has_space`: the disk isn't nearly
    /// full.
    pub(crate) fn position(
        &mut self,
        log: &LogWindow,
        applied: Index,
        followers: &[Follower],
        has_space: bool,
    ) -> Option<(Index, Term)> {
        let bytes_max = self.bytes_max.filter(|max| log.bytes() > *max)?;
        let half = log.trim_point(applied.min(self.durable), bytes_max / 2)?;
        let lagging = || followers.iter().filter(|follower| follower.last < half.0);
        for follower in lagging().filter(|follower| follower.pins_log) {
            let cap = if follower.is_standby { bytes_max.saturating_mul(STANDBY_LIMITS) } else { u64::MAX };
            self.catching_up.insert(follower.node, cap.min(2 * log.bytes()));
        }
        let may_grow = has_space && log.last().0 - log.trimmed().0 <= CATCH_UP_ENTRIES_MAX;
        self.catching_up.retain(|node, _| may_grow && lagging().any(|follower| follower.node == *node));
        // Waits until a trim frees at least a quarter of the log. After a shorter trim, raft-engine
        // might rewrite the remaining entries: it does so if they begin in the oldest fifth of the
        // log's files (`FORCE_COMPACT_RATIO` in its purge.rs).
        let frees_enough = |(index, _): &(Index, Term)| log.bytes_after(*index) <= log.bytes() / 4 * 3;
        let position_for = |follower: &Follower| {
            let allowed = self.catching_up.get(&follower.node).copied().unwrap_or(0);
            let is_given_up = log.bytes() > allowed.max(FOLLOWERS_LIMITS * bytes_max);
            log.trim_point(follower.last, 0).filter(frees_enough).or(is_given_up.then_some(half))
        };
        lagging().map(position_for).min().unwrap_or(Some(half))
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb;

    use super::*;
    use crate::Restored;

    /// The size of 100 entries.
    const BYTES_MAX: u64 = 10_000;

    fn log_of(entries: u64) -> LogWindow {
        let mut log = LogWindow::new(Restored::default(), 100);
        log.append((1..=entries).map(entry).collect());
        log
    }

    /// An entry of 100 bytes.
    fn entry(index: u64) -> eraftpb::Entry {
        eraftpb::Entry { index, term: 1, data: vec![0; 68].into(), ..Default::default() }
    }

    /// Returns where a log with this many entries is trimmed, if all of them are applied and
    /// durable.
    fn cut(entries: u64, needed: Option<u64>) -> Option<u64> {
        let log = log_of(entries);
        let mut trim = Trim::new(NodeId(1), Some(BYTES_MAX), log.last());
        let followers = Vec::from_iter(needed.map(|last| follower(2, last, false)));
        trim.position(&log, log.last(), &followers, true).map(|(index, _)| index.0)
    }

    fn follower(node: u64, last: u64, pins_log: bool) -> Follower {
        Follower { node: NodeId(node), last: Index(last), pins_log, is_standby: false }
    }

    #[test]
    fn entries_after_a_snapshot_stay_until_the_log_has_doubled() {
        let mut trim = Trim::new(NodeId(1), Some(BYTES_MAX), Index(u64::MAX));
        let mut cut = |entries, pins_log, has_space| {
            let log = log_of(entries);
            let dead = follower(3, 0, false);
            let followers = [dead, follower(2, 10, pins_log)];
            trim.position(&log, log.last(), &followers, has_space).map(|(index, _)| index.0)
        };
        assert_eq!(cut(1000, true, true), None);
        assert_eq!(cut(2000, false, true), None);
        assert_eq!(cut(2001, false, true), Some(1951));
        assert_eq!(cut(1000, true, false), Some(950), "the disk is nearly full");
    }

    #[test]
    fn a_dead_follower_does_not_cost_another_one_its_entries() {
        let log = log_of(401);
        let mut trim = Trim::new(NodeId(1), Some(BYTES_MAX), log.last());
        let followers = [follower(2, 0, false), follower(3, 200, false)];
        assert_eq!(trim.position(&log, log.last(), &followers, true), Some((Index(200), Term(1))));
    }

    #[test]
    fn a_log_over_its_limit_is_trimmed_to_half_the_limit() {
        assert_eq!(cut(100, None), None);
        assert_eq!(cut(101, None), Some(51));
        assert_eq!(cut(101, Some(60)), Some(51));
    }

    #[test]
    fn entries_for_followers_stay_up_to_four_times_the_limit() {
        assert_eq!(cut(400, Some(0)), None);
        assert_eq!(cut(401, Some(0)), Some(351));
        assert_eq!(cut(401, Some(150)), Some(150));
    }

    #[test]
    fn a_trim_frees_a_quarter_of_the_log() {
        assert_eq!(cut(120, Some(29)), None);
        assert_eq!(cut(120, Some(30)), Some(30));
    }

    #[test]
    fn a_log_never_exceeds_four_times_its_limit() {
        for lag in [0, 40, 90, 110, 250, 299, 301, 399, 1000] {
            let mut log = log_of(0);
            for last in 1..2000_u64 {
                log.append(vec![entry(last)]);
                let mut trim = Trim::new(NodeId(1), Some(BYTES_MAX), log.last());
                let followers = [follower(2, last.saturating_sub(lag).max(log.trimmed().0), false)];
                if let Some(position) = trim.position(&log, log.last(), &followers, true) {
                    log.trim(position);
                }
                assert!(log.bytes() <= 4 * BYTES_MAX, "{} bytes with a lag of {lag}", log.bytes());
            }
        }
    }

    #[test]
    fn entries_stay_until_the_state_is_durable() {
        let log = log_of(120);
        let mut trim = Trim::new(NodeId(1), Some(BYTES_MAX), Index(50));
        assert_eq!(trim.position(&log, log.last(), &[], true), Some((Index(50), Term(1))));
    }

    #[test]
    fn a_flush_is_requested_once() {
        let mut trim = Trim::new(NodeId(4), Some(BYTES_MAX), Index(20));
        assert!(!trim.wants_flush(&log_of(95), Index(95)), "75% of the limit aren't durable");
        assert!(trim.wants_flush(&log_of(96), Index(96)));
        assert!(!trim.wants_flush(&log_of(96), Index(96)), "the flush is in progress");
        trim.on_durable(Index(96));
        assert!(!trim.wants_flush(&log_of(171), Index(171)));
        assert!(trim.wants_flush(&log_of(172), Index(172)));
    }

    #[test]
    fn only_applied_entries_trigger_a_flush() {
        let mut trim = Trim::new(NodeId(4), Some(BYTES_MAX), Index(20));
        let log = log_of(500);
        assert!((20..=95).all(|applied| !trim.wants_flush(&log, Index(applied))));
        assert!(trim.wants_flush(&log, Index(96)));
    }

    #[test]
    fn members_flush_at_different_sizes_below_the_limit() {
        let thresholds = [1, 2, 3, 4].map(|node| flush_threshold(1600, NodeId(node)));
        assert_eq!(thresholds, [1300, 1400, 1500, 1200]);
    }
}
