//! The shared representation of sets and hashes: entries ordered by the hash of their member.
//!
//! In this module, *member* also covers hash fields.

use bytes::Bytes;

use super::{
    Collection, Kind, Records,
    member::{Key, hashed_key, is_whole, member_of, member_value, tail_end},
    page::{At, Entry},
    pages::Pages,
    tree::{Cursor, Direction, Sorter, Tree, Visit, without_hash},
};
use crate::{ClusterTime, Failure, StoreError, store::layout::corrupt};

/// A single `HSCAN` or `SSCAN` returns all entries of a hash or set that has up to this many
/// entries, all of them compact. Redis does the same, and some applications rely on it.
const SCANNED_AT_ONCE: u64 = 512;

/// Members with their values. In a set, the values are empty. A table ignores expiries, so
/// commands use a [`Hash`](super::Hash) for a hash.
#[derive(Debug)]
pub(crate) struct Table {
    kind: Kind,
    pub(super) pages: Pages,
    pub(super) tree: Tree,
}

/// Creates a table from its members, and writes each page only once.
#[derive(Debug, Default)]
pub(crate) struct TableBuilder {
    pub(super) pages: Pages,
    entries: Sorter,
}

impl Table {
    pub(crate) fn open(collection: &Collection) -> Result<Table, Failure> {
        let Collection { kind, pages, ref root, .. } = *collection;
        Ok(Table { kind, pages, tree: Tree::open(root, false)? })
    }

    pub(crate) fn new(kind: Kind) -> Table {
        Table { kind, pages: Pages::default(), tree: Tree::empty(false) }
    }

    pub(crate) fn close(self) -> Collection {
        Collection { kind: self.kind, pages: self.pages, root: self.tree.close(), rest: Bytes::new() }
    }

    pub(crate) fn len(&self) -> u64 {
        self.tree.len()
    }

    /// Approximate memory of the open table, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.tree.memory_bytes()
    }

    pub(crate) fn find(&self, records: &mut impl Records, member: &[u8]) -> Result<Option<Entry>, Failure> {
        let key = hashed_key(records, member)?;
        self.tree.get(records, &self.pages, At::Key(&key))
    }

    /// Whether the entries are in the order of their hashes, rather than that of their insertion.
    pub(crate) fn is_sorted(&self) -> bool {
        !self.tree.is_single()
    }

    /// Whether this table has the member of another table's entry. Both tables must be sorted, and
    /// a cursor must get the entries in order.
    pub(crate) fn has_next(
        &self,
        records: &mut impl Records,
        cursor: &mut Cursor,
        entry: &Entry,
    ) -> Result<bool, Failure> {
        let (_, item) = self.tree.seek(records, &self.pages, cursor, &entry.key)?;
        Ok(item.is_some_and(|item| entry.key == item.key))
    }

    /// Returns the entry at this position, which must be below the length.
    pub(crate) fn nth(&self, records: &mut impl Records, number: u64) -> Result<Entry, Failure> {
        self.tree.nth(records, &self.pages, number)
    }

    /// Returns the member of an entry, without reading the pages that only its value has.
    pub(crate) fn member(&self, records: &mut impl Records, entry: &Entry) -> Result<Bytes, Failure> {
        let key = without_hash(&entry.key)?;
        if is_whole(&key) {
            return Ok(key);
        }
        let has_tail = |start: &[u8]| tail_end(start).is_some_and(|end| end <= start.len());
        let start = self.pages.read_start(records, &entry.value, has_tail)?;
        Ok(member_of(key, start).ok_or_else(missing_tail)?.0)
    }

    pub(crate) fn pair(&self, records: &mut impl Records, entry: &Entry) -> Result<(Bytes, Bytes), Failure> {
        let value = self.pages.read_value(records, entry.value.clone())?;
        Ok(member_of(without_hash(&entry.key)?, value).ok_or_else(missing_tail)?)
    }

    /// Length of an entry's value in bytes. Reads at most one page.
    pub(super) fn value_len(&self, records: &mut impl Records, entry: &Entry) -> Result<usize, Failure> {
        if is_whole(&without_hash(&entry.key)?) {
            return Ok(entry.value.len());
        }
        let start = self.pages.read_start(records, &entry.value, |start| !start.is_empty())?;
        Ok(tail_end(&start).and_then(|end| entry.value.len().checked_sub(end)).ok_or_else(missing_tail)?)
    }

    /// Adds a member to a set. Returns whether the member is new.
    pub(crate) fn add(&mut self, records: &mut impl Records, member: &[u8]) -> Result<bool, Failure> {
        records.check_length(member.len() as u64)?;
        self.put(records, member, &Bytes::new())
    }

    /// Sets the value of a member, whatever the limit on values is. Returns whether it's new.
    pub(crate) fn put(
        &mut self,
        records: &mut impl Records,
        member: &[u8],
        value: &Bytes,
    ) -> Result<bool, Failure> {
        let key = hashed_key(records, member)?;
        let value = member_value(member, value);
        Ok(!self.tree.put(records, &mut self.pages, At::Key(&key), &key, &value)?)
    }

    /// Removes a member. Returns whether it existed.
    pub(crate) fn remove(&mut self, records: &mut impl Records, member: &[u8]) -> Result<bool, Failure> {
        let key = hashed_key(records, member)?;
        Ok(self.tree.remove(records, &mut self.pages, At::Key(&key))?.is_some())
    }

    pub(crate) fn visit<R: Records>(&self, records: &mut R, visit: Visit<R>) -> Result<(), Failure> {
        self.tree.visit(records, &self.pages, 0, Direction::Forward, visit)
    }

    /// Visits about `count` entries from a cursor on. Returns the next cursor, or 0 at the end.
    pub(crate) fn scan<R: Records>(
        &self,
        records: &mut R,
        cursor: u64,
        count: u64,
        visit: Visit<R>,
    ) -> Result<u64, Failure> {
        if self.tree.is_single() || cursor == 0 && self.is_scanned_at_once(records)? {
            self.visit(records, visit)?;
            return Ok(0);
        }
        self.tree.scan(records, &self.pages, cursor, count, visit)
    }

    fn is_scanned_at_once(&self, records: &mut impl Records) -> Result<bool, Failure> {
        let mut is_small = self.len() <= SCANNED_AT_ONCE;
        if is_small {
            self.visit(records, &mut |_, entry| {
                is_small = entry.is_compact();
                Ok(is_small)
            })?;
        }
        Ok(is_small)
    }
}

impl TableBuilder {
    /// Adds a member, and returns its key in the tree.
    pub(crate) fn push(
        &mut self,
        records: &mut impl Records,
        member: &[u8],
        value: &Bytes,
        expiry: Option<ClusterTime>,
    ) -> Result<Key, Failure> {
        records.check_length(member.len().max(value.len()) as u64)?;
        let key = hashed_key(records, member)?;
        self.entries.push(records, &mut self.pages, &key, &member_value(member, value), expiry)?;
        Ok(key)
    }

    /// Returns `None` if a member occurs twice.
    pub(crate) fn finish(mut self, records: &mut impl Records, kind: Kind) -> Result<Option<Table>, Failure> {
        let tree = self.entries.finish(records, &mut self.pages, false)?;
        Ok(tree.map(|tree| Table { kind, pages: self.pages, tree }))
    }
}

fn missing_tail() -> StoreError {
    corrupt("a member", "its end is missing")
}
