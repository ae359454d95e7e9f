//! Determines which points on a timeline can be restored, and which objects each restore needs.

use pontoon_kv::Index;

use super::{Kind, Moment, Object, Period, Refusal, cutter::PAUSE_MS_MAX, period::Boundary};

/// The objects of one timeline.
#[derive(Debug, Default)]
pub struct Catalog {
    /// Each list is ordered by first entry. Segments of two archivers may overlap.
    bases: Vec<Object>,
    segments: Vec<Object>,
    ends: Vec<Object>,
    /// The entries whose timestamps appear in object names, in order. End markers are excluded
    /// because their timestamp is later than their entry's.
    moments: Vec<Moment>,
}

/// The point in time to restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The latest archived state.
    Newest,
    /// The state after all entries up to this Unix time in milliseconds.
    Until(u64),
    /// The state just before this entry was applied.
    Before(Index),
}

/// A contiguous range of restorable entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// The position of the base backup that starts the range.
    pub first: Moment,
    /// The last restorable entry, inclusive.
    pub last: Moment,
}

/// A restore plan: the objects to read and the point at which replay stops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The base backup to load.
    pub base: Object,
    /// The segments to replay, ordered by first entry and without gaps. Overlapping segments from a
    /// second archiver are included, because they can replace corrupt ones and reveal a fork.
    pub segments: Vec<Object>,
    /// Entries up to this index are applied unconditionally.
    pub certain: Index,
    /// Entries after `certain` are applied up to this index, as long as they aren't later than
    /// `until_ms`.
    pub last: Index,
    /// The target in Unix milliseconds, or `u64::MAX` if the target isn't a time.
    pub until_ms: u64,
    /// The [end](Catalog::end_ms) of the timeline.
    pub end_ms: u64,
    /// How closely the resulting state matches the target.
    pub fit: Fit,
}

/// How closely a restored state matches its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fit {
    /// The state is exactly the one requested.
    Exact,
    /// The target falls in a long pause in the log. The cluster may have been idle, or it may have
    /// started with an incorrect clock, in which case the real target follows a clock reset that
    /// the archive may have lost.
    InPause,
    /// The cluster clock jumped over the target, so the state from before the jump is used.
    Skipped,
    /// The timeline ends before the target. This is always the case for [`Target::Newest`].
    AfterEnd,
}

/// A point in the log where the cluster clock passed the target time.
#[derive(Clone, Copy)]
struct Crossing {
    /// The final entry to apply lies in `certain..=last`.
    certain: Index,
    last: Index,
    fit: Fit,
}

impl Target {
    /// A target that precedes all moments.
    pub const BEGINNING: Target = Target::Before(Index(0));

    /// Whether the target comes after `moment`, so that a restore includes that entry.
    pub fn follows(self, moment: Moment) -> bool {
        match self {
            Target::Newest => true,
            Target::Until(unix_ms) => moment.unix_ms <= unix_ms,
            Target::Before(index) => moment.index < index,
        }
    }
}

impl Plan {
    pub(super) fn includes(&self, moment: Moment) -> bool {
        moment.index <= self.certain || moment.index <= self.last && moment.unix_ms <= self.until_ms
    }
}

impl Catalog {
    /// Builds a catalog from one timeline's objects, given in any order.
    pub fn new(objects: impl IntoIterator<Item = Object>) -> Catalog {
        let mut catalog = Catalog::default();
        for object in objects {
            match object.kind {
                Kind::Base => catalog.bases.push(object),
                Kind::Log => catalog.segments.push(object),
                Kind::End => catalog.ends.push(object),
            }
        }
        for list in [&mut catalog.bases, &mut catalog.segments, &mut catalog.ends] {
            list.sort_unstable_by_key(|object| (object.first, object.last, object.checksum));
        }
        catalog.moments = catalog.contents().flat_map(|object| [object.first, object.last]).collect();
        catalog.moments.sort_unstable();
        catalog.moments.dedup();
        catalog
    }

    /// The objects of a kind, ordered by their first entries.
    pub fn objects(&self, kind: Kind) -> &[Object] {
        match kind {
            Kind::Base => &self.bases,
            Kind::Log => &self.segments,
            Kind::End => &self.ends,
        }
    }

    /// Returns the objects that hold data: base backups, then segments.
    pub fn contents(&self) -> impl Iterator<Item = &Object> {
        self.bases.iter().chain(&self.segments)
    }

