//! The state that the archiver's threads share, and the rule for the next base.

use pontoon_kv::{ArchiveRecord, ClusterTime, Index};

use crate::rules::{Moment, Object};

/// A shorter log is replayed within about a minute, so it needs no new base.
const LOG_BYTES_MIN: u64 = 1 << 30;

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The last entry in the archive. `None`: the archiver hasn't begun.
    stored: Option<Moment>,
    /// Equal to `stored`, unless the log has a gap that no base follows yet.
    restorable: Moment,
    /// The newest base. `None`: the stored log follows no base.
    base: Option<Object>,
    /// The entry after which the stored log has no gap.
    log_start: Index,
    /// Size of the segments since the last base.
    log_bytes: u64,
    gap_unix_ms: u64,
    /// The cluster's feature level at the last base, and now. `None`: no server has told it yet.
    levels: Option<(u64, u64)>,
    /// The cluster clock, as a server has last told it.
    pub(super) now: ClusterTime,
    /// A base waits until the log up to this entry is stored.
    pub(super) awaited: Index,
}

impl Progress {
    pub(super) fn resume(base: Object, last: Moment, log_bytes: u64) -> Progress {
        Progress { stored: Some(last), restorable: last, base: Some(base), log_bytes, ..Progress::default() }
    }

    pub(super) fn stored(&self) -> Option<Moment> {
        self.stored
    }

    /// The last entry that the newest base and its log must restore. `None`: a base is missing.
    pub(super) fn promised(&self) -> Option<Index> {
        self.base.map(|_| self.restorable.index)
    }

    /// The report for the cluster.
    pub(super) fn record(&self) -> Option<ArchiveRecord> {
        Some(ArchiveRecord {
            stored: self.stored?.index,
            restorable: self.restorable.index,
            restorable_unix_ms: self.restorable.unix_ms,
            gap_unix_ms: self.gap_unix_ms,
        })
    }

    /// Begins the log after this entry, for the first time or after a gap.
    pub(super) fn on_start(&mut self, start: Moment, unix_ms: u64) {
        match self.stored.replace(start) {
            Some(_) => self.gap_unix_ms = unix_ms,
            // Until there's a base, the cluster must see a lag. So this entry doesn't count.
            None => self.restorable = Moment { index: Index(start.index.0.saturating_sub(1)), ..start },
        }
        self.log_start = start.index;
        self.base = None;
    }

    /// Continues where another archiver has got to.
    pub(super) fn on_overtaken(&mut self, ahead: Progress) {
        let Progress { gap_unix_ms, levels, now, awaited, .. } = *self;
        *self = Progress { gap_unix_ms, levels, now, awaited, ..ahead };
    }

    /// Takes note that stored objects are lost or damaged. A new base doesn't depend on them.
    pub(super) fn on_damage(&mut self, unix_ms: u64) {
        self.gap_unix_ms = unix_ms;
        self.base = None;
    }

    pub(super) fn on_segment(&mut self, segment: &Object) {
        self.stored = Some(segment.last);
        self.log_bytes += segment.bytes;
        if self.base.is_some() {
            self.restorable = segment.last;
        }
    }

    /// Takes note of a stored base. The log must be stored up to its entry.
    pub(super) fn on_base(&mut self, base: Object) {
        // Another gap may have come while the base was made.
        if let Some(stored) = self.stored.filter(|_| base.last.index >= self.log_start) {
            self.base = Some(base);
            self.restorable = stored;
            self.log_bytes = 0;
            self.levels = self.levels.map(|(_, level)| (level, level));
        }
    }

    pub(super) fn on_cluster(&mut self, now: ClusterTime, level: u64) {
        self.now = now;
        self.levels = Some((self.levels.map_or(level, |(at_base, _)| at_base), level));
    }

    /// Whether to make a base now. A later program may know only the new feature level, so an
    /// upgrade needs one, too.
    pub(super) fn wants_base(&self, interval_ms: u64) -> bool {
        let Some(stored) = self.stored else { return false };
        let Some(base) = self.base else { return true };
        let is_old = self.now.0.saturating_sub(base.last.clock().0) >= interval_ms;
        let is_upgraded = self.levels.is_some_and(|(at_base, level)| at_base < level);
        stored.index > base.last.index
            && (is_old || is_upgraded || self.log_bytes >= base.bytes.max(LOG_BYTES_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::Kind;

    fn object(kind: Kind, index: u64, bytes: u64) -> Object {
        let moment = Moment { index: Index(index), unix_ms: index * 1000, offset_ms: 0 };
        Object { bytes, ..Object::empty(kind, moment, moment) }
    }

    #[test]
    fn after_a_gap_only_a_later_base_makes_the_log_restorable() {
        let base = object(Kind::Base, 5, 0);
        let mut progress = Progress::resume(base, base.last, 0);
        let positions =
            |progress: &Progress| progress.record().map(|record| (record.stored.0, record.restorable.0));
        progress.on_start(object(Kind::Log, 20, 0).last, 777);
        progress.on_segment(&object(Kind::Log, 21, 0));
        progress.on_base(object(Kind::Base, 19, 0));
        assert_eq!((positions(&progress), progress.wants_base(u64::MAX)), (Some((21, 5)), true));
        progress.on_base(object(Kind::Base, 20, 0));
        assert_eq!((positions(&progress), progress.wants_base(u64::MAX)), (Some((21, 21)), false));
        assert_eq!(progress.record().unwrap().gap_unix_ms, 777);
    }

    #[test]
    fn age_a_long_log_and_an_upgrade_each_call_for_a_base() {
        let wants = |log_bytes, now, level| {
            let base = object(Kind::Base, 5, 2 * LOG_BYTES_MIN);
            let mut progress = Progress::resume(base, base.last, 0);
            progress.on_cluster(ClusterTime(5_000), 1);
            progress.on_segment(&object(Kind::Log, 6, log_bytes));
            progress.on_cluster(ClusterTime(now), level);
            progress.wants_base(10_000)
        };
        assert!(!wants(2 * LOG_BYTES_MIN - 1, 14_999, 1));
        assert!(wants(2 * LOG_BYTES_MIN, 0, 1) && wants(0, 15_000, 1) && wants(0, 0, 2));
    }
}
