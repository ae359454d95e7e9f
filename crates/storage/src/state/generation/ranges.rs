//! Compacts a key range using two lsm-tree primitives (see `docs/internals/decisions/garbage.md`):
//!
//! 1. The live records of all tables within the range are written to a new level 0 table, as in a
//!    flush.
//! 2. The old tables are dropped.
//!
//! Each step is atomic, durable and invisible to readers, so a crash between them only leaves
//! garbage. The new table survives the second step because it includes the position record, which
//! lies outside the range.

use std::iter;

use lsm_tree::{AbstractTree, InternalValue, KeyRange, Table, merge::Merger};

use super::{Generation, garbage::TableBytes, levels::LEVEL0_TABLES_MAX, seqno_of, stall::LEVEL0_RUNS_SLOW};

/// Maximum size of a range's needed records. They must fit into one table, and the tree begins a
/// second one at 64 MiB.
const COPIED_BYTES_MAX: u64 = 48 << 20;

/// The tables that overlap a range.
struct Overlap<'a> {
    range: &'a KeyRange,
    inside: Vec<Table>,
    /// Tables that also have keys outside of the range. They stay.
    crossing: Vec<Table>,
}

impl Generation {
    /// Removes the garbage of the tables inside of a range, which must not have the position
    /// record. Returns false, and does nothing, if their share of garbage is well below `percent`,
    /// or if the rest is too large for a table or for the disk.
    pub(super) fn compact_range(&self, range: &KeyRange, percent: u64) -> lsm_tree::Result<bool> {
        let first_level = || self.tree.l0_run_count();
        while first_level() >= usize::from(LEVEL0_TABLES_MAX) && self.compact()? {}
        // If the first level can't be compacted, more tables in it would slow the writer.
        let may_copy = first_level() + 1 < LEVEL0_RUNS_SLOW;
        let exclusive = self.maintenance.lock_for_range_compaction();
        let tables = self.tree.current_version().iter_tables().cloned().collect();
        let overlap = Overlap::new(range, tables);
        let table_bytes: u64 = overlap.inside.iter().map(|table| table.metadata.file_size).sum();
        let needed_max = COPIED_BYTES_MAX.min(table_bytes - table_bytes * percent / 200);
        let mut needed = TableBytes::default();
        for record in overlap.needed_records()? {
            needed.add(self.renumber(record?))?;
            if needed.blocks > needed_max {
                return Ok(false);
            }
        }
        if table_bytes == 0 || needed.total() > 0 && (!may_copy || needed.total() > self.room_bytes()?) {
            return Ok(false);
        }
        if needed.total() > 0 {
            self.copy(&overlap)?;
        }
        self.tree.drop_range(range.min().clone()..=range.max().clone())?;
        exclusive.unlock_fair();

        self.drop_old_versions()?;
        self.update_tree_size();
        self.signals.send(|pending| pending.compact = true);
        Ok(true)
    }

    fn renumber(&self, mut record: InternalValue) -> InternalValue {
        record.key.seqno = seqno_of(self.durable());
        record
    }

    /// Writes the needed records again, as if the last flush had written them.
    fn copy(&self, overlap: &Overlap<'_>) -> lsm_tree::Result<()> {
        let records = overlap.needed_records()?.map(|record| Ok(self.renumber(record?)));
        let tables = self.write_tables(records, self.durable())?;
        assert_eq!(tables.len(), 1, "a table without the position record would be dropped with its range");
        self.tree.register_tables(&tables, None, None, &[], self.gc_watermark())
    }
}

impl Overlap<'_> {
    fn new(range: &KeyRange, mut tables: Vec<Table>) -> Overlap<'_> {
        tables.retain(|table| range.overlaps_with_key_range(&table.metadata.key_range));
        let (inside, crossing) =
            tables.into_iter().partition(|table| range.contains_range(&table.metadata.key_range));
        Overlap { range, inside, crossing }
    }

    /// Returns the records that must outlive the tables inside, in order: the newest of each key,
    /// unless a crossing table has a newer one. A tombstone is needed only to hide a record in a
    /// crossing table.
    fn needed_records(&self) -> lsm_tree::Result<impl Iterator<Item = lsm_tree::Result<InternalValue>>> {
        let keys = self.range.min().clone()..=self.range.max().clone();
        // A merge returns the records of a key with the newest first.
        let mut inside = Merger::new(self.inside.iter().map(Table::scan).collect::<lsm_tree::Result<_>>()?);
        let mut crossing = Merger::new(self.crossing.iter().map(|table| table.range(keys.clone())).collect());
        let mut last_key = None;
        let mut other = crossing.next().transpose()?;
        let mut next = move || -> lsm_tree::Result<Option<InternalValue>> {
            while let Some(record) = inside.next().transpose()? {
                let key = &record.key.user_key;
                if last_key.replace(key.clone()).is_some_and(|last| last == *key) {
                    continue;
                }
                while other.as_ref().is_some_and(|other| other.key.user_key < *key) {
                    other = crossing.next().transpose()?;
                }
                let is_needed = match other.as_ref().filter(|other| other.key.user_key == *key) {
                    Some(other) => other.key.seqno <= record.key.seqno,
                    None => !record.is_tombstone(),
                };
                if is_needed {
                    return Ok(Some(record));
                }
            }
            Ok(None)
        };
        Ok(iter::from_fn(move || next().transpose()))
    }
}