    /// Returns the restorable ranges, oldest first. Consecutive ranges are separated by gaps.
    pub fn windows(&self) -> Vec<Window> {
        let mut windows: Vec<Window> = Vec::new();
        for base in &self.bases {
            match windows.last_mut() {
                Some(window) if base.last.index <= window.last.index => {}
                Some(window) if base.last.index.0 == window.last.index.0 + 1 => {
                    window.last = self.reach(base.last)
                }
                _ => windows.push(Window { first: base.last, last: self.reach(base.last) }),
            }
        }
        windows
    }

    /// Returns the earliest and latest restore points, or `None` if there is no base backup.
    pub fn span(&self) -> Option<Window> {
        Some(Window { first: self.bases.first()?.last, last: self.reach(self.bases.last()?.last) })
    }

    /// The last entry of any base or segment.
    pub fn last(&self) -> Option<Moment> {
        self.moments.last().copied()
    }

    /// Returns the last entry that can be reached from `start` without crossing a gap.
    pub fn reach(&self, start: Moment) -> Moment {
        self.chain(start.index).last().map_or(start, |segment| segment.last)
    }

    /// Returns the segments that cover the entries after `start`, up to the first gap.
    pub fn chain(&self, start: Index) -> impl Iterator<Item = &Object> {
        let mut last = start;
        self.segments.iter().filter(move |segment| {
            let continues = segment.first.index.0 <= last.0 + 1 && segment.last.index > last;
            if continues {
                last = segment.last.index;
            }
            continues
        })
    }

    /// Returns the Unix time in milliseconds up to which the archiver has seen every write, or 0 if
    /// the timeline holds no data.
    pub fn end_ms(&self) -> u64 {
        let Some(last) = self.last() else { return 0 };
        // An end may name an earlier entry: another archiver has stored the reports after that one.
        let counts = |end: &Moment| end.offset_ms == last.offset_ms || end.index > last.index;
        self.ends
            .iter()
            .map(|end| end.last)
            .filter(counts)
            .map(|end| end.unix_ms)
            .fold(last.unix_ms, u64::max)
    }

    /// Returns the first index at which the object names contradict each other, which indicates a
    /// fork.
    pub fn fork(&self) -> Option<Index> {
        let is_ordered =
            |a: Moment, b: Moment| a.index < b.index && a.term <= b.term && a.clock() <= b.clock();
        self.moments.windows(2).find(|pair| !is_ordered(pair[0], pair[1])).map(|pair| pair[0].index)
    }

    /// Whether a target is between the oldest base and the end.
    pub fn covers(&self, target: Target) -> bool {
        match self.locate(target) {
            Ok(crossing) => crossing.fit != Fit::AfterEnd,
            Err(refusal) => matches!(refusal, Refusal::Ambiguous(_)),
        }
    }

    /// Plans a restore from the newest base backup before `target`.
    ///
    /// # Errors
    ///
    /// Fails if the target has no preceding base backup, is ambiguous, or lies beyond a gap or
    /// fork.
    pub fn plan(&self, target: Target) -> Result<Plan, Refusal> {
        let Crossing { certain, last, fit } = self.locate(target)?;
        let base = self.bases.iter().rfind(|base| base.last.index <= certain).ok_or(Refusal::NoBase)?;
        let until_ms = if let Target::Until(unix_ms) = target { unix_ms } else { u64::MAX };
        Ok(Plan { certain, until_ms, fit, ..self.plan_from(base, last)? })
    }

    /// Plans a replay from `base` through the entry `last`.
    ///
    /// # Errors
    ///
    /// Fails if there is a gap or fork before `last`.
    ///
    /// # Panics
    ///
    /// Panics if `last` is beyond every object in the timeline.
    pub fn plan_from(&self, base: &Object, last: Index) -> Result<Plan, Refusal> {
        if let Some(index) = self.fork().filter(|index| *index <= last) {
            return Err(Refusal::Forked(index));
        }
        let reached = self.reach(base.last);
        if reached.index < last {
            return Err(self.gap_after(reached));
        }
        let is_needed =
            |segment: &&Object| segment.last.index.min(last) > base.last.index && segment.first.index <= last;
        let segments = self.segments.iter().filter(is_needed).copied().collect();
        let end_ms = self.end_ms();
        Ok(Plan { base: *base, segments, certain: last, last, until_ms: u64::MAX, end_ms, fit: Fit::Exact })
    }

