//! Streams: a tree of entries by id, plus a second tree for consumer groups and idempotent ids.

mod build;
mod groups;
mod leftovers;
mod pending;
mod producers;
mod second_tree;

use std::ops::{Range, RangeInclusive};

use bytes::{BufMut, Bytes};

pub(super) use self::second_tree::verify;
pub(crate) use self::{
    build::StreamBuilder,
    groups::{Consumer, Group},
    pending::Pending,
    producers::{Idempotence, IdempotentId},
};
use super::{
    Collection, Kind, Records,
    page::{At, Entry},
    pages::Pages,
    tree::{self, Direction, Tree},
};
use crate::{
    Failure, StoreError,
    codec::{DecodeError, Decoder, put_bytes, put_varint, varint_len},
    store::layout::corrupt,
};

/// Id of an entry: a time in ms (the upper 64 bits), and a sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct StreamId(pub(crate) u128);

impl StreamId {
    pub(crate) const ZERO: StreamId = StreamId(0);
    pub(crate) const MAX: StreamId = StreamId(u128::MAX);
    pub(crate) const ALL: RangeInclusive<StreamId> = StreamId::ZERO..=StreamId::MAX;

    pub(crate) fn new(ms: u64, seq: u64) -> StreamId {
        StreamId(u128::from(ms) << 64 | u128::from(seq))
    }

    pub(crate) fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }

    pub(crate) fn next(self) -> Option<StreamId> {
        self.0.checked_add(1).map(StreamId)
    }

    pub(crate) fn previous(self) -> Option<StreamId> {
        self.0.checked_sub(1).map(StreamId)
    }

    /// The id as clients see it: `ms-sequence`.
    pub(crate) fn text(self) -> Bytes {
        let mut ms = itoa::Buffer::new();
        let mut seq = itoa::Buffer::new();
        [ms.format(self.ms()), seq.format(self.0 as u64)].join("-").into()
    }

    fn key(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// Reads the id at the end of a key.
    fn of_key(key: &[u8]) -> Result<StreamId, Failure> {
        let id = key.last_chunk().ok_or_else(|| corrupt("a stream", "an id is too short"))?;
        Ok(StreamId(u128::from_be_bytes(*id)))
    }
}

/// Ids and counts that a stream remembers after its entries are removed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct History {
    /// Id that the next entry's id must exceed.
    pub(crate) last_id: StreamId,
    pub(crate) entries_added: u64,
    /// Greatest id that `XDEL` has removed. Trimming doesn't change it.
    pub(crate) max_deleted_id: StreamId,
}

impl History {
    /// Whether an entry with this id or a later one may have been deleted.
    pub(crate) fn has_gap_after(&self, id: StreamId) -> bool {
        self.max_deleted_id > StreamId::ZERO && id <= self.max_deleted_id
    }

    fn write(&self, out: &mut Vec<u8>) {
        out.put_u128(self.last_id.0);
        put_varint(out, self.entries_added);
        out.put_u128(self.max_deleted_id.0);
    }

    fn read(from: &mut Decoder) -> Result<History, DecodeError> {
        let last_id = StreamId(u128::from_be_bytes(from.array()?));
        let entries_added = from.varint()?;
        Ok(History { last_id, entries_added, max_deleted_id: StreamId(u128::from_be_bytes(from.array()?)) })
    }
}

/// Byte before the root of the second tree, if the stream has leftovers. No page begins with it.
const HAS_LEFTOVERS: u8 = 0xff;

/// The end of a stream's head record.
pub(super) struct Rest {
    history: History,
    pub(super) has_leftovers: bool,
    pub(super) second_root: Bytes,
}

impl Rest {
    pub(super) fn read(rest: &Bytes) -> Result<Rest, StoreError> {
        let mut from = Decoder::new(rest.clone());
        let history = History::read(&mut from).map_err(|error| corrupt("a stream", error))?;
        let start = rest.len() - from.remaining();
        let has_leftovers = rest.get(start) == Some(&HAS_LEFTOVERS);
        Ok(Rest { history, has_leftovers, second_root: rest.slice(start + usize::from(has_leftovers)..) })
    }
}

/// Callback for each entry, with its id and a list of alternating fields and values. Returns false
/// to stop.
type Visit<'v, R> = &'v mut dyn FnMut(&mut R, StreamId, Vec<Bytes>) -> Result<bool, Failure>;

#[derive(Debug)]
pub(crate) struct Stream {
    pages: Pages,
    entries: Tree,
    second: Tree,
    pub(crate) history: History,
    /// Whether the second tree has marks: see [`leftovers`].
    has_leftovers: bool,
    /// The last result of [`Stream::next_turn`], with its prefix. Saves a search for each further
    /// entry that a command delivers.
    last_turn: Option<(Vec<u8>, u64)>,
}

impl Stream {
    pub(crate) fn open(collection: &Collection) -> Result<Stream, Failure> {
        let Rest { history, has_leftovers, second_root } = Rest::read(&collection.rest)?;
        Ok(Stream {
            pages: collection.pages,
            entries: Tree::open(&collection.root, true)?,
            second: Tree::open(&second_root, true)?,
            history,
            has_leftovers,
            last_turn: None,
        })
    }

    pub(crate) fn new() -> Stream {
        let [entries, second] = [Tree::empty(true), Tree::empty(true)];
        Stream {
            pages: Pages::default(),
            entries,
            second,
            history: History::default(),
            has_leftovers: false,
            last_turn: None,
        }
    }

    pub(crate) fn close(self) -> Collection {
        let second_root = self.second.close();
        let mut rest = Vec::with_capacity(size_of::<History>() + second_root.len());
        self.history.write(&mut rest);
        rest.extend(self.has_leftovers.then_some(HAS_LEFTOVERS));
        rest.put_slice(&second_root);
        Collection { kind: Kind::Stream, pages: self.pages, root: self.entries.close(), rest: rest.into() }
    }

