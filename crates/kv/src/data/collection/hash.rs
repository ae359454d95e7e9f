//! Hashes: a [`Table`] of fields with optional expiry times.
//!
//! A field's entry stores its expiry time, and a second tree indexes expiring fields by that time.
//! The index's counts give the number of expired fields without visiting them.
//!
//! An expired field is immediately invisible to all methods, but its entries remain until the
//! reaper removes them or the field is set again.

use std::{collections::BTreeMap, mem};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Collection, Kind, Records, Table, TableBuilder,
    check::{Check, Order},
    member::{hashed_key, is_whole, member_value},
    page::{self, At, Contents, EXPIRY_BYTES, Entry},
    tree::{Direction, Sorter, Tree, Visit},
};
use crate::{
    ClusterTime, Failure, StoreError,
    data::read_ahead::{Probe, Upcoming},
    store::layout::corrupt,
};

/// Number of expired fields that [`Hash::reap`] finds with one search.
const REAPED_AT_ONCE: usize = 32;

/// The summary of field expiry times that is stored in a hash's head record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FieldExpiries {
    pub(crate) first: ClusterTime,
    /// The last expiry, if all fields have one. The key is gone at this time.
    pub(crate) end: Option<ClusterTime>,
}

impl FieldExpiries {
    /// Splits the end of a hash's head record into the expiries and the root of the second tree.
    pub(super) fn read(rest: &[u8]) -> Option<(FieldExpiries, &[u8])> {
        let (first, rest) = rest.split_first_chunk()?;
        let (end, root) = rest.split_first_chunk()?;
        let [first, end] = [first, end].map(|time| ClusterTime(u64::from_le_bytes(*time)));
        Some((FieldExpiries { first, end: (end.0 < u64::MAX).then_some(end) }, root))
    }

    fn write(self, root: &[u8]) -> Bytes {
        let [first, end] = [self.first.0, self.end.map_or(u64::MAX, |end| end.0)].map(u64::to_le_bytes);
        [&first[..], &end, root].concat().into()
    }
}

#[derive(Debug)]
pub(crate) struct Hash {
    fields: Table,
    by_expiry: Tree,
    /// The first expiry when the hash was opened.
    first: Option<ClusterTime>,
    /// Whether a new value has replaced an expired field, which the reaper now can't report.
    pub(crate) has_replaced_expired: bool,
}

/// Creates a hash from its fields, and writes each page only once.
#[derive(Debug, Default)]
pub(crate) struct HashBuilder {
    fields: TableBuilder,
    by_expiry: Sorter,
}

impl HashBuilder {
    /// Adds a field, unless its expiry has passed.
    pub(crate) fn push(
        &mut self,
        records: &mut impl Records,
        field: &[u8],
        value: &Bytes,
        expiry: Option<ClusterTime>,
    ) -> Result<(), Failure> {
        if expiry.is_some_and(|expiry| expiry <= records.expired_until()) {
            return Ok(());
        }
        let key = self.fields.push(records, field, value, expiry)?;
        let Some(expiry) = expiry else { return Ok(()) };
        records.count_expiry();
        self.by_expiry.push(records, &mut self.fields.pages, &index_key(expiry, &key), &[], None)
    }

    /// Returns `None` if a field occurs twice.
    pub(crate) fn finish(self, records: &mut impl Records) -> Result<Option<Hash>, Failure> {
        let Some(mut fields) = self.fields.finish(records, Kind::Hash)? else { return Ok(None) };
        let by_expiry = self.by_expiry.finish(records, &mut fields.pages, true)?;
        Ok(by_expiry.map(|by_expiry| Hash { fields, by_expiry, first: None, has_replaced_expired: false }))
    }
}

impl Hash {
    pub(crate) fn open(collection: &Collection) -> Result<Hash, Failure> {
        let (first, by_expiry) = match FieldExpiries::read(&collection.rest) {
            None => (None, Tree::empty(true)),
            Some((expiries, root)) => {
                (Some(expiries.first), Tree::open(&collection.rest.slice_ref(root), true)?)
            }
        };
        Ok(Hash { fields: Table::open(collection)?, by_expiry, first, has_replaced_expired: false })
    }

