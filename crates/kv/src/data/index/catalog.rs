//! The in-memory catalog of indexes, which tells a write which indexes it affects.

use std::{collections::BTreeMap, iter, sync::Arc};

use bytes::Bytes;

use super::{Definition, IndexId, IndexState, decode, document_bytes, name_key};
use crate::{
    Database, Encoding, Reader, StoreError,
    data::{
        overlay::Overlay,
        record::{Head, Value},
    },
    redis::slot::ScanPosition,
    store::{
        layout::{BACKFILL_PAUSE, DROPPED_INDEX, INDEX_DEFINITION, SYSTEM, corrupt, database_of, system_key},
        try_scan,
    },
};

/// Steps that a change pays up front for each index. This bounds the work that the expiry reaper
/// leaves to the indexes, and the length of [`Catalog::changes`].
const CHANGE_STEPS: u64 = 8;
/// Number of matching bytes of a key and the prefixes that cost a step.
const MATCHED_BYTES_PER_STEP: u64 = 256;

/// The version of the definitions whose indexes lack lengths, spellings and a dictionary.
const PRERELEASE_VERSION: u8 = 1;

/// The parsed definitions of all indexes, and the work that they have pending.
///
/// Invariants:
/// - `definitions` equals the definition records of the overlay, even after an undo.
/// - `changes` is empty between requests, and `debts` between proposals.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    definitions: BTreeMap<IndexId, Arc<Definition>>,
    /// The key prefixes of all indexes, sorted.
    prefixes: Vec<(Database, Bytes, IndexId)>,
    /// Covers the prefixes' [`initial_bits`], which spares most other keys a search.
    initials: u64,
    /// The previous version of each definition that the batch has changed.
    undo: Vec<(IndexId, Option<Arc<Definition>>)>,
    /// Changes to documents that their indexes don't reflect yet.
    pub(crate) changes: Vec<DocumentChange>,
    /// The [weight](crate::data::usage::Usage::weight) of the background work that follows the
    /// running request.
    pub(crate) debts: BTreeMap<IndexId, u64>,
    /// A lower bound of the time at which each index has background work, in milliseconds. These
    /// are only hints, which may differ between replicas.
    pub(crate) agenda: BTreeMap<IndexId, u64>,
    /// Whether backfills are waiting for disk space.
    pub(crate) is_paused: bool,
}

#[derive(Debug)]
pub(crate) struct DocumentChange {
    pub(crate) index: IndexId,
    pub(crate) store_key: Bytes,
    pub(crate) key: Bytes,
    pub(crate) kind: ChangeKind,
    /// The size of the value before the change, or 0 if it was no document.
    pub(crate) old_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    Value,
    /// Only the key's expiry has changed.
    Expiry,
    Removal,
}

/// A point to which a [`Catalog`] can be rolled back.
#[derive(Debug)]
pub(crate) struct CatalogMark {
    undo: usize,
    pub(crate) changes: usize,
}

impl Catalog {
    pub(crate) fn load(reader: &dyn Reader) -> Result<Catalog, StoreError> {
        let is_paused = reader.get(&[SYSTEM, BACKFILL_PAUSE])?.is_some();
        let mut catalog = Catalog { is_paused, ..Catalog::default() };
        try_scan(reader, &[SYSTEM, INDEX_DEFINITION], &[SYSTEM, INDEX_DEFINITION + 1], |_, record| {
            if record.first() == Some(&PRERELEASE_VERSION) {
                return Err(StoreError::Unsupported(
                    crate::DecodeError::EarlierBuild("a search index").to_string(),
                ));
            }
            // A slice would keep a whole block of the store in memory.
            let definition: Definition = decode(Bytes::copy_from_slice(&record))?;
            catalog.replace(definition.id, Some(definition.into()));
            Ok(())
        })?;
        try_scan(reader, &[SYSTEM, DROPPED_INDEX], &[SYSTEM, DROPPED_INDEX + 1], |key, _| {
            let id = key[2..].try_into().map_err(|_| corrupt("a dropped index", "its key is malformed"))?;
            catalog.schedule(IndexId(u64::from_be_bytes(id)), 0);
            Ok(())
        })?;
        Ok(catalog)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.definitions.is_empty()
    }

