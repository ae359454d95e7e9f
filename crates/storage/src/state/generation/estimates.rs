//! Estimates the garbage in each table from a sample of its records.
//!
//! A block's chance to be in the sample is its share of the file, because some blocks compress a
//! hundred times better than others. A record's chance is its share of the block. The index names
//! each block's last record, but that is always the same kind if two kinds alternate.

use std::{fs::File, sync::Arc};

use lsm_tree::{
    AbstractTree, AnyTree, InternalValue, KeyRange, SeqNo, Table,
    table::{Block, BlockHandle, DataBlock, IndexBlock, KeyedBlockHandle, block::decoder::ParsedItem},
};

use super::Generation;
use crate::state::keys::POSITION_KEY;

/// Size of a table's sample. An estimate is then off by about a tenth of the table.
const SAMPLE_SIZE: usize = 32;
/// Step between the places of the samples within their blocks. An odd one visits each place once.
const PLACE_STEP: u64 = 13;
/// Number of tables from which a range is wide.
const WIDE_TABLES: usize = 8;

/// The estimates for a version of the tree. They keep no file alive.
#[derive(Clone, Default)]
pub(super) struct Estimates {
    version: u64,
    tables: Arc<[Estimate]>,
}

struct Estimate {
    keys: KeyRange,
    bytes: u64,
    garbage_bytes: u64,
}

impl Estimates {
    pub(super) fn garbage_bytes(&self) -> u64 {
        self.tables.iter().map(|table| table.garbage_bytes).sum()
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.tables.iter().map(|table| table.bytes - table.garbage_bytes).sum()
    }

    /// Returns the key ranges of tables with at least this share of garbage, the highest share
    /// first. The share includes all other tables inside of the range. No range has
    /// [`POSITION_KEY`].
    ///
    /// Wide ranges, such as those of tombstones, come after the ranges inside of them. Flushes wait
    /// while a range is read, and by then its dead tables are gone.
    pub(super) fn ranges_with_garbage(&self, percent_min: u64) -> Vec<KeyRange> {
        let candidates = self.tables.iter().filter(|table| {
            table.garbage_bytes * 100 >= table.bytes * percent_min && !table.keys.contains_key(POSITION_KEY)
        });
        let with_rank = |range: &KeyRange| {
            let inside = || self.tables.iter().filter(|table| range.contains_range(&table.keys));
            let (garbage, bytes) = inside()
                .fold((0, 0), |(garbage, bytes), table| (garbage + table.garbage_bytes, bytes + table.bytes));
            let percent = garbage * 100 / bytes.max(1);
            (percent >= percent_min).then(|| ((inside().count() / WIDE_TABLES, 100 - percent), range.clone()))
        };
        let mut ranges: Vec<_> = candidates.filter_map(|table| with_rank(&table.keys)).collect();
        ranges.sort_by_key(|(rank, _)| *rank);
        ranges.into_iter().map(|(_, range)| range).collect()
    }
}

impl Generation {
    /// Returns the estimates of the current tree. Reads nothing if the tree hasn't changed since
    /// the last call.
    pub(super) fn estimates(&self) -> lsm_tree::Result<Estimates> {
        let (version, mut last) = (self.tree.current_version(), self.last_estimates.lock());
        if last.version != version.id() {
            let tables = version.iter_tables().take_while(|_| !self.signals.is_stopping());
            let tables: lsm_tree::Result<_> = tables.map(|table| estimate(&self.tree, table)).collect();
            *last = Estimates { version: version.id(), tables: tables? };
        }
        Ok(if self.signals.is_stopping() { Estimates::default() } else { last.clone() })
    }
}

fn estimate(tree: &AnyTree, table: &Table) -> lsm_tree::Result<Estimate> {
    let garbage_bytes = garbage_bytes(table, |key, seqno| {
        Ok(tree.get_internal_entry(key, SeqNo::MAX)?.is_some_and(|newest| newest.key.seqno == seqno))
    })?;
    Ok(Estimate { keys: table.metadata.key_range.clone(), bytes: table.metadata.file_size, garbage_bytes })
}

/// Estimates the garbage of a table. `is_live` gets the key and the sequence number of a record.
pub(super) fn garbage_bytes(
    table: &Table,
    is_live: impl Fn(&[u8], SeqNo) -> lsm_tree::Result<bool>,
) -> lsm_tree::Result<u64> {
    let file = File::open(&*table.path)?;
    let blocks = spread_blocks(table, &file)?;
    let total: u64 = blocks.iter().map(|block| u64::from(block.size())).sum();
    // The sample is evenly spaced bytes. This returns the number of those before an offset.
    let sampled_before = |offset: u64| (offset * SAMPLE_SIZE as u64 + total / 2) / total;
    let (mut start, mut dead) = (0, 0);
    for block in blocks {
        let end = start + u64::from(block.size());
        for sample in sampled_before(start)..sampled_before(end) {
            let handle = block.clone().into_inner();
            let data =
                DataBlock::new(Block::from_file(&file, handle, table.metadata.data_block_compression)?);
            let key = record_at(&data, sample * PLACE_STEP % SAMPLE_SIZE as u64).key;
            dead += u64::from(!is_live(&key.user_key, key.seqno + table.global_seqno())?);
        }
        start = end;
    }
    Ok(table.metadata.file_size * dead / SAMPLE_SIZE as u64)
}

/// Returns the record at one of [`SAMPLE_SIZE`] evenly spaced places in a block.
fn record_at(block: &DataBlock, place: u64) -> InternalValue {
    let records = || block.iter().map(|entry| entry.materialize(block.as_slice()));
    let bytes = |record: &InternalValue| (record.key.user_key.len() + record.value.len()) as u64;
    let total: u64 = records().map(|record| bytes(&record)).sum();
    let (offset, mut end) = (total * (2 * place + 1) / (2 * SAMPLE_SIZE as u64), 0);
    let has_offset = |record: &InternalValue| {
        end += bytes(record);
        end > offset
    };
    records().find(has_offset).expect("no block and no key is empty")
}

/// Returns the blocks that evenly spread parts of a table's index name: enough for a sample.
fn spread_blocks(table: &Table, file: &File) -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
    let read = |handle: BlockHandle| -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
        let index = IndexBlock::new(Block::from_file(file, handle, table.metadata.index_block_compression)?);
        Ok(index.iter().map(|entry| entry.materialize(index.as_slice())).collect())
    };
    let top = read(table.regions.tli)?;
    if table.regions.index.is_none() {
        return Ok(top);
    }
    let count = top.len().min(SAMPLE_SIZE);
    let spread = (0..count).map(|number| &top[(2 * number + 1) * top.len() / (2 * count)]);
    let partitions: lsm_tree::Result<Vec<_>> = spread.map(|entry| read(entry.clone().into_inner())).collect();
    Ok(partitions?.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wide_range_comes_after_those_inside_of_it() {
        let dead = |first: u8, last: u8| Estimate {
            keys: KeyRange::new((vec![1, first].into(), vec![1, last].into())),
            bytes: 100,
            garbage_bytes: 100,
        };
        let tables = [dead(0, 50)].into_iter().chain((0..50).map(|key| dead(key, key))).collect();
        let ranges = Estimates { version: 1, tables }.ranges_with_garbage(40);
        assert_eq!((ranges.len(), ranges.last()), (51, Some(&dead(0, 50).keys)));
    }
}