    pub(crate) fn close(self, records: &mut impl Records) -> Result<Collection, Failure> {
        let Some(last) = self.by_expiry.len().checked_sub(1) else { return Ok(self.fields.close()) };
        let first = self.nth_expiry(records, 0)?;
        let all_expire = self.by_expiry.len() == self.fields.len();
        let end = all_expire.then(|| self.nth_expiry(records, last)).transpose()?;
        let rest = FieldExpiries { first, end }.write(&self.by_expiry.close());
        Ok(Collection { rest, ..self.fields.close() })
    }

    /// Number of fields that haven't expired.
    pub(crate) fn len(&self, records: &mut impl Records) -> Result<u64, Failure> {
        let now = records.expired_until();
        if self.first.is_none_or(|first| first > now) {
            return Ok(self.fields.len());
        }
        let expired = self.by_expiry.rank(records, &self.fields.pages, &(now.0 + 1).to_be_bytes())?;
        if let Some(last) = expired.checked_sub(1) {
            // If this expiry is decided, all earlier ones are.
            let expiry = self.nth_expiry(records, last)?;
            records.has_passed(expiry)?;
        }
        Ok(self.fields.len().checked_sub(expired).ok_or_else(disagreement)?)
    }

    pub(crate) fn find(&self, records: &mut impl Records, field: &[u8]) -> Result<Option<Entry>, Failure> {
        match self.fields.find(records, field)? {
            Some(entry) if !has_expired(records, entry.expiry)? => Ok(Some(entry)),
            _ => Ok(None),
        }
    }

    /// Reads the pages that a change to a field's expiry needs, and returns the field's entry.
    pub(crate) fn probe_expiry(&self, probe: &mut Probe, field: &[u8]) -> Result<Option<Entry>, Failure> {
        let entry = self.find(probe, field)?;
        if let Some(Entry { key, expiry: Some(expiry), .. }) = &entry {
            _ = self.by_expiry.position(probe, &self.fields.pages, At::Key(&index_key(*expiry, key)));
        }
        Ok(entry)
    }

    /// Reads the pages that replacing or removing a field needs.
    pub(crate) fn probe_change(&self, probe: &mut Probe, field: &[u8]) -> Result<Option<Bytes>, Failure> {
        self.probe_expiry(probe, field)?.map(|entry| self.value(probe, &entry)).transpose()
    }

    pub(crate) fn get(&self, records: &mut impl Records, field: &[u8]) -> Result<Option<Bytes>, Failure> {
        if !is_whole(field) {
            let entry = self.find(records, field)?;
            return entry.map(|entry| self.value(records, &entry)).transpose();
        }
        let Table { pages, tree, .. } = &self.fields;
        let key = hashed_key(records, field)?;
        match tree.contents(records, pages, At::Key(&key))? {
            Some(found) if !has_expired(records, found.expiry)? => {
                pages.read_value(records, found.value).map(Some)
            }
            _ => Ok(None),
        }
    }

    pub(crate) fn field(&self, records: &mut impl Records, entry: &Entry) -> Result<Bytes, Failure> {
        self.fields.member(records, entry)
    }

    pub(crate) fn value(&self, records: &mut impl Records, entry: &Entry) -> Result<Bytes, Failure> {
        self.pair(records, entry).map(|(_, value)| value)
    }

    /// Length of a field's value in bytes.
    pub(crate) fn value_len(&self, records: &mut impl Records, entry: &Entry) -> Result<usize, Failure> {
        self.fields.value_len(records, entry)
    }

    pub(crate) fn pair(&self, records: &mut impl Records, entry: &Entry) -> Result<(Bytes, Bytes), Failure> {
        self.fields.pair(records, entry)
    }

