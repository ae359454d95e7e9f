//! Progress shared by the archiver's threads, and the policy for scheduling base backups.

use std::ops::RangeInclusive;

use pontoon_archive_rules::{Moment, Object, Timeline};
use pontoon_kv::{ArchiveRecord, ClusterTime, Index};

use super::{check::Restorable, tail::Tail};

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The last archived entry, or `None` until a server has confirmed that its log continues from
    /// there.
    stored: Option<(Timeline, Moment)>,
    record: ArchiveRecord,
    /// The newest base backup, or `None` if the archived log has no usable base.
    base: Option<Object>,
    /// The segments since that base.
    tail: Tail,
    /// The feature level at the last base backup and the current level, once a server has reported
    /// it.
    levels: Option<(u64, u64)>,
    /// The cluster time most recently reported by a server.
    pub(super) now: ClusterTime,
    /// Whether a base backup requested with `--new-base` is still outstanding.
    pub(super) is_base_requested: bool,
    /// Whether a base backup is due and the latest attempt to make or upload it has failed.
    pub(super) is_base_failing: bool,
    /// Whether the latest attempt to delete expired objects has failed.
    pub(super) is_retention_failing: bool,
    /// Whether the latest listing failed, in which case new segments don't count as restorable.
    is_unlisted: bool,
    /// A timeline that the reader must leave.
    pub(super) abandoned: Option<Timeline>,
    pub(super) history_check: HistoryCheck,
}

/// Confirms that a base backup and the log, which arrive over different connections, belong to the
/// same history.
#[derive(Debug, Default)]
pub(super) struct HistoryCheck {
    /// The reader's last entry.
    last: Option<(Timeline, Moment)>,
    /// The possible log positions of the base backup in progress.
    watched: Option<RangeInclusive<Index>>,
    seen: Vec<(Timeline, Moment)>,
}

impl Progress {
    pub(super) fn new(is_base_requested: bool, unix_ms: u64) -> Progress {
        let record = ArchiveRecord { restorable_unix_ms: unix_ms, ..ArchiveRecord::default() };
        Progress { is_base_requested, record, ..Progress::default() }
    }

    pub(super) fn stored(&self) -> Option<(Timeline, Index)> {
        self.stored.map(|(timeline, last)| (timeline, last.index))
    }

    /// Returns the last entry that should be restorable, or `None` if there is no base backup.
    pub(super) fn promised(&self) -> Option<(Timeline, Index)> {
        self.base.and(self.stored())
    }

    /// The report for the cluster.
    pub(super) fn record(&self) -> ArchiveRecord {
        self.record
    }

    /// Continues a timeline after the entry `last`.
    pub(super) fn on_start(&mut self, timeline: Timeline, last: Moment, found: Option<Restorable>) {
        self.stored = Some((timeline, last));
        self.base = found.filter(|found| found.last == last).map(|found| found.base);
        self.tail = found.map(|found| found.tail).unwrap_or_default();
        self.set_restorable(found.map(|found| found.last));
    }

    /// Lets the servers trim the entries before this one. A new connection reads it again.
    pub(super) fn on_anchor(&mut self, anchor: Index) {
        self.record.stored = Index(anchor.0 - 1);
    }

    /// Records that the servers' log no longer continues the archive.
    pub(super) fn on_break(&mut self, unix_ms: u64) {
        self.on_corruption(None, unix_ms);
        self.stored = None;
        self.record.stored = Index(0);
    }

    /// Records that only `found` is restorable, which triggers a new base backup.
    pub(super) fn on_corruption(&mut self, found: Option<Restorable>, unix_ms: u64) {
        self.record.gap_unix_ms = unix_ms;
        self.base = None;
        self.set_restorable(found.map(|found| found.last));
    }

    pub(super) fn on_segment(&mut self, segment: &Object) {
        self.stored = Some((segment.timeline, segment.last));
        self.tail = self.tail.with(segment);
        self.advance();
    }

    /// Records a failed listing. The reported lag grows until a check succeeds.
    pub(super) fn on_listing_failed(&mut self) {
        self.is_unlisted = true;
    }

    /// Records that a listing contained all expected objects.
    pub(super) fn on_checked(&mut self) {
        self.is_unlisted = false;
        self.advance();
    }

    /// Records an uploaded base backup, and the `tail` that has grown while it was being made. The
    /// log must be archived from its position onward.
    pub(super) fn on_base(&mut self, base: Object, tail: Tail) {
        // Another timeline may have begun while the base was made.
        if let Some((_, stored)) = self.stored.filter(|(timeline, _)| *timeline == base.timeline) {
            self.base = Some(base);
            self.set_restorable(Some(stored));
            self.tail = tail;
            self.is_base_requested = false;
            self.levels = self.levels.map(|(_, level)| (level, level));
        }
    }

    pub(super) fn on_cluster(&mut self, now: ClusterTime, level: u64) {
        self.now = now;
        self.levels = Some((self.levels.map_or(level, |(at_base, _)| at_base), level));
    }