    pub(crate) fn get(&self, id: IndexId) -> Option<Arc<Definition>> {
        self.definitions.get(&id).cloned()
    }

    /// All definitions, including those of retired indexes.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Definition>> {
        self.definitions.values()
    }

    pub(crate) fn has_index_in(&self, database: Database) -> bool {
        self.prefixes.binary_search_by_key(&database, |(database, ..)| *database).is_ok()
    }

    /// The indexes that have a prefix of this key. Adds the bytes that prefixes share with the key
    /// to `matched`, which can be quadratic in its length.
    #[inline]
    pub(crate) fn covering(&self, database: Database, mut key: &[u8], matched: &mut u64) -> Vec<IndexId> {
        let mut candidates = &self.prefixes[..];
        let mut found = Vec::new();
        while !candidates.is_empty() {
            let end =
                candidates.partition_point(|(other, prefix, _)| (*other, &prefix[..]) <= (database, key));
            let Some(((other, prefix, id), earlier)) = candidates[..end].split_last() else { break };
            if *other != database {
                break;
            }
            // Any earlier prefix of the key is also a prefix of this one.
            key = &key[..iter::zip(key, prefix).take_while(|(one, other)| one == other).count()];
            *matched += key.len() as u64;
            if key.len() == prefix.len() {
                found.push(*id);
            }
            candidates = earlier;
        }
        found
    }

    /// Notes that an index may have background work at this time.
    pub(crate) fn schedule(&mut self, id: IndexId, time_ms: u64) {
        let earliest = self.agenda.entry(id).or_insert(time_ms);
        *earliest = time_ms.min(*earliest);
    }

    /// The earliest time at which there may be background work, or `u64::MAX`.
    pub(crate) fn next_work_ms(&self) -> u64 {
        self.agenda.values().copied().min().unwrap_or(u64::MAX)
    }

    pub(crate) fn mark(&self) -> CatalogMark {
        CatalogMark { undo: self.undo.len(), changes: self.changes.len() }
    }

    pub(crate) fn undo(&mut self, mark: CatalogMark) {
        self.changes.truncate(mark.changes);
        for (id, before) in self.undo.split_off(mark.undo).into_iter().rev() {
            self.replace(id, before);
        }
    }

    /// Ends a batch, and makes its changes final.
    pub(crate) fn finish(self) -> Catalog {
        assert!(self.changes.is_empty(), "an index has missed a change");
        Catalog { undo: Vec::new(), changes: Vec::new(), ..self }
    }

    fn replace(&mut self, id: IndexId, new: Option<Arc<Definition>>) -> Option<Arc<Definition>> {
        self.schedule(id, 0);
        self.prefixes.retain(|(.., owner)| *owner != id);
        let Some(new) = new else { return self.definitions.remove(&id) };
        // Without redundant prefixes, a key matches each index at most once.
        let mut prefixes = new.schema.prefixes.clone();
        prefixes.sort_unstable();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
        self.prefixes.extend(prefixes.into_iter().map(|prefix| (new.database, prefix, id)));
        self.prefixes.sort();
        self.initials = self.prefixes.iter().fold(0, |bits, (_, prefix, _)| bits | initial_bits(prefix));
        self.definitions.insert(id, new)
    }
}

