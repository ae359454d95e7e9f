//! The changes of a batch of log entries, and the list that undoes them.

use std::{
    cell::{Ref, RefCell},
    collections::BTreeMap,
    mem,
    ops::Range,
};

use bytes::Bytes;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use crate::{Reader, StoreError, WriteBatch, store::layout::damaged};

/// Room that a copy of a record has for growing, in bytes.
const GROWTH_BYTES: usize = 256;

/// Changed records by their store keys.
///
/// A record is either replaced as a whole, or spliced in place. The first splice copies it from
/// the store, so a page that many commands change is copied once. Each change logs its inverse.
#[derive(Default)]
pub(super) struct Batch {
    /// Keys in the order of their first change. A key keeps its slot if the change is undone.
    slots: Vec<(Bytes, Change)>,
    /// Hash of each key, and its slot.
    by_hash: HashTable<(u64, usize)>,
    /// The first slots by key. Only a scan adds the others, because most batches have no scan.
    by_key: RefCell<BTreeMap<Bytes, usize>>,
    /// Slots and the inverses of their changes, the latest last.
    undo: Vec<(usize, Inverse)>,
    /// The bytes that the splices in `undo` have removed.
    removed: Vec<u8>,
}

pub(super) enum Change {
    /// The store's record counts.
    None,
    Deleted,
    Replaced(Bytes),
    Spliced(Vec<u8>),
}

enum Inverse {
    Replace(Change),
    /// Replaces this range with the end of `Batch::removed`, from this offset on.
    Splice(Range<usize>, usize),
}

impl Batch {
    /// Number of keys that were changed, including undone changes.
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Looks up a changed record. `Some(None)`: the record was deleted.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.at(self.find(xxh3_64(key), key)?)
    }

    /// Returns the changed record in a slot, like [`Batch::get`].
    pub(super) fn at(&self, slot: usize) -> Option<Option<&[u8]>> {
        match &self.slots[slot].1 {
            Change::None => None,
            Change::Deleted => Some(None),
            Change::Replaced(record) => Some(Some(record)),
            Change::Spliced(record) => Some(Some(record)),
        }
    }

    /// Returns all keys in order, with their slots.
    pub(super) fn sorted(&self) -> Ref<'_, BTreeMap<Bytes, usize>> {
        let known = self.by_key.borrow().len();
        for (slot, (key, _)) in (known..).zip(&self.slots[known..]) {
            self.by_key.borrow_mut().insert(key.clone(), slot);
        }
        self.by_key.borrow()
    }

    pub(super) fn put(&mut self, key: Bytes, change: Change) {
        let hash = xxh3_64(&key);
        let slot = self.find(hash, &key).unwrap_or_else(|| self.add(hash, key));
        self.replace(slot, change);
    }

    /// Replaces a part of a record, and returns the record's new length.
    pub(super) fn splice(
        &mut self,
        store: &dyn Reader,
        key: &[u8],
        range: Range<usize>,
        bytes: &[u8],
    ) -> Result<usize, StoreError> {
        let hash = xxh3_64(key);
        let slot = self.find(hash, key).unwrap_or_else(|| self.add(hash, Bytes::copy_from_slice(key)));
        let original = match &self.slots[slot].1 {
            Change::None => store.get(key)?,
            Change::Replaced(record) => Some(record.clone()),
            Change::Deleted | Change::Spliced(_) => None,
        };
        if let Some(original) = original {
            let mut copy = Vec::with_capacity(original.len() + GROWTH_BYTES);
            copy.extend_from_slice(&original);
            self.replace(slot, Change::Spliced(copy));
        }
        match &mut self.slots[slot].1 {
            Change::Spliced(record) if range.end <= record.len() => {
                let inverse = Inverse::Splice(range.start..range.start + bytes.len(), self.removed.len());
                self.undo.push((slot, inverse));
                self.removed.extend_from_slice(&record[range.clone()]);
                splice(record, range, bytes);
                Ok(record.len())
            }
            _ => Err(damaged("a collection", "a page is used twice")),
        }
    }

    /// Returns a mark for [`Batch::undo`].
    pub(super) fn mark(&self) -> usize {
        self.undo.len()
    }

    /// Undoes all changes since a mark.
    pub(super) fn undo(&mut self, mark: usize) {
        for (slot, inverse) in self.undo.drain(mark..).rev() {
            match (inverse, &mut self.slots[slot].1) {
                (Inverse::Replace(before), change) => *change = before,
                (Inverse::Splice(range, offset), Change::Spliced(record)) => {
                    splice(record, range, &self.removed[offset..]);
                    self.removed.truncate(offset);
                }
                (Inverse::Splice(..), _) => unreachable!("later changes were undone first"),
            }
        }
    }

    /// Makes all changes so far final. Earlier marks become invalid.
    pub(super) fn keep(&mut self) {
        self.undo.clear();
        self.removed.clear();
    }

    pub(super) fn finish(self) -> WriteBatch {
        let changes = self.slots.into_iter().filter_map(|(key, change)| match change {
            Change::None => None,
            Change::Deleted => Some((key, None)),
            Change::Replaced(record) => Some((key, Some(record))),
            Change::Spliced(record) => Some((key, Some(record.into()))),
        });
        changes.collect()
    }

    fn find(&self, hash: u64, key: &[u8]) -> Option<usize> {
        let found = self.by_hash.find(hash, |&(other, slot)| other == hash && self.slots[slot].0 == key);
        found.map(|(_, slot)| *slot)
    }

    fn add(&mut self, hash: u64, key: Bytes) -> usize {
        self.by_hash.insert_unique(hash, (hash, self.slots.len()), |(hash, _)| *hash);
        self.slots.push((key, Change::None));
        self.slots.len() - 1
    }

    fn replace(&mut self, slot: usize, change: Change) {
        let before = mem::replace(&mut self.slots[slot].1, change);
        self.undo.push((slot, Inverse::Replace(before)));
    }
}

/// Works like `Vec::splice`, which moves the bytes one by one.
fn splice(record: &mut Vec<u8>, range: Range<usize>, bytes: &[u8]) {
    let (old_len, end) = (record.len(), range.start + bytes.len());
    if end != range.end {
        let new_len = old_len - range.end + end;
        record.resize(old_len.max(new_len), 0);
        record.copy_within(range.end..old_len, end);
        record.truncate(new_len);
    }
    record[range.start..end].copy_from_slice(bytes);
}