    /// Visits the fields at these positions, which must be below [`Hash::len`]. Expired fields have
    /// no positions, so while there are any, this takes a walk over the whole hash.
    pub(crate) fn select<R: Records>(
        &self,
        records: &mut R,
        positions: &[u64],
        visit: &mut dyn FnMut(&mut R, &Entry) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if self.len(records)? == self.fields.len() {
            let mut positions = Upcoming::new(records, positions);
            while let Some(position) = positions.next(records, |probe, at| self.fields.nth(probe, *at)) {
                let entry = self.fields.nth(records, *position)?;
                visit(records, &entry)?;
            }
            return Ok(());
        }
        let mut found: BTreeMap<u64, Option<Entry>> = positions.iter().map(|at| (*at, None)).collect();
        let mut next = 0;
        let mut missing = found.len();
        self.visit(records, &mut |_, entry| {
            if let Some(place) = found.get_mut(&next) {
                *place = Some(entry.clone());
                missing -= 1;
            }
            next += 1;
            Ok(missing > 0)
        })?;
        positions.iter().try_for_each(|at| visit(records, found[at].as_ref().ok_or_else(disagreement)?))
    }

    pub(crate) fn visit<R: Records>(&self, records: &mut R, visit: Visit<R>) -> Result<(), Failure> {
        self.fields.visit(records, &mut |records, entry| {
            Ok(has_expired(records, entry.expiry)? || visit(records, entry)?)
        })
    }

    /// Visits about `count` entries from a cursor on. Returns the next cursor, or 0 at the end.
    pub(crate) fn scan<R: Records>(
        &self,
        records: &mut R,
        cursor: u64,
        count: u64,
        visit: Visit<R>,
    ) -> Result<u64, Failure> {
        self.fields.scan(records, cursor, count, &mut |records, entry| {
            Ok(has_expired(records, entry.expiry)? || visit(records, entry)?)
        })
    }

    /// Sets the value and the expiry of a field. The expiry must not have passed. Returns
    /// whether the field is new.
    pub(crate) fn put(
        &mut self,
        records: &mut impl Records,
        field: &[u8],
        value: &Bytes,
        expiry: Option<ClusterTime>,
    ) -> Result<bool, Failure> {
        records.check_length(field.len().max(value.len()) as u64)?;
        let key = hashed_key(records, field)?;
        let value = member_value(field, value);
        let mut item = page::item_buffer(&key, value.len());
        self.fields.pages.put_expiring(records, &mut item, &key, &value, expiry)?;
        let Some(old) = self.swap(records, &key, &item, expiry)? else { return Ok(true) };
        let was_expired = has_expired(records, old.expiry)?;
        self.has_replaced_expired |= was_expired;
        self.fields.pages.take_value(records, old.value)?;
        Ok(was_expired)
    }

    /// Changes the expiry of a field that [`Hash::find`] has just returned. The new expiry must
    /// not have passed. A long value isn't written again.
    pub(crate) fn set_expiry(
        &mut self,
        records: &mut impl Records,
        entry: Entry,
        expiry: Option<ClusterTime>,
    ) -> Result<(), Failure> {
        let Entry { key, value, .. } = entry;
        let mut item = page::item_buffer(&key, value.len());
        page::put_stored(&mut item, &key, &value, expiry);
        self.swap(records, &key, &item, expiry).map(drop)
    }

    /// Removes a field. Returns whether it existed. If not, nothing has changed.
    pub(crate) fn remove(&mut self, records: &mut impl Records, field: &[u8]) -> Result<bool, Failure> {
        if self.first.is_some_and(|first| first <= records.expired_until())
            && self.find(records, field)?.is_none()
        {
            return Ok(false);
        }
        let key = hashed_key(records, field)?;
        let Some(old) = self.take(records, &key)? else { return Ok(false) };
        self.move_in_index(records, &key, old, None)?;
        Ok(true)
    }

    /// Removes the entries of expired fields: the first one, and more while `goes_on` is true.
    pub(crate) fn reap<R: Records>(
        &mut self,
        records: &mut R,
        goes_on: impl Fn(&R) -> bool,
    ) -> Result<(), Failure> {
        loop {
            let mut due = Vec::new();
            self.by_expiry.visit(
                records,
                &self.fields.pages,
                0,
                Direction::Forward,
                &mut |records, entry| {
                    let expiry = expiry_of(&entry.key)?;
                    let has_passed = records.has_passed(expiry)?;
                    due.extend(has_passed.then(|| (expiry, entry.key.slice(EXPIRY_BYTES..))));
                    Ok(has_passed && due.len() < REAPED_AT_ONCE)
                },
            )?;
            let mut removed = 0;
            let mut upcoming = Upcoming::new(records, &due);
            while let Some((expiry, key)) = upcoming.next(records, |probe, (_, key)| {
                self.fields.tree.value(probe, &self.fields.pages, At::Key(key))
            }) {
                if self.take(records, key)? != Some(Some(*expiry)) {
                    return Err(disagreement().into());
                }
                removed += 1;
                if !goes_on(records) {
                    break;
                }
            }
            self.by_expiry.cut(records, &mut self.fields.pages, 0..removed)?;
            if due.len() < REAPED_AT_ONCE || !goes_on(records) {
                return Ok(());
            }
        }
    }

