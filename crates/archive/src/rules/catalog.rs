//! The moments that an archive can restore, and the objects that each of them needs.

use std::fmt;

use pontoon_kv::Index;

use super::{Kind, Moment, Object, time};

/// The objects of one shard's archive.
#[derive(Debug, Default)]
pub struct Catalog {
    /// Each list is ordered by first entry. Segments of two archivers may overlap.
    bases: Vec<Object>,
    segments: Vec<Object>,
    ends: Vec<Object>,
}

/// The moment that an operator asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    Newest,
    /// The state after all entries up to this Unix time in milliseconds.
    Until(u64),
    Before(Index),
}

/// A range of entries, each of which can be restored. It begins with a base.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    pub first: Moment,
    pub last: Moment,
}

/// The objects that give a state, and the place where the replay ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub base: Object,
    /// In order, and without holes.
    pub segments: Vec<Object>,
    /// No later entry is applied.
    pub last: Index,
    /// No entry with a later Unix time is applied.
    pub until_ms: u64,
    /// Whether the target is after the [end](Catalog::end_ms) of the archive.
    pub is_after_end: bool,
}

/// The reason why a target can't be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    NoBase,
    /// The target is before this moment, the oldest base.
    TooOld(Moment),
    /// The target is between two moments that can be restored.
    Gap {
        before: Moment,
        /// `None`: no later moment can be restored.
        after: Option<Moment>,
        /// The first object after the missing entries.
        next: Box<Object>,
    },
    /// The cluster's time was set back, so the target's time came before this entry, and again
    /// after it.
    Ambiguous(Index),
}

