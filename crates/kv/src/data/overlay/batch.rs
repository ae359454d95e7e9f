//! The changes of a batch of log entries, and the list that undoes them.

use std::{
    cell::{Ref, RefCell},
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::Range,
};

use bytes::Bytes;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    Reader, StoreError, WriteBatch,
    data::{
        collection::{GROWTH_BYTES, Record, copy_to_splice, fetch_page, splice},
        usage::Usage,
    },
    store::{arena::Arena, layout::corrupt},
};

/// Maximum memory of the pages that a batch keeps after it has read them. No write pays for that.
const READ_BYTES_MAX: usize = 4 << 20;
/// Approximate memory of a slot, its key and its place in the tables.
const SLOT_BYTES: usize = 256;

/// Changed records by their store keys, and pages that were read.
///
/// A record is either replaced as a whole, or spliced in place. The first splice copies it from
/// the store, so a page that many commands change is copied once. Each change logs its inverse.
#[derive(Default)]
pub(super) struct Batch {
    /// Keys in the order of their first use. A key keeps its slot if the change is undone.
    slots: Vec<Slot>,
    /// Hash of each key, and its slot.
    by_hash: HashTable<(u64, usize)>,
    /// The first slots by key. Only a scan adds the others, because most batches have no scan.
    by_key: RefCell<BTreeMap<Bytes, usize>>,
    /// Slots and the inverses of their changes, the latest last.
    undo: Vec<(usize, Inverse)>,
    /// The bytes that the splices in `undo` have removed.
    removed: Vec<u8>,
    /// Memory of the pages that were kept as [`Change::Read`].
    read_bytes: usize,
    /// Number of the running request within the batch.
    request: u32,
}

struct Slot {
    key: Bytes,
    change: Change,
    /// The last request that has changed the record, and how. Prices can't go by `change`, which
    /// also reflects earlier requests, because each replica forms its own batches.
    owner: Option<(u32, Edit)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Edit {
    Put,
    Splice,
    /// The positions in `Batch::undo` of the last [rewrite](Batch::rewrite), and of the one before.
    Rewrite {
        last: u32,
        previous: Option<u32>,
    },
}

pub(super) enum Change {
    /// The store's record counts.
    None,
    /// The store's record counts, and this is it.
    Read(Bytes),
    Deleted,
    Replaced(Bytes),
    Spliced(Vec<u8>),
}

enum Inverse {
    Replace(Change),
    /// Replaces this range with the end of `Batch::removed`, from this offset on.
    Splice(Range<usize>, usize),
}

impl Change {
    /// The changed record. `None`: the store's record counts. `Some(None)`: it was deleted.
    pub(super) fn record(&self) -> Option<Option<&[u8]>> {
        match self {
            Change::None | Change::Read(_) => None,
            Change::Deleted => Some(None),
            Change::Replaced(record) => Some(Some(record)),
            Change::Spliced(record) => Some(Some(record)),
        }
    }
}

impl Batch {
    pub(super) fn begin_request(&mut self) {
        self.request += 1;
    }

    /// Prepares for this many more keys.
    pub(super) fn reserve(&mut self, keys: usize) {
        self.slots.reserve(keys);
        self.by_hash.reserve(keys, |(hash, _)| *hash);
    }

    /// Number of keys, including those of undone changes and of pages that were only read.
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn get(&self, key: &[u8]) -> &Change {
        self.find(xxh3_64(key), key).map_or(&Change::None, |slot| &self.slots[slot].change)
    }

    /// Like [`Batch::get`]. Also returns whether the running request has made the change.
    pub(super) fn get_own(&self, key: &[u8]) -> (&Change, bool) {
        let slot = self.find(xxh3_64(key), key);
        slot.map_or((&Change::None, false), |slot| (&self.slots[slot].change, self.edit(slot).is_some()))
    }

    pub(super) fn at(&self, slot: usize) -> &Change {
        &self.slots[slot].change
    }