    /// Whether a base backup is due. An upgrade also triggers one, because a future binary may only
    /// support the new feature level.
    pub(super) fn wants_base(&self, interval_ms: u64) -> bool {
        let Some((_, stored)) = self.stored else { return false };
        let Some(base) = self.base else { return true };
        let is_old = self.now.0.saturating_sub(base.last.clock().0) >= interval_ms;
        let is_upgraded = self.levels.is_some_and(|(at_base, level)| at_base < level);
        let is_slow = self.tail.is_slow(&base);
        self.is_base_requested || stored.index > base.last.index && (is_old || is_upgraded || is_slow)
    }

    fn advance(&mut self) {
        if self.base.is_some() && !self.is_unlisted {
            self.set_restorable(self.stored.map(|(_, last)| last));
        }
    }

    fn set_restorable(&mut self, last: Option<Moment>) {
        self.record.restorable = last.map_or(Index(0), |last| last.index);
        self.record.restorable_unix_ms = last.map_or(self.record.restorable_unix_ms, |last| last.unix_ms);
    }
}

impl HistoryCheck {
    /// Starts recording the entries in `watched` as they are read, and discards any outside that
    /// range.
    pub(super) fn watch(&mut self, watched: Option<RangeInclusive<Index>>) {
        self.seen.extend(self.last);
        self.seen.retain(|(_, moment)| watched.as_ref().is_some_and(|range| range.contains(&moment.index)));
        self.watched = watched;
    }

    /// The entry up to which the log must be stored before the base in progress.
    pub(super) fn awaited(&self) -> Option<Index> {
        self.watched.as_ref().map(|range| *range.end())
    }

    pub(super) fn on_read(&mut self, timeline: Timeline, moment: Moment) {
        self.last = Some((timeline, moment));
        if self.watched.as_ref().is_some_and(|range| range.contains(&moment.index)) {
            self.seen.extend(self.last);
        }
    }

    pub(super) fn has_seen(&self, base: &Object) -> bool {
        self.seen.contains(&(base.timeline, base.last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_archive_rules::Kind;

    fn object(kind: Kind, timeline: u32, index: u64) -> Object {
        let moment = Moment { index: Index(index), unix_ms: index * 1000, ..Moment::default() };
        Object::empty(kind, Timeline(timeline), moment, moment)
    }

    fn after(base: Object) -> Progress {
        let mut progress = Progress::default();
        progress.on_start(
            base.timeline,
            base.last,
            Some(Restorable { base, last: base.last, tail: Tail::default() }),
        );
        progress
    }

    #[test]
    fn only_its_own_base_makes_a_timeline_restorable() {
        let mut progress = after(object(Kind::Base, 1, 5));
        progress.on_break(777);
        progress.on_start(Timeline(2), object(Kind::Log, 2, 20).last, None);
        progress.on_segment(&object(Kind::Log, 2, 21));
        progress.on_base(object(Kind::Base, 1, 20), Tail::default());
        assert_eq!((progress.record().restorable.0, progress.wants_base(u64::MAX)), (0, true));
        progress.on_base(object(Kind::Base, 2, 20), Tail::default());
        assert_eq!((progress.record().restorable.0, progress.wants_base(u64::MAX)), (21, false));
        assert_eq!(progress.record().gap_unix_ms, 777);
    }

    #[test]
    fn age_slow_replay_or_an_upgrade_triggers_a_base_backup() {
        let wants = |replay_ms, now, level| {
            let mut progress = after(object(Kind::Base, 1, 5));
            progress.on_cluster(ClusterTime(5_000), 1);
            progress.on_segment(&Object { replay_ms, ..object(Kind::Log, 1, 6) });
            progress.on_cluster(ClusterTime(now), level);
            progress.wants_base(10_000)
        };
        assert!(!wants(29_999, 14_999, 1));
        assert!(wants(30_000, 0, 1) && wants(0, 15_000, 1) && wants(0, 0, 2));
    }

    #[test]
    fn the_log_that_arrives_during_a_base_backup_counts_toward_the_next() {
        let mut progress = after(object(Kind::Base, 1, 5));
        let segment = Object { replay_ms: 30_000, ..object(Kind::Log, 1, 7) };
        progress.on_segment(&segment);
        progress.on_base(object(Kind::Base, 1, 6), Tail::default().with(&segment));
        assert!(progress.wants_base(u64::MAX));
    }

    #[test]
    fn a_base_from_another_history_is_rejected() {
        let mut history_check = HistoryCheck::default();
        let base = object(Kind::Base, 1, 5);
        history_check.on_read(base.timeline, base.last);
        history_check.watch(Some(Index(0)..=Index(u64::MAX)));
        history_check.on_read(base.timeline, object(Kind::Log, 1, 6).last);
        history_check.watch(Some(Index(5)..=Index(5)));
        assert!(history_check.has_seen(&base));
        assert!(!history_check.has_seen(&Object { last: Moment { unix_ms: 1, ..base.last }, ..base }));
    }
}
