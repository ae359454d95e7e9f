//! The records of search indexes. `docs/internals/formats.md` describes their bytes, and
//! [`crate::exec::call::index`] reads and maintains them.
//!
//! ```text
//!   name or alias ──► Definition, IndexState
//!   key ──► DocumentRecord ── id ──► RowRecord ──► vectors, in chunks
//!   list name ──► PostingList of ids
//! ```

mod catalog;
mod definition;

use std::ops::Range;

use bytes::{BufMut, Bytes};
use pontoon_search::{FieldId, ListEntry, Row};

pub(crate) use self::{
    catalog::{Catalog, CatalogMark, ChangeKind, DocumentChange},
    definition::Definition,
};
use super::{
    collection::{Paged, PostingList},
    record::{Chunked, Head, Value},
};
use crate::{
    ClusterTime, Database, DecodeError, Reader, StoreError,
    codec::{Decoder, Encoding, put_bytes, put_list, put_varint},
    store::{
        layout::{INDEX, INDEX_NAME, SYSTEM, ValueId, corrupt, system_key},
        try_scan,
    },
};

// The kinds of records that an index has. The kind follows the index's id in the store key.
pub(crate) const STATE: u8 = 0;
pub(crate) const LAST_FAILURE: u8 = 1;
pub(crate) const DOCUMENT: u8 = 2;
pub(crate) const ROW: u8 = 3;
pub(crate) const LIST: u8 = 4;

/// Name of the *due list*, which orders documents by the time at which their postings become
/// outdated. The names of all other posting lists are longer.
pub(crate) const DUE_LIST: &[u8] = b"";
/// Name of the *dictionary*, which has the names of all lists of words. A fuzzy search jumps
/// hundreds of times, and a jump in this tree is much cheaper than a new scan of the store.
pub(crate) const DICTIONARY: &[u8] = b"\xff\xfe";
/// Name of the list of a [new](IndexState::is_new) index's documents that
/// [may be too large](DocumentRecord::may_be_too_large). Its orders and values are 0.
pub(crate) const OVERSIZED: &[u8] = b"\xff\xfd";
/// Order in the due list of a removed document. The value counts the postings already purged.
pub(crate) const REMOVED: u64 = 0;
/// Value in the due list of a document that expires as a whole.
pub(crate) const KEY_EXPIRES: u64 = 0;
/// Value in the due list of a document that loses an indexed field.
const FIELD_EXPIRES: u64 = 1;
/// The field expiry of a document that a write has left to background work. It's always due.
pub(crate) const DEFERRED: ClusterTime = ClusterTime(1);

/// The id of an index, which is drawn like a value id and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IndexId(pub(crate) u64);

/// An index's totals and the progress of its backfill.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct IndexState {
    /// Whether maintenance has found corruption and stopped. All other fields are then zero.
    pub(crate) is_corrupt: bool,
    /// Whether the index has yet to be complete for the first time. Until then, a query fails
    /// rather than leave out a document that is too large.
    pub(crate) is_new: bool,
    pub(crate) last_id: u64,
    pub(crate) totals: Totals,
    /// Store key of the head record at which the backfill continues. Empty once it's complete.
    pub(crate) backfill: Bytes,
    /// Number of keys that the backfill has visited.
    pub(crate) visited: u64,
    /// During the backfill of an `FT.ALTER`, the number of fields that every row already has. Zero
    /// during the first backfill.
    pub(crate) complete_fields: u64,
    /// The end of the latest pause, with which background work has made up for a costly document.
    pub(crate) pause_end: ClusterTime,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) documents: u64,
    pub(crate) failures: u64,
    pub(crate) length: u64,
    pub(crate) bytes: u64,
    /// Number of removed documents that still have postings. No other total includes them.
    pub(crate) removed: u64,
}