    /// Looks up a page, and keeps it. So the store is asked only once for a page that many
    /// commands read, or that a command reads and then splices.
    pub(super) fn page(
        &mut self,
        store: &dyn Reader,
        arena: &mut Arena,
        usage: &mut Usage,
        key: &[u8],
    ) -> Result<Option<Record<'_>>, StoreError> {
        let hash = xxh3_64(key);
        let slot = self.find(hash, key);
        usage.add_page_read(slot.is_some_and(|slot| self.edit(slot).is_some()));
        let slot = match slot {
            Some(slot) if !matches!(self.slots[slot].change, Change::None) => slot,
            slot => {
                let Some(page) = fetch_page(store, key)? else { return Ok(None) };
                if self.read_bytes >= READ_BYTES_MAX {
                    return Ok(Some(Record::Shared(page)));
                }
                self.read_bytes += SLOT_BYTES + page.len();
                let slot = slot.unwrap_or_else(|| self.add(hash, arena.copy(key)));
                self.slots[slot].change = Change::Read(page);
                slot
            }
        };
        Ok(match &self.slots[slot].change {
            Change::Read(page) => Some(Record::Borrowed(page)),
            change => change.record().flatten().map(Record::Borrowed),
        })
    }

    /// Returns all keys in order, with their slots.
    pub(super) fn sorted(&self) -> Ref<'_, BTreeMap<Bytes, usize>> {
        let known = self.by_key.borrow().len();
        for (slot, Slot { key, .. }) in (known..).zip(&self.slots[known..]) {
            self.by_key.borrow_mut().insert(key.clone(), slot);
        }
        self.by_key.borrow()
    }

    /// Replaces a record. Returns whether the running request had already changed it.
    pub(super) fn put(&mut self, key: Bytes, change: Change) -> bool {
        let hash = xxh3_64(&key);
        let slot = self.find(hash, &key).unwrap_or_else(|| self.add(hash, key));
        let is_own = self.edit(slot).is_some();
        self.slots[slot].owner = Some((self.request, Edit::Put));
        self.replace(slot, change);
        is_own
    }

    /// Replaces a record that the running request has already changed, and frees an earlier version
    /// if no undo to one of the open `marks` would restore it. Returns the freed bytes.
    pub(super) fn rewrite(&mut self, key: &[u8], record: Bytes, marks: &[usize]) -> usize {
        let slot = self.find(xxh3_64(key), key).expect("the request has changed the record");
        let mut freed_bytes = 0;
        let mut previous = None;
        if let Some(Edit::Rewrite { last, previous: before }) = self.edit(slot) {
            previous = Some(last);
            // An undo that passes `last` then goes on to `before`, which restores an older version.
            if let Some(before) = before
                && !marks.iter().any(|mark| (before + 1..=last).contains(&(*mark as u32)))
                && let Inverse::Replace(Change::Replaced(version)) = &mut self.undo[last as usize].1
            {
                freed_bytes = mem::take(version).len();
            }
        }
        self.slots[slot].owner =
            Some((self.request, Edit::Rewrite { last: self.undo.len() as u32, previous }));
        self.replace(slot, Change::Replaced(record));
        freed_bytes
    }

    /// Replaces a part of a record, and returns the record's new length.
    pub(super) fn splice(
        &mut self,
        store: &dyn Reader,
        usage: &mut Usage,
        key: &[u8],
        range: Range<usize>,
        bytes: &[u8],
    ) -> Result<usize, StoreError> {
        let hash = xxh3_64(key);
        let slot = self.find(hash, key).unwrap_or_else(|| self.add(hash, Bytes::copy_from_slice(key)));
        let copy = match &self.slots[slot].change {
            Change::None => store.get(key)?.as_deref().map(copy_to_splice),
            Change::Read(record) | Change::Replaced(record) => Some(copy_to_splice(record)),
            Change::Deleted | Change::Spliced(_) => None,
        };
        if let Some(copy) = copy {
            self.replace(slot, Change::Spliced(copy));
        }
        let Slot { change, owner, .. } = &mut self.slots[slot];
        match change {
            Change::Spliced(record) if range.end <= record.len() => {
                if owner.replace((self.request, Edit::Splice)) != Some((self.request, Edit::Splice)) {
                    usage.add_record(record.len() + GROWTH_BYTES, false);
                }
                usage.add_splice(range.len() + bytes.len());
                let inverse = Inverse::Splice(range.start..range.start + bytes.len(), self.removed.len());
                self.undo.push((slot, inverse));
                self.removed.extend_from_slice(&record[range.clone()]);
                splice(record, range, bytes);
                Ok(record.len())
            }
            _ => Err(corrupt("a collection", "a page is used twice")),
        }
    }

    /// Returns a mark for [`Batch::undo`].
    pub(super) fn mark(&self) -> usize {
        self.undo.len()
    }

    /// Undoes all changes since a mark.
    pub(super) fn undo(&mut self, mark: usize) {
        for (slot, inverse) in self.undo.drain(mark..).rev() {
            self.slots[slot].owner = None;
            match (inverse, &mut self.slots[slot].change) {
                (Inverse::Replace(before), change) => *change = before,
                (Inverse::Splice(range, offset), Change::Spliced(record)) => {
                    splice(record, range, &self.removed[offset..]);
                    self.removed.truncate(offset);
                }
                (Inverse::Splice(..), _) => unreachable!("later changes were undone first"),
            }
        }
    }

    /// Appends the records that have changed since the last [`Batch::keep`].
    #[cold]
    pub(super) fn copy_changes(&self, records: &mut WriteBatch) {
        for slot in BTreeSet::from_iter(self.undo.iter().map(|(slot, _)| *slot)) {
            let Slot { key, change, .. } = &self.slots[slot];
            if let Some(record) = change.record() {
                records.push((Bytes::copy_from_slice(key), record.map(Bytes::copy_from_slice)));
            }
        }
    }

    /// Makes all changes so far final. Earlier marks become invalid, and the request ends.
    pub(super) fn keep(&mut self) {
        self.undo.clear();
        self.removed.clear();
        self.begin_request();
    }

    pub(super) fn finish(self) -> WriteBatch {
        let changes = self.slots.into_iter().filter_map(|Slot { key, change, .. }| match change {
            Change::None | Change::Read(_) => None,
            Change::Deleted => Some((key, None)),
            Change::Replaced(record) => Some((key, Some(record))),
            Change::Spliced(record) => Some((key, Some(record.into()))),
        });
        changes.collect()
    }

    /// The running request's last edit of a slot.
    fn edit(&self, slot: usize) -> Option<Edit> {
        self.slots[slot].owner.and_then(|(request, edit)| (request == self.request).then_some(edit))
    }

    fn find(&self, hash: u64, key: &[u8]) -> Option<usize> {
        let found = self.by_hash.find(hash, |&(other, slot)| other == hash && self.slots[slot].key == key);
        found.map(|(_, slot)| *slot)
    }

    fn add(&mut self, hash: u64, key: Bytes) -> usize {
        self.by_hash.insert_unique(hash, (hash, self.slots.len()), |(hash, _)| *hash);
        self.slots.push(Slot { key, change: Change::None, owner: None });
        self.slots.len() - 1
    }

    fn replace(&mut self, slot: usize, change: Change) {
        let before = mem::replace(&mut self.slots[slot].change, change);
        self.undo.push((slot, Inverse::Replace(before)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemStore;

    #[test]
    fn a_batch_keeps_a_bounded_number_of_read_pages() {
        const PAGE_BYTES: usize = 1024;
        let keys = (0..2 * READ_BYTES_MAX / PAGE_BYTES).map(|number| Bytes::from(format!("page {number}")));
        let page = Bytes::from(vec![7; PAGE_BYTES]);
        let store = MemStore::from_pairs(keys.clone().map(|key| (key, page.clone()))).unwrap();
        let mut batch = Batch::default();
        let mut arena = Arena::default();
        let usage = &mut Usage::default();
        for key in keys {
            assert_eq!(batch.page(&store, &mut arena, usage, &key).unwrap().as_deref(), Some(&page[..]));
        }
        assert!(batch.len() <= READ_BYTES_MAX / PAGE_BYTES, "{} pages", batch.len());
        assert!(
            batch.page(&MemStore::new(), &mut arena, usage, b"page 0").unwrap().is_some(),
            "the first is kept"
        );
        assert_eq!(batch.finish(), []);
    }
}
