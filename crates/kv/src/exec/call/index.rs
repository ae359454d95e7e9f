//! Access to search indexes, whose records [`crate::data::index`] defines.
//!
//! Every change to a key passes through `Overlay::change_key`, which notes it for the indexes that
//! cover the key. Before a command ends, [`update`] applies these notes within the command's
//! savepoint and budget. Work that no command should wait for runs in the [`background`], and
//! [`corrections`] keep queries exact until it has caught up. A new index refuses them while it
//! has [`oversized`] documents.

mod analysis;
pub(crate) mod background;
mod corrections;
mod lifecycle;
mod oversized;
pub(crate) mod summary;
mod update;
pub(crate) mod verify;

use std::{
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use bytes::Bytes;
use pontoon_search::{Error, ListEntry, Row, Statistics, list};

use super::{
    Call,
    scans::{RECORD_STEPS, SCAN_STEPS},
};
use crate::{
    Command, CommandError, Database, Encoding, Failure, FixedLimit, Reader, StoreError, VectorFormat,
    VisitSketch,
    data::{
        collection::PostingList,
        index::{
            DICTIONARY, Definition, IndexId, IndexState, LIST, RowRecord, Status, decode, ids_in, name_key,
        },
        read_ahead::Probe,
        usage::{BYTES_PER_ELEMENT, ELEMENTS_PER_STEP},
    },
    exec::{
        command::Args,
        spec::{INTERNAL, Spec, class},
    },
    read_vector,
    store::layout::{CHUNK_BYTES, INDEX_DEFINITION, ValueId, corrupt, head_key},
};

/// Maximum length of an index's name or alias.
const NAME_BYTES_MAX: usize = 256;
/// Price of parsing a definition, in elements per byte.
const PARSE_ELEMENTS: u64 = 4;
/// Price of a scan that resumes where an earlier one stopped, and so skips no tombstone twice.
const RESUMED_SCAN_STEPS: u64 = 64;

/// An index, as one call sees it.
pub(crate) struct StoredIndex {
    pub(crate) definition: Arc<Definition>,
    state: IndexState,
}

impl StoredIndex {
    /// Looks up an index of the command's database by its name or an alias.
    pub(crate) fn find(call: &mut Call, name: &[u8]) -> Result<Option<StoredIndex>, Failure> {
        if name.len() > NAME_BYTES_MAX {
            return Ok(None);
        }
        let Some(id) = call.index_record(&name_key(call.database(), name))? else { return Ok(None) };
        let definition = call.index_definition(id)?;
        StoredIndex::open(call, definition.into()).map(Some)
    }

    /// The names of the indexes in the command's database, oldest first.
    pub(crate) fn names(call: &mut Call) -> Result<Vec<Bytes>, Failure> {
        let (ids, records) = ids_in(call.reader(), call.database())?;
        call.spend(SCAN_STEPS + RECORD_STEPS * records)?;
        ids.into_iter().map(|id| Ok(Bytes::copy_from_slice(&call.index_definition(id)?.name))).collect()
    }

    pub(crate) fn statistics(&self) -> Statistics {
        Statistics { documents: self.state.totals.documents, length: self.state.totals.length }
    }

    /// Counts the postings of a list whose order is in a range.
    pub(crate) fn count(
        &self,
        call: &mut Call,
        list: &[u8],
        orders: RangeInclusive<u64>,
    ) -> Result<u64, Failure> {
        self.list(call, list)?.count(call, orders)
    }

    /// Returns up to `count` postings of a list, from `(order, id)` on.
    pub(crate) fn postings(
        &self,
        call: &mut Call,
        list: &[u8],
        from: (u64, u64),
        count: usize,
    ) -> Result<Vec<ListEntry>, Failure> {
        let mut postings = Vec::with_capacity(count.min(1024));
        self.list(call, list)?.visit(call, from, &mut |posting| {
            postings.push(posting);
            postings.len() < count
        })?;
        postings.truncate(count);
        Ok(postings)
    }

    pub(crate) fn postings_at(
        &self,
        call: &mut Call,
        list: &[u8],
        positions: Range<u64>,
    ) -> Result<Vec<ListEntry>, Failure> {
        self.list(call, list)?.slice(call, positions)
    }

    /// Returns up to `count` list names that start with `prefix`, from the name `from` on.
    pub(crate) fn list_names(
        &self,
        call: &mut Call,
        prefix: &[u8],
        from: &[u8],
        count: usize,
    ) -> Result<Vec<Bytes>, Failure> {
        let mut names = Vec::with_capacity(count.min(32));
        if list::is_word(&self.definition.schema, prefix) {
            self.list(call, DICTIONARY)?.visit_names(call, from, &mut |name| {
                let is_wanted = name.starts_with(prefix);
                names.extend(is_wanted.then(|| Bytes::copy_from_slice(name)));
                is_wanted && names.len() < count
            })?;
            return Ok(names);
        }
        call.spend(if from == prefix { SCAN_STEPS } else { RESUMED_SCAN_STEPS })?;
        let [first, from] = [prefix, from].map(|name| self.id().key(LIST, name));
        let mut end = first.to_vec();
        while end.pop_if(|byte| *byte == u8::MAX).is_some() {}
        *end.last_mut().expect("the kind is less than 255") += 1;
        call.reader().scan(&from, &end, &mut |key, _| {
            names.push(Bytes::copy_from_slice(&key[first.len() - prefix.len()..]));
            names.len() < count
        })?;
        call.spend(RECORD_STEPS * names.len() as u64)?;
        Ok(names)
    }

    /// Returns the id under which a key has postings.
    pub(crate) fn id_of(&self, call: &mut Call, key: &[u8]) -> Result<Option<u64>, Failure> {
        call.spend_on_hash(key)?;
        let record = self.document_record(call, &head_key(self.definition.database, key))?;
        Ok(record.filter(|record| record.status == Status::Indexed).map(|record| record.id))
    }

    /// Returns the row of a document that has postings.
    pub(crate) fn row(&self, call: &mut Call, id: u64) -> Result<Row, Failure> {
        match self.row_record(call, id)? {
            RowRecord::Indexed(row, _) => Ok(row),
            RowRecord::Failed(_) => Err(inconsistent()),
        }
    }

    /// Reads the row of a document ahead.
    pub(crate) fn probe_row(&self, probe: &Probe, id: u64) -> Option<Row> {
        match decode(probe.get(&self.id().row_key(id)).ok()??).ok()? {
            RowRecord::Indexed(row, _) => Some(row),
            RowRecord::Failed(_) => None,
        }
    }

    fn open(call: &mut Call, definition: Arc<Definition>) -> Result<StoredIndex, Failure> {
        call.spend(1)?;
        Ok(StoredIndex { state: IndexState::load(call.reader(), definition.id)?, definition })
    }

    fn id(&self) -> IndexId {
        self.definition.id
    }

    fn list(&self, call: &mut Call, name: &[u8]) -> Result<PostingList, Failure> {
        Ok(call.index_record(&self.id().key(LIST, name))?.unwrap_or_default())
    }

    fn row_record(&self, call: &mut Call, id: u64) -> Result<RowRecord, Failure> {
        call.index_record(&self.id().row_key(id))?.ok_or_else(inconsistent)
    }
}

impl Call<'_, '_> {
    /// Reads the vector to which a posting of a vector field refers.
    pub(crate) fn vector(&mut self, posting: ListEntry, format: VectorFormat) -> Result<Box<[u8]>, Failure> {
        self.spend(2 * format.bytes().div_ceil(CHUNK_BYTES) as u64)?;
        Ok(read_vector(ValueId(posting.value), format.bytes(), |key| self.reader().get(key))?)
    }

    /// Visits the sketches of the vectors to which the postings of a vector field refer.
    pub(crate) fn sketches(
        &mut self,
        postings: &[ListEntry],
        format: VectorFormat,
        visit: VisitSketch,
    ) -> Result<(), Failure> {
        self.spend(postings.len() as u64)?;
        let ids: Vec<ValueId> = postings.iter().map(|posting| ValueId(posting.value)).collect();
        Ok(self.reader().sketches(&ids, format, visit)?)
    }

    /// Runs `work`, and releases the memory that it has [held](Call::hold).
    pub(crate) fn with_temporary_memory<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let working_bytes = self.budget.working_bytes;
        let result = work(self);
        self.budget.working_bytes = working_bytes;
        result
    }

    fn index_record<T: Encoding>(&mut self, key: &[u8]) -> Result<Option<T>, Failure> {
        let record = self.reader().get(key)?;
        let bytes = record.as_ref().map_or(0, Bytes::len) as u64;
        self.spend_on_elements(ELEMENTS_PER_STEP + bytes / BYTES_PER_ELEMENT)?;
        Ok(record.map(decode).transpose()?)
    }

    fn index_definition(&mut self, id: IndexId) -> Result<Definition, Failure> {
        let definition: Definition =
            self.index_record(&id.system_key(INDEX_DEFINITION))?.ok_or_else(inconsistent)?;
        self.spend_on_elements(PARSE_ELEMENTS * definition.bytes as u64)?;
        Ok(definition)
    }
}

/// Converts an error of the search crate. The caller keeps the cause of an interruption.
pub(crate) fn search_failure(error: Error) -> Failure {
    match error {
        Error::Corrupt => inconsistent(),
        Error::OverLimit(text) => FixedLimit::SearchRequest.error_from(text).into(),
        error => CommandError::from(error.to_string()).into(),
    }
}

/// The reply of a search command that has found corruption.
pub(super) fn corruption_error(reason: &str) -> CommandError {
    CommandError::from(format!(
        "CORRUPT not executed: {reason}; to rebuild the index, drop it without DD, wait a minute, and create it again"
    ))
}

fn inconsistent() -> Failure {
    corrupt("the index", "its records contradict each other").into()
}

/// The command on whose behalf background work and integrity checks run.
fn maintenance_command() -> Command {
    const SPEC: Spec = Spec::of_server("index maintenance", 1, class(&[INTERNAL]));
    Command::from_parts(&SPEC, Database::FIRST, Args::Zero)
}

/// Converts the failure of a call that has no limits.
fn store_error(failure: Failure) -> StoreError {
    match failure {
        Failure::Store(error) => error,
        failure => corrupt("the index", failure),
    }
}

/// The lowest store key after `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
