//! Writes and merges tables: the flushes and compactions run by a generation's background threads.

use std::time::Instant;

use lsm_tree::{AbstractTree, InternalValue, SeqNo, Slice, Table, ValueType, compaction::Choice};
use pontoon_kv::Index;

use super::{Generation, levels, read_seqno, seqno_of, stall::LEVEL0_RUNS_SLOW};
use crate::{
    disk,
    state::{
        blobs::Separator,
        keys::{self, POSITION_KEY},
        memtable::Sealed,
        records::PRELOAD_MAX,
    },
};

impl Generation {
    /// Flushes the oldest sealed memtable. Returns false if there is none.
    pub(in crate::state) fn flush_oldest(&self) -> lsm_tree::Result<bool> {
        let flushing = self.maintenance.lock_for_flush();
        self.disk.run(|| {
            let Some(memtable) = self.memtables.lock().oldest_sealed() else { return Ok(false) };
            let started = Instant::now();
            let keys = memtable.keys.all();
            let mut separator = self.blobs.separator();
            let tables =
                self.write_tables(self.values_of(&memtable, &keys, &mut separator), memtable.hold.last)?;
            separator.finish(self.gc_watermark())?;
            self.tree.register_tables(&tables, None, None, &[], self.gc_watermark())?;
            self.watermarks.on_blobs_flushed(self.blobs.tree.next_table_id());
            self.throttle.on_flushed(started.elapsed());
            self.maintenance.on_flushed();
            let mut memtables = self.memtables.lock();
            memtables.remove_flushed(&self.records);
            if memtable.bytes >= self.throttle.unflushed_bytes_max() && memtable.hold.last == self.applied() {
                // The writer has stalled for this memtable, and its next batch may be as large.
                self.records.evict_last_flush(&keys);
            }
            drop(memtables);
            // Whoever sees the new durable index must also see the sizes of its tables.
            self.update_tree_size();
            self.watermarks.on_durable(memtable.hold.last);
            flushing.unlock_fair();
            self.announce_durable();
            self.vectors.evict_idle(self.vectors.now(), &self.records);
            self.records.evict_excess();
            Ok(true)
        })
    }

    pub(in crate::state) fn announce_durable(&self) {
        self.status.announce_durable(self.durable());
    }

    /// Returns the memtable's records, as a flush writes them.
    fn values_of(
        &self,
        memtable: &Sealed,
        sorted_keys: &[Slice],
        separator: &mut Separator<'_>,
    ) -> impl Iterator<Item = lsm_tree::Result<InternalValue>> {
        let seqno = seqno_of(memtable.hold.last);
        let preloaded = sorted_keys.chunks(PRELOAD_MAX).flat_map(|keys| {
            self.disk.progress();
            self.records.preload(keys.iter().map(|key| &key[..]));
            keys
        });
        preloaded.map(move |key| {
            Ok(match memtable.record(&self.records, key) {
                Some(record) => {
                    let value = separator.push(key, &record)?;
                    InternalValue::from_components(key.clone(), value, seqno, ValueType::Value)
                }
                None => InternalValue::new_tombstone(key.clone(), seqno),
            })
        })
    }

    /// Writes records, and the position record of the batch `last`, to tables that aren't in the
    /// tree yet.
    pub(super) fn write_tables(
        &self,
        records: impl Iterator<Item = lsm_tree::Result<InternalValue>>,
        last: Index,
    ) -> lsm_tree::Result<Vec<Table>> {
        let position = keys::encode_position(self.group, last);
        let position =
            InternalValue::from_components(POSITION_KEY, position, seqno_of(last), ValueType::Value);
        let written = self.tree.flush_to_tables(records.chain([Ok(position)]))?;
        Ok(written.expect("there is at least the position").0)
    }

    /// Runs one leveled compaction. Returns false if none is due or the store is stopping. A
    /// compaction that might fill the disk is deferred for as long as possible.
    pub(in crate::state) fn compact(&self) -> lsm_tree::Result<bool> {
        let compacting = self.maintenance.lock_for_compaction();
        let (strategy, choice) = levels::strategy(&self.tree, self.table_target_bytes());
        let version = self.tree.current_version();
        let is_due = match choice {
            Choice::DoNothing => false,
            Choice::Merge(input) => {
                let merged = version.iter_tables().filter(|table| input.table_ids.contains(&table.id()));
                merged.map(|table| table.metadata.file_size).sum::<u64>() + self.blob_copy_bytes_max()
                    <= disk::free_bytes(&self.path)?
                    || self.tree.l0_run_count() >= LEVEL0_RUNS_SLOW
            }
            Choice::Move(_) | Choice::Drop(_) => true,
        };
        if !is_due || self.signals.is_stopping() {
            return Ok(false);
        }
        self.tree.compact(strategy, self.gc_watermark())?;
        // Otherwise the merged tables would stay during the next compaction.
        self.drop_old_versions()?;
        self.update_tree_size();
        // Deletes the merged tables. The tree would do that under its lock, while reads wait.
        drop(version);
        compacting.unlock_fair();
        Ok(true)
    }

    /// Drops versions of the tree, and their files, that no view needs. Otherwise they would stay
    /// until the next flush.
    pub(in crate::state) fn drop_old_versions(&self) -> lsm_tree::Result<()> {
        [&self.tree, &self.blobs.tree].into_iter().try_for_each(|tree| {
            tree.get_version_history_lock().maintenance(&tree.tree_config().path, self.gc_watermark())
        })
    }

    pub(in crate::state) fn has_old_versions(&self) -> bool {
        self.tree.version_free_list_len() + self.blobs.tree.version_free_list_len() > 0
    }

    /// Returns the sequence number of the oldest view or sealed memtable, or else of the current
    /// state. Below it, the tree needs only the newest record of each key, and only the newest
    /// version of itself. (A view keeps reading the version of the tree that it started with, even
    /// if that version's tables are compacted.)
    pub(super) fn gc_watermark(&self) -> SeqNo {
        read_seqno(self.records.oldest_held_or(|| self.applied()))
    }

    /// Returns the size on disk of the tables that a compaction writes.
    pub(super) fn table_target_bytes(&self) -> u64 {
        self.sizes.table_target_bytes(self.table_bytes)
    }

    /// Updates the cached size of the tree after a change, which may end a write stall.
    pub(super) fn update_tree_size(&self) {
        self.sizes.refresh(&self.tree, &self.blobs.tree, || self.wake_stalled_writer());
    }
}
