//! Estimates the garbage in a table from a stratified random sample of its records.
//!
//! The file is divided into equal parts, and the sample takes the record at a random byte of each.
//! Evenly spaced bytes would miss garbage that repeats with the same period. Bytes are counted as
//! stored, because some records compress a hundred times better than others.

use std::{
    fs::File,
    hash::{BuildHasher, RandomState},
    io,
    ops::{Range, RangeInclusive},
};

use lsm_tree::{
    InternalValue, SeqNo, Table,
    table::{
        Block, BlockHandle, DataBlock, IndexBlock,
        block::{BlockType, decoder::ParsedItem},
    },
};

use crate::state::trees::COMPRESSION;

/// Size of the first sample, whose standard error is at most 9% of the table.
const FIRST_SAMPLE: u64 = 32;
/// Results of the first sample that are too close to the garbage thresholds to be trusted.
const DOUBTFUL_PERCENT: RangeInclusive<u64> = 10..=65;
/// Size of the second sample, which halves the error of a doubtful result.
const SECOND_SAMPLE: u64 = 96;
/// Shorter values are assumed not to compress, which saves most of the work for short records.
const COMPRESSIBLE_BYTES_MIN: usize = 128;

/// Estimates the garbage of a table, in bytes on disk. `is_live` gets the key and the sequence
/// number of a record. Each call draws a new sample, so an unlucky one isn't repeated.
pub(super) fn garbage_bytes(
    table: &Table,
    is_live: impl Fn(&[u8], SeqNo) -> lsm_tree::Result<bool>,
) -> lsm_tree::Result<u64> {
    let file = File::open(&*table.path)?;
    let bytes = table.metadata.file_size;
    let blocks = data_blocks(table, &file)?;
    let block_at = |offset: u64| blocks.partition_point(|block| *block.offset() <= offset) - 1;
    let count_dead = |sample_size: u64| -> lsm_tree::Result<u64> {
        let random = RandomState::new();
        let draw = |part: u64| (part * bytes + random.hash_one(part) % bytes) / sample_size;
        let offsets: Vec<u64> = (0..sample_size).map(draw).collect();
        let mut dead = 0;
        // In a small table, many offsets share a block or a record, which is then read only once.
        for offsets in offsets.chunk_by(|one, next| block_at(*one) == block_at(*next)) {
            for (record, stored) in records_of(table, &file, blocks[block_at(offsets[0])])? {
                let hits = offsets.iter().filter(|offset| stored.contains(offset)).count() as u64;
                if hits > 0 && !is_live(&record.key.user_key, record.key.seqno + table.global_seqno())? {
                    dead += hits;
                }
            }
        }
        Ok(dead)
    };
    let dead = count_dead(FIRST_SAMPLE)?;
    if !DOUBTFUL_PERCENT.contains(&(100 * dead / FIRST_SAMPLE)) {
        return Ok(bytes * dead / FIRST_SAMPLE);
    }
    Ok(bytes * (dead + count_dead(SECOND_SAMPLE)?) / (FIRST_SAMPLE + SECOND_SAMPLE))
}

/// Lists a table's data blocks in file order. Bypasses the block cache, which clients need more.
fn data_blocks(table: &Table, file: &File) -> lsm_tree::Result<Vec<BlockHandle>> {
    let read = |handle: BlockHandle| -> lsm_tree::Result<Vec<BlockHandle>> {
        let index = IndexBlock::new(Block::from_file(file, handle, table.metadata.index_block_compression)?);
        Ok(index.iter().map(|entry| BlockHandle::new(entry.offset, entry.size)).collect())
    };
    let top = read(table.regions.tli)?;
    if table.regions.index.is_none() {
        return Ok(top);
    }
    Ok(top.into_iter().map(read).collect::<lsm_tree::Result<Vec<_>>>()?.concat())
}

/// Reads a block, and divides its file offsets among its records in proportion to their sizes.
fn records_of(
    table: &Table,
    file: &File,
    block: BlockHandle,
) -> lsm_tree::Result<Vec<(InternalValue, Range<u64>)>> {
    let data = DataBlock::new(Block::from_file(file, block, table.metadata.data_block_compression)?);
    let mut records = Vec::new();
    let mut total = 0;
    for record in data.iter().map(|entry| entry.materialize(data.as_slice())) {
        let start = total;
        total += record.key.user_key.len() as u64 + stored_bytes(&record.value)?;
        records.push((record, start..total));
    }
    let offset = |place: u64| *block.offset() + place * u64::from(block.size()) / total;
    Ok(records
        .into_iter()
        .map(|(record, places)| (record, offset(places.start)..offset(places.end)))
        .collect())
}

/// Estimates a value's size after compression.
fn stored_bytes(value: &[u8]) -> lsm_tree::Result<u64> {
    if value.len() < COMPRESSIBLE_BYTES_MIN {
        return Ok(value.len() as u64);
    }
    Ok(Block::write_into(&mut io::sink(), value, BlockType::Data, COMPRESSION)?.data_length.into())
}