impl Catalog {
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
        catalog
    }

    /// Lists an archive that may be growing. `list` returns all objects, except perhaps for some
    /// that are stored or deleted during the call.
    ///
    /// A folder is listed in no order, so a listing may have a new segment without the one before
    /// it. The next listing has that one, but may have new holes after it.
    pub fn list<E>(mut list: impl FnMut() -> Result<Vec<Object>, E>) -> Result<Catalog, E> {
        let catalog = Catalog::new(list()?);
        if catalog.gaps().is_empty() {
            return Ok(catalog);
        }
        let newest = catalog.newest();
        Ok(Catalog::new(list()?.into_iter().filter(|object| object.first.index <= newest)))
    }

    /// The objects of a kind, ordered by their first entries.
    pub fn objects(&self, kind: Kind) -> &[Object] {
        match kind {
            Kind::Base => &self.bases,
            Kind::Log => &self.segments,
            Kind::End => &self.ends,
        }
    }

    /// The ranges that can be restored, oldest first. There's a gap between each two of them.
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

    /// The last entry that follows `start` without a hole.
    pub fn reach(&self, start: Moment) -> Moment {
        self.chain(start.index).last().map_or(start, |segment| segment.last)
    }

    /// Segments that have the entries after `start`, up to the first hole.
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

    /// The Unix time up to which the archiver has seen all writes. `None`: the archive is empty.
    pub fn end_ms(&self) -> Option<u64> {
        let newest = self.moments().max()?;
        // An end may name an earlier entry: another archiver has stored the reports after that one.
        let ends = self.ends.iter().filter(|end| end.last.offset_ms == newest.offset_ms);
        Some(ends.map(|end| end.last.unix_ms).fold(newest.unix_ms, u64::max))
    }

    /// Chooses the newest base before the target, and the segments after that base.
    pub fn plan(&self, target: Target) -> Result<Plan, Refusal> {
        let oldest = self.bases.first().ok_or(Refusal::NoBase)?.last;
        let newest = self.newest();
        // The last entry that certainly counts, and the last one that may.
        let (certain, last) = match target {
            Target::Newest => (newest, newest),
            Target::Before(index) => {
                let last = Index(index.0.saturating_sub(1)).min(newest);
                (last, last)
            }
            Target::Until(unix_ms) => self.locate(unix_ms, oldest.index, newest)?,
        };
        let base =
            *self.bases.iter().rfind(|base| base.last.index <= certain).ok_or(Refusal::TooOld(oldest))?;
        let mut segments = Vec::new();
        let mut reached = base.last;
        let mut chain = self.chain(base.last.index);
        while reached.index < last {
            let segment = chain.next().ok_or_else(|| self.gap_after(reached))?;
            reached = segment.last;
            segments.push(*segment);
        }
        let (until_ms, is_after_end) = match target {
            Target::Newest => (u64::MAX, false),
            Target::Before(index) => (u64::MAX, index.0 > newest.0 + 1),
            Target::Until(unix_ms) => (unix_ms, self.end_ms().is_some_and(|end_ms| unix_ms > end_ms)),
        };
        Ok(Plan { base, segments, last, until_ms, is_after_end })
    }

    /// Describes each range of entries after the oldest base that no segment has.
    pub fn gaps(&self) -> Vec<Refusal> {
        let newest = self.newest();
        let windows = self.windows().into_iter().filter(|window| window.last.index < newest);
        windows.map(|window| self.gap_after(window.last)).collect()
    }

    /// Returns the first and the last entry that may be the last one up to a time.
    fn locate(&self, unix_ms: u64, oldest: Index, newest: Index) -> Result<(Index, Index), Refusal> {
        let moments = || self.moments().filter(|moment| moment.index >= oldest);
        let earlier = moments().filter(|moment| moment.unix_ms <= unix_ms).map(|moment| moment.index).max();
        let later = moments().filter(|moment| moment.unix_ms > unix_ms).map(|moment| moment.index).min();
        match (earlier, later) {
            (None, _) => Ok((Index(0), Index(0))),
            (Some(earlier), None) => Ok((earlier, newest)),
            (Some(earlier), Some(later)) if earlier < later => Ok((earlier, Index(later.0 - 1))),
            (Some(_), Some(later)) => Err(Refusal::Ambiguous(later)),
        }
    }

    /// The entries whose times the names tell. The time of an end is later than that of its entry.
    fn moments(&self) -> impl Iterator<Item = Moment> {
        self.bases.iter().chain(&self.segments).flat_map(|object| [object.first, object.last])
    }

    /// The last entry that any name has. An end may show that the last segments are missing.
    fn newest(&self) -> Index {
        self.moments().chain(self.ends.iter().map(|end| end.last)).max().unwrap_or_default().index
    }

    fn gap_after(&self, before: Moment) -> Refusal {
        let is_later = |object: &&Object| object.first.index > before.index;
        let later = [&self.bases, &self.segments, &self.ends].map(|list| list.iter().find(is_later));
        let next = later.into_iter().flatten().min_by_key(|object| object.first.index);
        let next = Box::new(*next.expect("only a later object shows a gap"));
        Refusal::Gap { before, after: later[0].map(|base| base.last), next }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let choice =
            |moment: &Moment| format!("--before-entry {} ({})", moment.index.0 + 1, time(moment.unix_ms));
        match self {
            Refusal::NoBase => f.write_str(
                "the archive has no base: wait for the archiver's first one, or copy the folder `base`, too",
            ),
            Refusal::TooOld(oldest) => {
                write!(
                    f,
                    "that moment is before the oldest base: the nearest that works is {}",
                    choice(oldest)
                )
            }
            Refusal::Gap { before, after, next } => {
                let last = next.first.index.0 - u64::from(next.kind == Kind::Log);
                write!(
                    f,
                    "the archive has a gap: the log entries {} to {last} are missing before the object {next}. \
                     The archiver was too late for them, a shard was recovered, or objects are lost. The nearest moments that work: {}",
                    before.index.0 + 1,
                    choice(before)
                )?;
                after.iter().try_for_each(|after| write!(f, " and {}", choice(after)))
            }
            Refusal::Ambiguous(index) => write!(
                f,
                "that time may have occurred twice, because the cluster's time was set back after log entry \
                 {index}: find the entry with `pontoon history`, and use --before-entry"
            ),
        }
    }
}