    /// Locates the entries from `since_ms` to `until_ms`, both inclusive, like the targets of two
    /// restores.
    pub fn period(&self, since_ms: Option<u64>, until_ms: Option<u64>) -> Period {
        let mut ambiguity = None;
        // The first and the last position that a time can stand for.
        let mut locate = |unix_ms| {
            let boundary = |Crossing { certain, last, .. }| Boundary { certain, last, unix_ms };
            match self.occurrences(unix_ms, Index(0))[..] {
                [] => [Boundary::BEGINNING; 2],
                [only] => [boundary(only); 2],
                [first, .., last] => {
                    ambiguity = Some(first.certain);
                    [first, last].map(boundary)
                }
            }
        };
        let start = since_ms.map_or(Boundary::BEGINNING, |unix_ms| locate(unix_ms.saturating_sub(1))[0]);
        let end = until_ms.map_or(Boundary::END, |unix_ms| locate(unix_ms)[1]);
        Period { start, end, ambiguity }
    }

    /// Returns a [`Refusal::Gap`] for each missing range of entries after the oldest base backup.
    pub fn gaps(&self) -> Vec<Refusal> {
        let newest = self.newest();
        let windows = self.windows().into_iter().filter(|window| window.last.index < newest);
        windows.map(|window| self.gap_after(window.last)).collect()
    }

    fn locate(&self, target: Target) -> Result<Crossing, Refusal> {
        let (oldest, newest) = (self.bases.first().ok_or(Refusal::NoBase)?.last, self.newest());
        let at = |last, fit| Ok(Crossing { certain: last, last, fit });
        match target {
            Target::Before(index) if index <= oldest.index => Err(Refusal::TooOld(oldest)),
            Target::Before(index) if index.0 <= newest.0 + 1 => at(Index(index.0 - 1), Fit::Exact),
            Target::Before(_) | Target::Newest => at(newest, Fit::AfterEnd),
            Target::Until(unix_ms) => match self.occurrences(unix_ms, oldest.index)[..] {
                [] => Err(Refusal::TooOld(oldest)),
                [only] => Ok(only),
                [earlier, ..] => Err(Refusal::Ambiguous(earlier.certain)),
            },
        }
    }

    /// Returns the points from the entry `oldest` on that a time can stand for.
    fn occurrences(&self, unix_ms: u64, oldest: Index) -> Vec<Crossing> {
        let mut crossings = self.crossings(unix_ms, oldest);
        // A clock is only set back if it was wrong, so the last crossing is the true one. An
        // earlier one counts only if entries show that the time has occurred there.
        let Some(last) = crossings.pop() else { return crossings };
        crossings.retain(|crossing| crossing.fit == Fit::Exact);
        if crossings.is_empty() || matches!(last.fit, Fit::Exact | Fit::InPause) {
            crossings.push(last);
        }
        crossings
    }

    fn crossings(&self, unix_ms: u64, oldest: Index) -> Vec<Crossing> {
        let moments = &self.moments[self.moments.partition_point(|moment| moment.index < oldest)..];
        let mut crossings = Vec::new();
        for (before, after) in moments.iter().zip(moments.iter().skip(1)) {
            // The later entry may correct the time. Until then, the earlier offset holds.
            let pause_ms = after.clock().0.saturating_sub(before.clock().0);
            let last = Index(after.index.0 - 1).max(before.index);
            let is_long_pause = last == before.index && pause_ms > PAUSE_MS_MAX;
            let fit = match unix_ms.checked_sub(before.unix_ms) {
                Some(since_ms) if since_ms < pause_ms && is_long_pause => Fit::InPause,
                Some(since_ms) if since_ms < pause_ms => Fit::Exact,
                Some(_) if unix_ms < after.unix_ms => Fit::Skipped,
                _ => continue,
            };
            crossings.push(Crossing { certain: before.index, last, fit });
        }
        if let Some(last) = moments.last().filter(|last| last.unix_ms <= unix_ms) {
            let fit = match self.end_ms() {
                end_ms if unix_ms > end_ms => Fit::AfterEnd,
                end_ms if end_ms - last.unix_ms > PAUSE_MS_MAX => Fit::InPause,
                _ => Fit::Exact,
            };
            crossings.push(Crossing { certain: last.index, last: self.newest(), fit });
        }
        crossings
    }

    /// Returns the highest index in any object name. An end marker can reveal missing trailing
    /// segments.
    fn newest(&self) -> Index {
        self.ends.iter().map(|end| end.last).chain(self.last()).max().unwrap_or_default().index
    }

    fn gap_after(&self, before: Moment) -> Refusal {
        let is_later = |object: &&Object| object.last.index > before.index;
        let later = [&self.bases, &self.segments, &self.ends].map(|list| list.iter().find(is_later));
        let next = later.into_iter().flatten().min_by_key(|object| object.first.index);
        let next = Box::new(*next.expect("only a later object shows a gap"));
        Refusal::Gap { before, after: later[0].map(|base| base.last), next }
    }
}