    pub(crate) fn len(&self) -> u64 {
        self.entries.len()
    }

    /// Id of the first or last entry.
    pub(crate) fn end_id(
        &self,
        records: &mut impl Records,
        direction: Direction,
    ) -> Result<Option<StreamId>, Failure> {
        let Some(last) = self.len().checked_sub(1) else { return Ok(None) };
        let at = if direction == Direction::Forward { 0 } else { last };
        let entry = self.entries.nth(records, &self.pages, at)?;
        StreamId::of_key(&entry.key).map(Some)
    }

    /// Returns the fields and values of an entry, which alternate.
    pub(crate) fn get(
        &self,
        records: &mut impl Records,
        id: StreamId,
    ) -> Result<Option<Vec<Bytes>>, Failure> {
        let entry = self.entries.get(records, &self.pages, At::Key(&id.key()))?;
        entry.map(|entry| self.fields(records, &entry)).transpose()
    }

    pub(crate) fn contains(&self, records: &mut impl Records, id: StreamId) -> Result<bool, Failure> {
        Ok(self.entries.get(records, &self.pages, At::Key(&id.key()))?.is_some())
    }

    fn fields(&self, records: &mut impl Records, entry: &Entry) -> Result<Vec<Bytes>, Failure> {
        let mut from = Decoder::new(self.pages.read_value(records, entry.value.clone())?);
        let mut fields = Vec::new();
        while from.remaining() > 0 {
            fields.push(from.bytes().map_err(|error| corrupt("an entry of a stream", error))?);
        }
        records.spend_on_elements(fields.len() as u64)?;
        Ok(fields)
    }

    /// Adds an entry at the end. `id` must be greater than the `last_id` of the stream's history.
    pub(crate) fn add(
        &mut self,
        records: &mut impl Records,
        id: StreamId,
        fields: &[Bytes],
    ) -> Result<(), Failure> {
        assert!(id > self.history.last_id, "ids grow along a stream");
        let value = entry_value(records, fields)?;
        self.entries.put(records, &mut self.pages, At::Key(&id.key()), &id.key(), &value)?;
        self.history.last_id = id;
        self.history.entries_added = next_count(self.history.entries_added);
        Ok(())
    }

    /// Removes an entry. Returns whether it existed.
    pub(crate) fn remove(&mut self, records: &mut impl Records, id: StreamId) -> Result<bool, Failure> {
        let existed = self.entries.remove(records, &mut self.pages, At::Key(&id.key()))?.is_some();
        if existed {
            self.history.max_deleted_id = self.history.max_deleted_id.max(id);
        }
        Ok(existed)
    }

    /// Removes the entries at these positions.
    pub(crate) fn trim(&mut self, records: &mut impl Records, positions: Range<u64>) -> Result<(), Failure> {
        self.entries.cut(records, &mut self.pages, positions)
    }

    /// Returns the ids of the entries at these positions. The range must not be empty.
    pub(crate) fn ids(
        &self,
        records: &mut impl Records,
        positions: Range<u64>,
    ) -> Result<Vec<StreamId>, Failure> {
        let mut ids = Vec::new();
        self.entries.visit(records, &self.pages, positions.start, Direction::Forward, &mut |_, entry| {
            ids.push(StreamId::of_key(&entry.key)?);
            Ok(positions.start + (ids.len() as u64) < positions.end)
        })?;
        Ok(ids)
    }

    /// Returns the sizes in bytes of the entries at these positions, without reading long ones.
    pub(crate) fn sizes(
        &self,
        records: &mut impl Records,
        positions: Range<u64>,
    ) -> Result<Vec<u64>, Failure> {
        self.entries.value_lens(records, &self.pages, positions)
    }

    /// Number of entries before an id.
    pub(crate) fn rank(&self, records: &mut impl Records, id: StreamId) -> Result<u64, Failure> {
        self.entries.rank(records, &self.pages, &id.key())
    }

    /// Visits the entries with these ids until `visit` returns false. Returns the number of entries
    /// that come before them in this direction.
    pub(crate) fn visit<R: Records>(
        &self,
        records: &mut R,
        ids: RangeInclusive<StreamId>,
        direction: Direction,
        visit: Visit<R>,
    ) -> Result<u64, Failure> {
        let visit: tree::Visit<R> = &mut |records, entry| {
            let id = StreamId::of_key(&entry.key)?;
            if !ids.contains(&id) {
                return Ok(false);
            }
            let fields = self.fields(records, entry)?;
            visit(records, id, fields)
        };
        let skip = match (direction, ids.end().next()) {
            (Direction::Forward, _) => {
                return self.entries.visit_from(records, &self.pages, &ids.start().key(), visit);
            }
            (Direction::Backward, None) => 0,
            (Direction::Backward, Some(end)) => self.len().saturating_sub(self.rank(records, end)?),
        };
        self.entries.visit(records, &self.pages, skip, direction, visit).map(|()| skip)
    }
}

/// Increases a count of entries or deliveries. It stops at the largest integer that a reply or a
/// `DUMP` can contain.
pub(crate) fn next_count(count: u64) -> u64 {
    count.saturating_add(1).min(i64::MAX as u64)
}

/// Returns the value of an entry in the tree.
fn entry_value(records: &impl Records, fields: &[Bytes]) -> Result<Vec<u8>, Failure> {
    let len: usize = fields.iter().map(|field| varint_len(field.len() as u64) + field.len()).sum();
    records.check_length(len as u64)?;
    let mut value = Vec::with_capacity(len);
    fields.iter().for_each(|field| put_bytes(&mut value, field));
    Ok(value)
}
