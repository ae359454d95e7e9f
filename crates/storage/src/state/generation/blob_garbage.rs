//! Garbage collection for blobs, which processes a few adjacent tables at a time:
//!
//! 1. Their live blobs are copied to a new table under the same keys.
//! 2. Their key range is dropped. The copy survives because it starts with a **fence** key that
//!    sorts before the range.
//!
//! This blocks neither flushes nor compactions, and needs only enough free space for one table.

use std::sync::Arc;

use lsm_tree::{AbstractTree, SeqNo, Slice, Table, compaction::MoveDown};

use super::{
    Generation,
    garbage::{GARBAGE_PERCENT, URGENT_GARBAGE_PERCENT},
    sampling,
    sizes::uncompressed_bytes,
};
use crate::state::blobs::{GROUP_BYTES, TableWriter, points_to};

/// A table counts as small if this many would fit in a full table. This many adjacent small tables
/// are merged even if they contain no garbage.
const SMALL_TABLES: usize = 8;
/// Level 0 is moved down once it has this many tables. Adding a table blocks reads for a time that
/// is quadratic in the size of its level.
const LEVEL0_TABLES_MAX: usize = 128;
/// The byte after the group in a fence's key. It's lower than the first byte of any blob's record
/// key.
const FENCE: u8 = 0;

/// Neighboring tables that one copy replaces.
#[derive(Default)]
pub(in crate::state) struct Neighbors {
    tables: Vec<Table>,
    /// Size before compression.
    bytes: u64,
    has_garbage: bool,
}

impl Generation {
    /// Returns the disk space that a compaction must reserve for concurrent blob collection.
    pub(super) fn blob_copy_bytes_max(&self) -> u64 {
        self.sizes.blob_bytes().min(self.table_bytes)
    }

    /// Requests a flush if unflushed writes may have turned many blobs into garbage.
    pub(in crate::state) fn flush_for_blobs(&self, is_disk_full: bool) {
        let blob_bytes = self.sizes.blob_bytes();
        let bytes_min =
            if is_disk_full { (blob_bytes / 16).min(self.table_bytes / 4) } else { self.small_tree_bytes() };
        let shrinkage = self.memtables.lock().shrinkage();
        if shrinkage.min(blob_bytes) > bytes_min {
            self.request_flush();
        }
    }

    /// Returns the groups of tables that are worth rewriting.
    pub(in crate::state) fn find_blob_garbage(&self, is_disk_full: bool) -> lsm_tree::Result<Vec<Neighbors>> {
        let percent = if is_disk_full { URGENT_GARBAGE_PERCENT } else { GARBAGE_PERCENT };
        let mut found = Vec::new();
        let mut open = Neighbors::default();
        for table in self.tidy_blob_tables()?.into_iter().take_while(|_| !self.signals.is_stopping()) {
            // A fence isn't garbage, because a copy would have one, too.
            let is_needed = |key: &[u8], _| Ok(key[GROUP_BYTES] == FENCE || self.is_live(key)?);
            let garbage = sampling::garbage_bytes(&table, is_needed)?;
            let has_garbage = garbage * 100 >= table.metadata.file_size * percent;
            let bytes = uncompressed_bytes(&table);
            let is_wanted = has_garbage || bytes <= self.table_bytes / SMALL_TABLES as u64;
            if !is_wanted || open.bytes + bytes > self.table_bytes {
                found.push(std::mem::take(&mut open));
            }
            if is_wanted {
                open.tables.push(table);
                open.bytes += bytes;
                open.has_garbage |= has_garbage;
            }
        }
        found.push(open);
        found.retain(|neighbors| neighbors.has_garbage || neighbors.tables.len() >= SMALL_TABLES);
        Ok(found)
    }

    /// Replaces tables with a copy of their live blobs. Returns false, and does nothing, if the
    /// copy might not fit on the disk, or would free nothing yet.
    pub(in crate::state) fn remove_blob_garbage(
        &self,
        Neighbors { tables, .. }: Neighbors,
    ) -> lsm_tree::Result<bool> {
        if self.signals.is_stopping() || self.has_old_view() {
            return Ok(false);
        }
        let first = tables[0].metadata.key_range.min();
        let last = tables[tables.len() - 1].metadata.key_range.max();
        let fits = tables.iter().map(|table| table.metadata.file_size).sum::<u64>() <= self.room_bytes()?;
        let mut copy = None;
        for table in &tables {
            for blob in table.scan()? {
                let blob = blob?;
                if !self.is_live(&blob.key.user_key)? {
                    continue;
                }
                let copy = match &mut copy {
                    Some(copy) => copy,
                    None if !fits => return Ok(false),
                    none => none.insert(self.begin_copy(first)?),
                };
                copy.push(blob.key.user_key, blob.value)?;
            }
        }
        if let Some(copy) = copy {
            self.blobs.tree.register_tables(
                &[copy.finish(&self.blobs)?],
                None,
                None,
                &[],
                self.gc_watermark(),
            )?;
        }
        self.drop_blobs(first, last).map(|()| true)
    }

    /// Begins a table with a fence before the key `first`, which may itself be an older fence.
    fn begin_copy(&self, first: &[u8]) -> lsm_tree::Result<TableWriter> {
        let mut copy = TableWriter::new(&self.blobs)?;
        let fence = [&first[..GROUP_BYTES], &[FENCE], &(!copy.id).to_be_bytes()].concat();
        assert!(*fence < *first, "a copy without a fence would be dropped with its range");
        copy.push(fence.into(), Slice::empty())?;
        Ok(copy)
    }

    fn drop_blobs(&self, first: &Slice, last: &Slice) -> lsm_tree::Result<()> {
        self.blobs.tree.drop_range(first.clone()..=last.clone())?;
        self.drop_old_versions()?;
        self.update_tree_size();
        Ok(())
    }

    fn is_live(&self, blob_key: &[u8]) -> lsm_tree::Result<bool> {
        let (group, key) = blob_key.split_at(GROUP_BYTES);
        Ok(self.tree.get(key, SeqNo::MAX)?.is_some_and(|value| points_to(&value, group)))
    }

    /// Returns the tables of finished flushes, in the order of their keys. First drops those that a
    /// crash has left next to their copy, and keeps the first level short.
    fn tidy_blob_tables(&self) -> lsm_tree::Result<Vec<Table>> {
        let end = self.watermarks.flushed_groups_end().to_be_bytes();
        let version = self.blobs.tree.current_version();
        let mut sorted: Vec<&Table> = version.iter_tables().collect();
        sorted.retain(|table| table.metadata.key_range.min()[..] < end[..]);
        sorted.sort_by_key(|table| table.metadata.key_range.min());
        let mut tables: Vec<Table> = Vec::new();
        for table in sorted {
            let keys = &table.metadata.key_range;
            if tables.last().is_some_and(|copy| copy.metadata.key_range.overlaps_with_key_range(keys)) {
                self.drop_blobs(keys.min(), keys.max())?;
            } else {
                tables.push(table.clone());
            }
        }
        if version.l0().table_count() >= LEVEL0_TABLES_MAX {
            let levels = version.iter_levels().zip(0..).skip(1);
            let (_, shortest) = levels.min_by_key(|(level, _)| level.table_count()).expect("there are seven");
            self.blobs.tree.compact(Arc::new(MoveDown(0, shortest)), self.gc_watermark())?;
        }
        Ok(tables)
    }
}
