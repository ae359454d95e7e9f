//! Time and memory accounting for a batch of log entries.
//!
//! Both figures can cause a write to be refused, so every replica must charge a request exactly the
//! same amounts. Costs are therefore constants, independent of clocks, allocators, caches and the
//! other requests in the batch. `bench/run steps` compares them with measured CPU time, and
//! `testing/system/test_memory.py` with measured memory.

use bytes::Bytes;

/// A step stands for about a microsecond. Smaller amounts of work are priced in elements: the work
/// of looking at one element of a collection that is in memory.
pub(crate) const ELEMENTS_PER_STEP: u64 = 32;
/// Number of bytes that can be copied into new memory for the price of an element.
pub(crate) const BYTES_PER_ELEMENT: u64 = 16;
/// Number of bytes that weigh as much as a step: see [`Usage::weight`].
pub(crate) const STEP_WEIGHT: u64 = 512;

/// Price of the first change of a record, in elements. It includes the insert into the memtable.
const CHANGE_ELEMENTS: u64 = 48;
/// Price of reading or changing a record that is the request's *own*, because the request has
/// already changed it.
const OWN_ELEMENTS: u64 = 8;
/// Memory of a changed record besides its key and value: its slot in the batch, its undo entry,
/// and its place in the memtable.
const RECORD_BYTES: u64 = 256;
/// Memory of an undo entry, in a list that grows by doubling.
const UNDO_BYTES: u64 = 96;

/// Running totals of a batch. An undo refunds nothing, because it frees only some of the memory.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    pub(crate) steps: u64,
    /// Work of the running request that doesn't make a whole step yet.
    elements: u64,
    /// Memory that stays in use until the batch is written.
    pub(crate) kept_bytes: u64,
    pub(crate) sources: Sources,
    pub(crate) features: Features,
}

/// The kinds of work in a batch that a [`Migration`](crate::Migration) must know about.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Features {
    pub(crate) stores_json: bool,
    /// Whether a request has queried a search index.
    pub(crate) queries: bool,
}

/// The scripts and libraries that have run recently, and that every replica has therefore compiled.
///
/// A request's budget pays for compiling each source once, because any replica's cache may be cold.
/// If an earlier request of the same log entry has paid too, that doesn't count as slow work.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// The interpreter keeps these sources until the request ends.
    pub(crate) of_request: SourceSet,
    pub(crate) of_entry: SourceSet,
    /// Steps that the running request was charged for compiling the entry's sources again.
    pub(crate) saved_steps: u64,
}

impl Sources {
    /// Call this whenever a command empties the interpreter's cache.
    pub(crate) fn forget(&mut self) {
        self.of_request.0.clear();
        self.of_entry.0.clear();
    }
}

/// A set of sources that ignores those which might not fit into the interpreter's cache together.
#[derive(Debug, Default)]
pub(crate) struct SourceSet(Vec<Bytes>);

impl SourceSet {
    const COUNT_MAX: usize = 8;
    const SOURCE_BYTES_MAX: usize = 512 << 10;

    /// Adds a source if there is room, and returns whether it was in the set already.
    pub(crate) fn revisit(&mut self, source: &Bytes) -> bool {
        let is_known =
            self.0.iter().any(|known| std::ptr::eq::<[u8]>(&**known, &**source) || known == source);
        if !is_known && self.0.len() < SourceSet::COUNT_MAX && source.len() <= SourceSet::SOURCE_BYTES_MAX {
            self.0.push(source.clone());
        }
        is_known
    }

    pub(crate) fn as_slice(&self) -> &[Bytes] {
        &self.0
    }
}

impl Usage {
    /// Returns a single figure in bytes that bounds both time and memory, for deciding where an
    /// entry or a batch ends. Nothing is rounded, so an entry weighs the same in any batch.
    pub(crate) fn weight(&self) -> u64 {
        self.steps * STEP_WEIGHT + self.kept_bytes
    }

    /// Drops the previous request's fraction of a step, which other replicas may not have, and
    /// its discounts.
    pub(super) fn begin_request(&mut self) {
        self.elements = 0;
        self.sources.of_request.0.clear();
    }

    pub(crate) fn add_elements(&mut self, elements: u64) {
        let elements = self.elements + elements;
        self.steps += elements / ELEMENTS_PER_STEP;
        self.elements = elements % ELEMENTS_PER_STEP;
    }

    /// Counts a written or deleted record whose key and value have this total length.
    pub(super) fn add_record(&mut self, bytes: usize, is_own: bool) {
        let elements = if is_own { OWN_ELEMENTS } else { CHANGE_ELEMENTS };
        self.add_elements(elements + bytes as u64 / BYTES_PER_ELEMENT);
        self.kept_bytes += RECORD_BYTES + bytes as u64;
    }

    /// Counts a new version of a short record that many keys share, such as the count of keys.
    pub(super) fn add_counter(&mut self) {
        self.add_elements(OWN_ELEMENTS);
        self.kept_bytes += RECORD_BYTES / 2;
    }

    /// Counts the lookup of a head record, beyond the step that every key costs. It's slower than
    /// that of a page, because keys are scattered, and many of them don't exist.
    pub(super) fn add_head_read(&mut self, key_bytes: usize, is_own: bool) {
        self.steps += u64::from(!is_own);
        self.kept_bytes += key_bytes as u64;
    }

    pub(super) fn add_page_read(&mut self, is_own: bool) {
        self.add_elements(if is_own { OWN_ELEMENTS } else { ELEMENTS_PER_STEP });
    }

    /// Counts a splice that removes and inserts this many bytes in total.
    pub(super) fn add_splice(&mut self, bytes: usize) {
        self.add_elements(OWN_ELEMENTS);
        self.kept_bytes += UNDO_BYTES + bytes as u64;
    }
}
