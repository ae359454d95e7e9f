//! The part of a log between two times.
//!
//! Comparing each entry's own time isn't enough, because the entries that were written while the
//! clock was ahead are later than the ones after its repair.

use pontoon_kv::Index;

use super::Moment;

/// The consecutive entries of a timeline between two times. See
/// [`Catalog::period`](super::Catalog::period).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period {
    pub(super) start: Boundary,
    pub(super) end: Boundary,
    /// Set if one of the times has occurred twice, because the clock was set back after this
    /// entry. The period then covers both occurrences.
    pub ambiguity: Option<Index>,
}

/// A position between two entries, as precisely as the names of objects give it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Boundary {
    /// The entries up to this one precede the position.
    pub(super) certain: Index,
    /// So do those up to this one, unless they are later than `unix_ms`. The clock isn't corrected
    /// between the two.
    pub(super) last: Index,
    pub(super) unix_ms: u64,
}

impl Period {
    /// Whether an entry is before the period.
    pub fn follows(&self, entry: Moment) -> bool {
        self.start.follows(entry)
    }

    /// Whether any of the entries from `first` to `last` may be in the period.
    pub fn overlaps(&self, first: Moment, last: Moment) -> bool {
        !self.start.follows(last) && self.end.follows(first)
    }

    /// Leaves out the entries after `last`.
    #[must_use]
    pub fn up_to(self, last: Index) -> Period {
        let end = Boundary { certain: self.end.certain.min(last), last: self.end.last.min(last), ..self.end };
        Period { end, ..self }
    }
}

impl Boundary {
    pub(super) const BEGINNING: Boundary = Boundary { certain: Index(0), last: Index(0), unix_ms: 0 };
    pub(super) const END: Boundary = Boundary { certain: Index(u64::MAX), last: Index(u64::MAX), unix_ms: 0 };

    fn follows(self, entry: Moment) -> bool {
        entry.index <= self.certain || entry.index <= self.last && entry.unix_ms <= self.unix_ms
    }
}