/// What an index knows about a key, which suffices to remove it or to change its expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DocumentRecord {
    pub(crate) id: u64,
    pub(crate) status: Status,
    /// Number of fields that the schema had when the document was analyzed, or 0 if it never was.
    pub(crate) fields: u64,
    /// Number of words, for scoring.
    pub(crate) length: u64,
    /// The document's share of the index's size.
    pub(crate) bytes: u64,
    /// The [end](super::record::Head::end) of the key.
    pub(crate) end: Option<ClusterTime>,
    /// The first expiry among the indexed fields, or [`DEFERRED`].
    pub(crate) field_expiry: Option<ClusterTime>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    Indexed,
    /// The document exceeds the limits of a row. Before feature level 4, this status also stands
    /// for [`Status::Invalid`].
    TooLarge,
    /// Indexing in the background has exceeded the limits of a write, or is still pending.
    OverBudget,
    /// The document doesn't fit the schema, or its value is corrupt.
    Invalid,
}

/// The record of a document id.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum RowRecord {
    Indexed(Row, Vec<(FieldId, Chunked)>),
    /// The key of a document that has no postings.
    Failed(Bytes),
}

/// The key of the last document that couldn't be indexed, and the reason.
pub(crate) struct LastFailure(pub(crate) Bytes, pub(crate) String);

impl IndexId {
    pub(crate) fn key(self, kind: u8, name: &[u8]) -> Bytes {
        [&[INDEX][..], &self.0.to_be_bytes(), &[kind], name].concat().into()
    }

    /// Splits the result of [`IndexId::key`].
    pub(crate) fn parse_key(key: &[u8]) -> Option<(IndexId, u8, &[u8])> {
        let (id, rest) = key.strip_prefix(&[INDEX])?.split_first_chunk()?;
        let (kind, name) = rest.split_first()?;
        Some((IndexId(u64::from_be_bytes(*id)), *kind, name))
    }

    /// Document records sort like head records, so that a pass over all keys reads them in order.
    pub(crate) fn document_key(self, head_key: &[u8]) -> Bytes {
        self.key(DOCUMENT, &head_key[2..])
    }

    pub(crate) fn row_key(self, document: u64) -> Bytes {
        self.key(ROW, &document.to_be_bytes())
    }

    pub(crate) fn system_key(self, kind: u8) -> Bytes {
        system_key(kind, &self.0.to_be_bytes())
    }
}

impl IndexState {
    pub(crate) fn corrupt() -> IndexState {
        IndexState { is_corrupt: true, ..IndexState::default() }
    }

    pub(crate) fn load(reader: &dyn Reader, id: IndexId) -> Result<IndexState, StoreError> {
        let state = reader.get(&id.key(STATE, b""))?.and_then(|record| IndexState::decode(record).ok());
        Ok(state.unwrap_or_else(IndexState::corrupt))
    }

    pub(crate) fn is_backfilling(&self) -> bool {
        !self.backfill.is_empty()
    }
}

impl Totals {
    /// Adds a document if `sign` is 1, or subtracts it if `sign` is -1.
    pub(crate) fn add(&mut self, sign: i64, document: &DocumentRecord) {
        let count = if document.status == Status::Indexed { &mut self.documents } else { &mut self.failures };
        for (total, amount) in
            [(count, 1), (&mut self.length, document.length), (&mut self.bytes, document.bytes)]
        {
            *total = total.saturating_add_signed(sign.saturating_mul(amount as i64));
        }
    }
}

impl DocumentRecord {
    /// Whether the last attempt to index the document has exceeded the limits of a write.
    pub(crate) fn has_exceeded_budget(&self) -> bool {
        self.status == Status::OverBudget && self.fields > 0
    }

    /// Whether the document is too large to index, or is large and hasn't been analyzed yet.
    pub(crate) fn may_be_too_large(&self) -> bool {
        matches!(self.status, Status::TooLarge | Status::OverBudget) || self.field_expiry == Some(DEFERRED)
    }

