//! Descriptions of indexes, for `FT.INFO` and the operators' tools.

use bytes::Bytes;
use pontoon_search::{Sketch, list};

use super::StoredIndex;
use crate::{
    Call, Database, Encoding, Failure, Reader, StoreError,
    data::{
        collection::PostingList,
        counts::Counts,
        index::{Catalog, IndexState, LAST_FAILURE, LIST, LastFailure, OVERSIZED},
    },
};

/// The definition and status of a search index.
#[derive(Debug, Clone, PartialEq)]
pub struct IndexSummary {
    /// The database whose keys the index covers.
    pub database: Database,
    /// The name given to `FT.CREATE`.
    pub name: Bytes,
    /// The index's other names, oldest first.
    pub aliases: Vec<Bytes>,
    /// The prefixes of the keys that the index covers. An empty one covers all keys.
    pub prefixes: Vec<Bytes>,
    /// The arguments after the name with which `FT.CREATE` would create the same index, without
    /// `SKIPINITIALSCAN`, which would leave it empty.
    pub arguments: Vec<Bytes>,
    /// Number of indexed documents. As in `DBSIZE`, an expired key counts until it's removed.
    pub documents: u64,
    /// The highest document id assigned so far.
    pub last_id: u64,
    /// The index's share of its database's size, in bytes.
    pub bytes: u64,
    /// The memory that a server needs to cache all vectors of the index, in bytes.
    pub sketch_bytes: u64,
    /// Number of existing documents that couldn't be indexed.
    pub failures: u64,
    /// The key and the reason of the latest failure, or `None` if no failure remains.
    pub last_failure: Option<(Bytes, String)>,
    /// The estimated progress of the backfill, from 0 to 0.99, or `None` once it's complete.
    pub progress: Option<f64>,
    /// Whether the index was disabled because of corruption, and must be created again.
    pub is_corrupt: bool,
    /// Whether the index is new, and refuses queries because of a document that is too large.
    pub is_blocked: bool,
}

/// Describes all indexes of a state, oldest first. Reads up to five records per index, and one per
/// vector field.
///
/// # Errors
///
/// Returns an error if the reader fails, or a system record is corrupt.
pub fn indexes(reader: &dyn Reader) -> Result<Vec<IndexSummary>, StoreError> {
    let mut summaries = Vec::new();
    for definition in Catalog::load(reader)?.iter().filter(|definition| definition.is_live()) {
        let index =
            StoredIndex { definition: definition.clone(), state: IndexState::load(reader, definition.id)? };
        summaries.push(index.describe(reader, Counts::load(reader, definition.database)?)?);
    }
    Ok(summaries)
}

impl StoredIndex {
    pub(crate) fn summary(&self, call: &mut Call) -> Result<IndexSummary, Failure> {
        let summary = self.describe(call.reader(), call.counts(self.definition.database)?)?;
        call.hold(summary.last_failure.as_ref().map_or(0, |(key, _)| key.len()))?;
        call.spend(2 + self.definition.schema.fields.len() as u64)?;
        Ok(summary)
    }

    fn sketch_bytes(&self, reader: &dyn Reader) -> Result<u64, StoreError> {
        let mut bytes = 0_u64;
        for (id, field) in self.definition.schema.fields.iter().enumerate() {
            if let Some(vector) = field.vector()
                && let Some(record) = reader.get(&self.id().key(LIST, &list::vectors(id)))?
                && let Ok(Ok(count)) = PostingList::decode(record).map(|list| list.len())
            {
                bytes = bytes.saturating_add(
                    count.saturating_mul((Sketch::OVERHEAD_BYTES + vector.dimensions) as u64),
                );
            }
        }
        Ok(bytes)
    }

    fn describe(&self, reader: &dyn Reader, counts: Counts) -> Result<IndexSummary, StoreError> {
        let StoredIndex { definition, state } = self;
        let record =
            if state.totals.failures > 0 { reader.get(&self.id().key(LAST_FAILURE, b""))? } else { None };
        let last_failure = record.and_then(|record| LastFailure::decode(record).ok());
        let is_blocked =
            state.is_new && last_failure.is_some() && reader.get(&self.id().key(LIST, OVERSIZED))?.is_some();
        let mut schema = definition.schema.as_ref().clone();
        schema.skip_initial_scan = false;
        Ok(IndexSummary {
            database: definition.database,
            name: definition.name.clone(),
            aliases: definition.aliases.clone(),
            arguments: schema.arguments(),
            prefixes: schema.prefixes,
            documents: state.totals.documents,
            last_id: state.last_id,
            bytes: state.totals.bytes,
            sketch_bytes: self.sketch_bytes(reader)?,
            failures: state.totals.failures,
            last_failure: last_failure.map(|LastFailure(key, reason)| (key, reason)),
            progress: state
                .is_backfilling()
                .then(|| (state.visited as f64 / self.backfill_keys(counts.keys).max(1) as f64).min(0.99)),
            is_corrupt: state.is_corrupt,
            is_blocked,
        })
    }
}