    /// Puts an item, which has this key and expiry, into both trees. Returns the old entry, whose
    /// value keeps its pages.
    fn swap(
        &mut self,
        records: &mut impl Records,
        key: &[u8],
        item: &[u8],
        expiry: Option<ClusterTime>,
    ) -> Result<Option<Contents>, Failure> {
        let old = self.fields.tree.swap(records, &mut self.fields.pages, At::Key(key), item)?;
        self.move_in_index(records, key, old.as_ref().and_then(|old| old.expiry), expiry)?;
        Ok(old)
    }

    /// Removes an entry from the first tree. Returns its expiry, or `None` if it was missing.
    fn take(
        &mut self,
        records: &mut impl Records,
        key: &[u8],
    ) -> Result<Option<Option<ClusterTime>>, Failure> {
        let Table { pages, tree, .. } = &mut self.fields;
        let Some(old) = tree.swap(records, pages, At::Key(key), &[])? else { return Ok(None) };
        pages.take_value(records, old.value)?;
        Ok(Some(old.expiry))
    }

    fn move_in_index(
        &mut self,
        records: &mut impl Records,
        key: &[u8],
        old: Option<ClusterTime>,
        new: Option<ClusterTime>,
    ) -> Result<(), Failure> {
        if old == new {
            return Ok(());
        }
        let pages = &mut self.fields.pages;
        if let Some(key) = old.map(|old| index_key(old, key)) {
            self.by_expiry.remove(records, pages, At::Key(&key))?.ok_or_else(disagreement)?;
        }
        if let Some(key) = new.map(|new| index_key(new, key)) {
            self.by_expiry.put(records, pages, At::Key(&key), &key, &[])?;
            records.count_expiry();
        }
        Ok(())
    }

    fn nth_expiry(&self, records: &mut impl Records, number: u64) -> Result<ClusterTime, Failure> {
        Ok(expiry_of(&self.by_expiry.nth(records, &self.fields.pages, number)?.key)?)
    }
}

/// Checks the second tree of a hash with `len` entries, after the first one was checked.
pub(super) fn verify(check: &mut Check, rest: &Bytes, len: u64) -> Result<(), StoreError> {
    let Some((expiries, root)) = FieldExpiries::read(rest) else { return Ok(()) };
    let mut unmatched = mem::take(&mut check.expiries);
    let mut first = None;
    let mut last = None;
    let count = check.tree(&rest.slice_ref(root), Order::Keys, &mut |key| {
        unmatched ^= xxh3_64(key);
        last = expiry_of(key).ok();
        first = first.or(last);
    })?;
    let found = first.map(|first| FieldExpiries { first, end: last.filter(|_| count == len) });
    if unmatched == 0 && found == Some(expiries) { Ok(()) } else { Err(disagreement()) }
}

/// Key in the second tree. Fields with one expiry are in the order of the first tree, so the
/// reaper changes few pages for them.
pub(super) fn index_key(expiry: ClusterTime, key: &[u8]) -> Vec<u8> {
    [&expiry.0.to_be_bytes(), key].concat()
}

fn expiry_of(index_key: &[u8]) -> Result<ClusterTime, StoreError> {
    Ok(ClusterTime(u64::from_be_bytes(*index_key.first_chunk().ok_or_else(disagreement)?)))
}

fn has_expired(records: &impl Records, expiry: Option<ClusterTime>) -> Result<bool, Failure> {
    expiry.map_or(Ok(false), |expiry| records.has_passed(expiry))
}

fn disagreement() -> StoreError {
    corrupt("a hash", "its trees have different expiry times")
}
