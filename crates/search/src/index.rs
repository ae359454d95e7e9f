//! The interface through which queries read a stored index.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;

use crate::{FieldId, Meter, Result, Row, Sketch, VectorFormat};

/// A consistent view of one index and its documents.
///
/// An implementation charges for the records that it reads, and the query reports all other work
/// to [`Meter::spend`]. Results and prices must not depend on the state of any cache.
///
/// Every method may fail with [`Interrupted`](crate::Error::Interrupted), which ends the query. The
/// implementation keeps the actual cause, such as an exhausted budget or a corrupt record.
pub trait Index: Meter {
    /// Returns how the query should find its documents.
    fn strategy(&self) -> Strategy;

    /// Whether `SCORER` selects the formula. At older feature levels, every name means `BM25STD`.
    fn has_scorers(&self) -> bool;

    /// Fails unless the query may hold this many bytes in total, including its reply so far.
    fn check_memory(&mut self, bytes: usize) -> Result<()>;

    /// Returns the totals of the stored rows, without [`Corrections`].
    fn statistics(&mut self) -> Result<Statistics>;

    /// Returns the differences between the stored index and the documents. A query calls this once,
    /// with the last field that it uses. Rows that lack only later fields needn't be corrected.
    fn corrections(&mut self, last_field: Option<FieldId>) -> Result<Corrections>;

    /// Counts the postings of a list whose order is in a range, without reading them. A list that
    /// doesn't exist is empty.
    fn count(&mut self, list: &[u8], orders: RangeInclusive<u64>) -> Result<u64>;

    /// Returns the first `count` postings of a list whose `(order, id)` is at least `from`, in
    /// ascending order. Returns fewer only at the end of the list.
    fn postings(&mut self, list: &[u8], from: (u64, u64), count: usize) -> Result<Vec<ListEntry>>;

    /// Returns the postings at these positions of a list, which must exist. They count from 0.
    fn postings_at(&mut self, list: &[u8], positions: Range<u64>) -> Result<Vec<ListEntry>>;

    /// Returns the first `count` names of lists that start with `prefix` and are at least `from`,
    /// or fewer at the end. `from` starts with `prefix` too. For [words](crate::list::is_word), a
    /// call should cost no more than one of [`Index::postings`].
    fn list_names(&mut self, prefix: &[u8], from: &[u8], count: usize) -> Result<Vec<Bytes>>;

    /// Returns the id under which a key has postings, even if that id is hidden.
    fn id_of(&mut self, key: &[u8]) -> Result<Option<u64>>;

    /// Returns the row of a document that has a posting and isn't hidden.
    fn row(&mut self, id: u64) -> Result<Row>;

    /// Announces the ids of the next documents, starting with the one that the query is about to
    /// read. Call this before each document. It's only a hint, which costs nothing.
    fn read_ahead(&mut self, _upcoming: &mut dyn Iterator<Item = u64>, _: &Needs) {}

    /// Returns the vector of a posting from the list of a vector field.
    fn vector(&mut self, posting: ListEntry, format: VectorFormat) -> Result<Box<[u8]>>;

    /// Calls `visit` with the sketch of each posting's [vector](Index::vector), in order.
    fn sketches(
        &mut self,
        postings: &[ListEntry],
        format: VectorFormat,
        visit: &mut dyn FnMut(&Sketch),
    ) -> Result<()>;

    /// Reads hash fields or JSON paths of a matching document, and returns one result for each. A
    /// missing field, an invalid path and a path without matches all give `None`.
    fn load(&mut self, key: &[u8], paths: &[Bytes], matches: Matches) -> Result<Vec<Option<Content>>>;

    /// Reads all fields and values of a matching hash, as `HGETALL` does.
    fn load_hash(&mut self, key: &[u8]) -> Result<Vec<(Bytes, Bytes)>>;
}

/// What a query reads of each document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Needs {
    /// Only the row.
    Row,
    /// The row, and these hash fields or JSON paths.
    Paths(Vec<Bytes>),
    /// The row and all fields of the hash.
    Hash,
}

/// How a query finds its documents. Every strategy gives the same results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// A simple procedure whose work and memory are part of the feature level, for queries that
    /// every replica executes.
    Fixed,
    /// The plan that looks cheapest, which may change with every version.
    Planned {
        /// The number of postings that cost as much to read as one row.
        row_cost: u64,
    },
}

/// Totals of an index, which text scores depend on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Number of indexed documents.
    pub documents: u64,
    /// Sum of the lengths of their rows.
    pub length: u64,
}

/// A stored posting: one document's entry in a posting list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListEntry {
    /// The encoded value in the list of a `NUMERIC` or `GEO` field. Zero in other lists.
    pub order: u64,
    /// The document's id, which is less than `u64::MAX`.
    pub id: u64,
    /// The [value](crate::Posting::value). In the list of all documents, the row's length.
    /// In the list of a vector field, whatever [`Index::vector`] needs to find the vector.
    pub value: u64,
}

/// What a query must know to be exact before background work has caught up.
#[derive(Debug, Default)]
pub struct Corrections {
    /// Ids whose postings must be ignored because the document was removed or its row is outdated,
    /// in any order. They are distinct, and all in [`list::ALL`](crate::list::ALL).
    pub hidden: Vec<u64>,
    /// Documents whose stored row is hidden or doesn't exist yet, in any order.
    pub documents: Vec<Unindexed>,
}

/// A document that was analyzed for a single query.
#[derive(Debug)]
pub struct Unindexed {
    /// The document's hidden id if it has one. Otherwise, a unique id above all stored ids.
    pub id: u64,
    /// The row that indexing would store.
    pub row: Row,
    /// The vectors that indexing would store, as in [`Analyzed`](crate::Analyzed).
    pub vectors: Vec<(FieldId, Option<Bytes>)>,
}

impl Unindexed {
    /// Approximate memory in bytes, which is the same on every platform.
    pub fn bytes(&self) -> usize {
        let vectors = self.vectors.iter().flat_map(|(_, vector)| vector);
        256 + self.row.encoded().len() + vectors.map(Bytes::len).sum::<usize>()
    }
}

/// Which matches of a JSON path to load. Hashes ignore this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Matches {
    /// Only the first match.
    First,
    /// The JSON text of an array of all matches, as [`Content::Text`].
    All,
}

/// A value that was loaded from a document.
#[derive(Debug, Clone, PartialEq)]
pub enum Content {
    /// JSON's `null`.
    Null,
    /// A JSON float.
    Float(f64),
    /// A JSON integer, or 1 or 0 for a boolean.
    Integer(i64),
    /// A hash value, an unquoted JSON string, or the JSON text of an array or an object.
    Text(Bytes),
}
