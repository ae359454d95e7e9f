//! Cuts the stream of committed entries into segments.

use std::mem;

use pontoon_kv::Entry;

use super::{Moment, Segment};

/// A segment ends before a longer pause, so that names show it. The clock may have jumped there.
pub(crate) const PAUSE_MS_MAX: u64 = 300_000;

/// Collects entries until a segment is full, or the caller cuts it.
#[derive(Debug)]
pub struct Cutter {
    bytes_max: usize,
    /// The last entry that was added.
    last: Moment,
    last_cut: Moment,
    pending: Vec<Entry>,
    pending_bytes: usize,
    has_writes: bool,
}

impl Cutter {
    /// Begins after the entry `last`. A segment ends once its entries take `bytes_max` of memory.
    pub fn new(last: Moment, bytes_max: usize) -> Cutter {
        Cutter { bytes_max, last, last_cut: last, pending: Vec::new(), pending_bytes: 0, has_writes: false }
    }

    /// The last entry that was added.
    pub fn last(&self) -> Moment {
        self.last
    }

    /// The last entry that isn't pending.
    pub fn last_cut(&self) -> Moment {
        self.last_cut
    }

    /// Whether any pending entry is more than a report of an archiver. Other entries can wait, so
    /// the archive of an idle cluster doesn't grow.
    pub fn has_writes(&self) -> bool {
        self.has_writes
    }

    /// Adds an entry. Returns the earlier ones if this entry must begin a new segment.
    ///
    /// # Panics
    ///
    /// If the entry isn't the next one.
    #[must_use]
    pub fn push(&mut self, mut entry: Entry) -> Option<Segment> {
        assert_eq!(entry.index.0, self.last.index.0 + 1, "an archive has no holes within a segment");
        // A leader's first entry has no time. The state machine then keeps its clock, too.
        entry.clock = entry.clock.max(self.last.clock());
        let offset_ms = entry.clock_correction().map_or(self.last.offset_ms, |clock| clock.offset_ms);
        let must_cut = offset_ms != self.last.offset_ms
            || entry.clock.0 - self.last.clock().0 > PAUSE_MS_MAX
            || self.pending_bytes >= self.bytes_max;
        let earlier = if must_cut { self.cut() } else { None };
        self.last = Moment::new(entry.index, entry.term, entry.clock, offset_ms);
        self.has_writes = self.has_writes || !entry.is_archive_report();
        self.pending_bytes += size_of::<Entry>() + entry.data.len();
        self.pending.push(entry);
        earlier
    }

    /// Takes the pending entries, if there are any.
    #[must_use]
    pub fn cut(&mut self) -> Option<Segment> {
        self.pending_bytes = 0;
        self.has_writes = false;
        let entries = mem::take(&mut self.pending);
        let previous = mem::replace(&mut self.last_cut, self.last);
        (!entries.is_empty()).then_some(Segment { previous, offset_ms: self.last.offset_ms, entries })
    }
}