impl Overlay<'_> {
    /// Notes a change to a key for the indexes that cover it.
    #[inline]
    pub(in crate::data) fn note_change(
        &mut self,
        store_key: &Bytes,
        key: &[u8],
        old: Option<&Head>,
        new: Option<&Head>,
    ) {
        let may_be_document = |head: &Head| match &head.value {
            Value::Collection(collection) => collection.kind.value_type().is_indexable(),
            Value::String(_) => head.is_corrupt,
        };
        if self.indexes.initials & initial_bits(key) != 0
            && (new.is_some_and(may_be_document) || old.is_some_and(may_be_document))
        {
            self.note_document(
                store_key,
                key,
                old,
                if new.is_some() { ChangeKind::Value } else { ChangeKind::Removal },
            );
        }
    }

    #[inline(never)]
    fn note_document(&mut self, store_key: &Bytes, key: &[u8], old: Option<&Head>, kind: ChangeKind) {
        let mut matched = 0;
        let indexes = self.indexes.covering(database_of(store_key), key, &mut matched);
        self.usage.steps += matched / MATCHED_BYTES_PER_STEP;
        if indexes.is_empty() {
            return;
        }
        self.usage.steps += CHANGE_STEPS * indexes.len() as u64;
        self.usage.kept_bytes += (key.len() + 256 * indexes.len()) as u64;
        let key = Bytes::copy_from_slice(key);
        for index in indexes {
            self.indexes.changes.push(DocumentChange {
                index,
                store_key: store_key.clone(),
                key: key.clone(),
                kind,
                old_bytes: old.map_or(0, document_bytes),
            });
        }
    }

    /// Writes a definition and its names. `None` drops the index, and leaves its records to
    /// background work. The caller adjusts the database's size.
    pub(crate) fn define_index(&mut self, id: IndexId, new: Option<Arc<Definition>>) {
        let old = self.indexes.replace(id, new.clone());
        for (definition, record) in [(&old, None), (&new, Some(id.encode()))] {
            let Some(definition) = definition else { continue };
            for name in definition.names() {
                self.put(name_key(definition.database, name), record.clone());
            }
        }
        if new.is_none() {
            self.put(id.system_key(DROPPED_INDEX), Some(Bytes::new()));
        }
        self.put(id.system_key(INDEX_DEFINITION), new.map(|new| new.encode()));
        self.indexes.undo.push((id, old));
    }

    /// Drops the indexes of a database whose size is being reset.
    pub(in crate::data) fn drop_indexes(&mut self, database: Database) {
        if self.indexes.has_index_in(database) {
            let in_database = self.indexes.iter().filter(|index| index.database == database);
            for id in in_database.map(|index| index.id).collect::<Vec<_>>() {
                self.define_index(id, None);
            }
        }
    }

    /// Drops the indexes of the databases that the shard no longer owns entirely.
    pub(in crate::data) fn drop_lost_indexes(&mut self) -> Result<(), StoreError> {
        let own = self.databases.own;
        let lost = self
            .indexes
            .iter()
            .filter(|index| own.positions(index.database) != (ScanPosition(0)..ScanPosition::END));
        for index in lost.cloned().collect::<Vec<_>>() {
            let bytes = IndexState::load(self, index.id)?.totals.bytes;
            self.resize_index(&index, bytes, 0)?;
            self.define_index(index.id, None);
        }
        Ok(())
    }

    /// Counts `new_bytes` in place of `old_bytes` toward the size of an index's database.
    pub(crate) fn resize_index(
        &mut self,
        index: &Definition,
        old_bytes: u64,
        new_bytes: u64,
    ) -> Result<(), StoreError> {
        if !index.is_live() || old_bytes == new_bytes {
            return Ok(());
        }
        self.count(index.database, |counts| {
            counts.bytes = counts.bytes.saturating_add(new_bytes).saturating_sub(old_bytes);
        })
    }

    /// Finds a database that has an index, and that a split would spread over both shards.
    pub(crate) fn spread_indexed_database(&self) -> Option<Database> {
        let pins = self.databases.own.pins;
        let mut indexed = self.indexes.iter().filter(|index| index.is_live()).map(|index| index.database);
        indexed.find(|database| pins.get(database.number()).is_none())
    }

    /// Pauses or resumes backfills according to the disk space that the entry reports. The decision
    /// is stored, because empty entries report none.
    pub(crate) fn update_backfill_pause(&mut self) {
        let is_paused = self.entry.disks_full() && !self.indexes.is_empty();
        if is_paused != self.indexes.is_paused {
            self.indexes.is_paused = is_paused;
            self.indexes.agenda.extend(self.indexes.definitions.keys().map(|id| (*id, 0)));
            self.put(system_key(BACKFILL_PAUSE, b""), is_paused.then(Bytes::new));
        }
    }
}

/// One bit for the first byte of a key or prefix, or all bits if it's empty.
#[inline]
fn initial_bits(bytes: &[u8]) -> u64 {
    bytes.first().map_or(u64::MAX, |byte| 1 << (byte % 64))
}
