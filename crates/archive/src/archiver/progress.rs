//! The state that the archiver's threads share, and the rule for the next base.

use std::ops::RangeInclusive;

use pontoon_kv::{ArchiveRecord, ClusterTime, Index};

use super::check::Restorable;
use crate::rules::{Moment, Object, Timeline};

/// A log that is replayed within this time needs no new base.
const REPLAY_MS_MIN: u64 = 300_000;
/// Nor does a log that is replayed faster than its base is loaded, at about this rate.
const BASE_BYTES_PER_MS: u64 = 20_000;

#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The last entry in the archive. `None`: no server has shown that its log continues one.
    stored: Option<(Timeline, Moment)>,
    record: ArchiveRecord,
    /// The newest base. `None`: the stored log follows no base.
    base: Option<Object>,
    /// The estimated time for the replay of the segments since that base.
    replay_ms: u64,
    /// The cluster's feature level at the last base, and now. `None`: no server has told it yet.
    levels: Option<(u64, u64)>,
    /// The cluster clock, as a server has last told it.
    pub(super) now: ClusterTime,
    /// The operator waits for a base.
    pub(super) is_base_requested: bool,
    /// The latest listing has failed, so no restore is known to find new segments.
    is_unlisted: bool,
    /// A timeline that the reader must leave.
    pub(super) abandoned: Option<Timeline>,
    pub(super) witness: Witness,
}

/// Shows that a base is of the history that the reader reads. They come over different connections.
#[derive(Debug, Default)]
pub(super) struct Witness {
    /// The reader's last entry.
    last: Option<(Timeline, Moment)>,
    /// The entries at which the base in progress may be.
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

    /// The last entry that the newest base and its log must restore. `None`: a base is missing.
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
        self.replay_ms = found.map_or(0, |found| found.replay_ms);
        self.set_restorable(found.map(|found| found.last));
    }

    /// Lets the servers trim the entries before this one. A new connection reads it again.
    pub(super) fn on_anchor(&mut self, anchor: Index) {
        self.record.stored = Index(anchor.0 - 1);
    }

    /// Takes note that the servers' log doesn't continue the archive.
    pub(super) fn on_break(&mut self, unix_ms: u64) {
        self.on_corruption(None, unix_ms);
        self.stored = None;
        self.record.stored = Index(0);
    }

    /// Takes note that only `found` can be restored. A new base doesn't depend on lost objects.
    pub(super) fn on_corruption(&mut self, found: Option<Restorable>, unix_ms: u64) {
        self.record.gap_unix_ms = unix_ms;
        self.base = None;
        self.set_restorable(found.map(|found| found.last));
    }

    pub(super) fn on_segment(&mut self, segment: &Object) {
        self.stored = Some((segment.timeline, segment.last));
        self.replay_ms += u64::from(segment.replay_ms);
        self.advance();
    }

    /// Takes note that the store can't be listed. The lag grows from now on.
    pub(super) fn on_listing_failed(&mut self) {
        self.is_unlisted = true;
    }

    /// Takes note that a listing has shown all promised objects.
    pub(super) fn on_checked(&mut self) {
        self.is_unlisted = false;
        self.advance();
    }

    /// Takes note of a stored base. The log must be stored from its entry on.
    pub(super) fn on_base(&mut self, base: Object) {
        // Another timeline may have begun while the base was made.
        if let Some((_, stored)) = self.stored.filter(|(timeline, _)| *timeline == base.timeline) {
            self.base = Some(base);
            self.set_restorable(Some(stored));
            self.replay_ms = 0;
            self.is_base_requested = false;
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
        let Some((_, stored)) = self.stored else { return false };
        let Some(base) = self.base else { return true };
        let is_old = self.now.0.saturating_sub(base.last.clock().0) >= interval_ms;
        let is_upgraded = self.levels.is_some_and(|(at_base, level)| at_base < level);
        let is_slow = self.replay_ms >= REPLAY_MS_MIN.max(base.bytes / BASE_BYTES_PER_MS);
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

impl Witness {
    /// Remembers these entries, as far as the reader hasn't passed them, and forgets all others.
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
    use crate::rules::Kind;

    fn object(kind: Kind, timeline: u32, index: u64) -> Object {
        let moment = Moment { index: Index(index), unix_ms: index * 1000, ..Moment::default() };
        Object::empty(kind, Timeline(timeline), moment, moment)
    }

    fn after(base: Object) -> Progress {
        let mut progress = Progress::default();
        progress.on_start(base.timeline, base.last, Some(Restorable { base, last: base.last, replay_ms: 0 }));
        progress
    }

    #[test]
    fn only_its_own_base_makes_a_timeline_restorable() {
        let mut progress = after(object(Kind::Base, 1, 5));
        progress.on_break(777);
        progress.on_start(Timeline(2), object(Kind::Log, 2, 20).last, None);
        progress.on_segment(&object(Kind::Log, 2, 21));
        progress.on_base(object(Kind::Base, 1, 20));
        assert_eq!((progress.record().restorable.0, progress.wants_base(u64::MAX)), (0, true));
        progress.on_base(object(Kind::Base, 2, 20));
        assert_eq!((progress.record().restorable.0, progress.wants_base(u64::MAX)), (21, false));
        assert_eq!(progress.record().gap_unix_ms, 777);
    }

    #[test]
    fn age_a_slow_replay_and_an_upgrade_each_call_for_a_base() {
        let wants = |replay_ms, now, level| {
            let mut progress =
                after(Object { bytes: 600_000 * BASE_BYTES_PER_MS, ..object(Kind::Base, 1, 5) });
            progress.on_cluster(ClusterTime(5_000), 1);
            progress.on_segment(&Object { replay_ms, ..object(Kind::Log, 1, 6) });
            progress.on_cluster(ClusterTime(now), level);
            progress.wants_base(10_000)
        };
        assert!(!wants(599_999, 14_999, 1));
        assert!(wants(600_000, 0, 1) && wants(0, 15_000, 1) && wants(0, 0, 2));
    }

    #[test]
    fn a_base_of_another_history_has_no_witness() {
        let (mut witness, base) = (Witness::default(), object(Kind::Base, 1, 5));
        witness.on_read(base.timeline, base.last);
        witness.watch(Some(Index(0)..=Index(u64::MAX)));
        witness.on_read(base.timeline, object(Kind::Log, 1, 6).last);
        witness.watch(Some(Index(5)..=Index(5)));
        assert!(witness.has_seen(&base));
        assert!(!witness.has_seen(&Object { last: Moment { unix_ms: 1, ..base.last }, ..base }));
    }
}