    /// The document's posting in the due list, if any.
    pub(crate) fn due(&self) -> Option<ListEntry> {
        let of_key = self.end.filter(|_| self.status == Status::Indexed).map(|end| (end, KEY_EXPIRES));
        let of_field = self.field_expiry.map(|expiry| (expiry, FIELD_EXPIRES));
        let (time, value) = of_key.into_iter().chain(of_field).min()?;
        Some(ListEntry { order: time.0, id: self.id, value })
    }
}

impl RowRecord {
    pub(crate) fn key(&self) -> &[u8] {
        match self {
            RowRecord::Indexed(row, _) => row.key(),
            RowRecord::Failed(key) => key,
        }
    }
}

pub(crate) fn decode<T: Encoding>(record: Bytes) -> Result<T, StoreError> {
    T::decode(record).map_err(|error| corrupt(format_args!("the {}", T::NAME), error))
}

/// The size of a key's value, or 0 for a string.
pub(crate) fn document_bytes(head: &Head) -> u64 {
    if let Value::Collection(collection) = &head.value { collection.bytes() } else { 0 }
}

pub(crate) fn name_key(database: Database, name: &[u8]) -> Bytes {
    [&[SYSTEM, INDEX_NAME, database.number()], name].concat().into()
}

/// Returns the ids of a database's indexes, and the number of their names and aliases.
pub(crate) fn ids_in(reader: &dyn Reader, database: Database) -> Result<(Vec<IndexId>, u64), StoreError> {
    let mut ids = Vec::new();
    try_scan(reader, &name_key(database, b""), &[SYSTEM, INDEX_NAME, database.number() + 1], |_, record| {
        ids.push(decode(record)?);
        Ok(())
    })?;
    let names = ids.len() as u64;
    ids.sort_unstable();
    ids.dedup();
    Ok((ids, names))
}

/// The part of a database's size that its indexes account for, in bytes.
pub(crate) fn bytes_in(reader: &dyn Reader, database: Database) -> Result<u64, StoreError> {
    let (ids, _) = ids_in(reader, database)?;
    ids.into_iter().try_fold(0, |sum, id| Ok(IndexState::load(reader, id)?.totals.bytes.saturating_add(sum)))
}

/// The chunks and pages that belong to a record of an index. A malformed record has none.
pub(crate) fn chunks_of(key: &[u8], record: Bytes) -> Vec<(ValueId, Range<u32>)> {
    match IndexId::parse_key(key) {
        Some((_, LIST, _)) => {
            let owned = PostingList::decode(record).ok().and_then(|list| list.pages().owned());
            owned.into_iter().map(|(id, pages)| (id, 1..pages.saturating_add(1))).collect()
        }
        Some((_, ROW, _)) => match RowRecord::decode(record) {
            Ok(RowRecord::Indexed(_, vectors)) => {
                vectors.iter().map(|(_, vector)| (vector.id, 0..vector.count())).collect()
            }
            _ => Vec::new(),
        },
        _ => Vec::new(),
    }
}

fn put_time(out: &mut Vec<u8>, time: Option<ClusterTime>) {
    put_varint(out, time.map_or(0, |time| time.0));
}

fn read_time(from: &mut Decoder) -> Result<Option<ClusterTime>, DecodeError> {
    Ok(Some(ClusterTime(from.varint()?)).filter(|time| time.0 > 0))
}

/// Reads a number that can be incremented without overflowing.
fn read_counter(from: &mut Decoder) -> Result<u64, DecodeError> {
    Some(from.varint()?).filter(|number| *number < 1 << 56).ok_or(DecodeError::Number)
}

impl Encoding for IndexId {
    const NAME: &'static str = "index name";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.put_u64(self.0);
    }

    fn read(from: &mut Decoder) -> Result<IndexId, DecodeError> {
        Ok(IndexId(u64::from_be_bytes(from.array()?)))
    }
}

impl Encoding for IndexState {
    const NAME: &'static str = "index state";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        let Totals { documents, failures, length, bytes, removed } = self.totals;
        out.reserve(32);
        out.push(if self.is_new { 2 } else { self.is_corrupt.into() });
        for number in [self.last_id, documents, failures, length, bytes, removed, self.visited] {
            put_varint(out, number);
        }
        put_bytes(out, &self.backfill);
        if self.is_backfilling() {
            put_varint(out, self.complete_fields);
        }
        if self.pause_end.0 > 0 {
            put_varint(out, self.pause_end.0);
        }
    }

    fn read(from: &mut Decoder) -> Result<IndexState, DecodeError> {
        let tag = from.byte()?;
        if tag > 2 {
            return Err(DecodeError::Tag { what: Self::NAME, tag });
        }
        let mut state = IndexState {
            is_corrupt: tag == 1,
            is_new: tag == 2,
            last_id: read_counter(from)?,
            totals: Totals {
                documents: read_counter(from)?,
                failures: read_counter(from)?,
                length: read_counter(from)?,
                bytes: read_counter(from)?,
                removed: read_counter(from)?,
            },
            visited: read_counter(from)?,
            backfill: from.bytes()?,
            ..IndexState::default()
        };
        if state.is_backfilling() {
            state.complete_fields = from.varint()?;
        }
        if from.remaining() > 0 {
            state.pause_end = read_time(from)?.ok_or(DecodeError::Invalid("a time of 0 must be omitted"))?;
        }
        Ok(state)
    }
}

impl Encoding for DocumentRecord {
    const NAME: &'static str = "document record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.reserve(24);
        out.push(self.status as u8);
        for number in [self.id, self.fields, self.length, self.bytes] {
            put_varint(out, number);
        }
        put_time(out, self.end);
        put_time(out, self.field_expiry);
    }

    fn read(from: &mut Decoder) -> Result<DocumentRecord, DecodeError> {
        let tag = from.byte()?;
        let status =
            [Status::Indexed, Status::TooLarge, Status::OverBudget, Status::Invalid].get(usize::from(tag));
        Ok(DocumentRecord {
            status: *status.ok_or(DecodeError::Tag { what: Self::NAME, tag })?,
            id: from.varint()?,
            fields: from.varint()?,
            length: from.varint()?,
            bytes: from.varint()?,
            end: read_time(from)?,
            field_expiry: read_time(from)?,
        })
    }
}

impl Encoding for RowRecord {
    const NAME: &'static str = "index row";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.push(matches!(self, RowRecord::Failed(_)).into());
        match self {
            RowRecord::Failed(key) => put_bytes(out, key),
            RowRecord::Indexed(row, vectors) => {
                put_list(out, vectors, |out, (field, vector)| {
                    for number in [*field as u64, vector.id.0, vector.len] {
                        put_varint(out, number);
                    }
                });
                put_bytes(out, row.encoded());
            }
        }
    }

    fn read(from: &mut Decoder) -> Result<RowRecord, DecodeError> {
        if from.bool("has failed")? {
            return Ok(RowRecord::Failed(from.bytes()?));
        }
        let vectors = from.list(3, |from| {
            let field = from.varint_u32()? as FieldId;
            Ok((field, Chunked::new(ValueId(from.varint()?), from.varint_u32()?.into())))
        })?;
        let last_field = vectors.iter().map(|(field, _)| *field).max();
        match Row::open(from.bytes()?) {
            Ok(row) if last_field.is_none_or(|field| field < row.field_count()) => {
                Ok(RowRecord::Indexed(row, vectors))
            }
            _ => Err(DecodeError::Invalid("its fields are malformed")),
        }
    }
}

impl Encoding for LastFailure {
    const NAME: &'static str = "last indexing failure";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_bytes(out, &self.0);
        put_bytes(out, self.1.as_bytes());
    }

    fn read(from: &mut Decoder) -> Result<LastFailure, DecodeError> {
        Ok(LastFailure(from.bytes()?, String::from_utf8_lossy(&from.bytes()?).into_owned()))
    }
}
