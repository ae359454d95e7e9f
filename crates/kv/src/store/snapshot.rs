//! Snapshots: the store's sorted contents in compressed, checksummed blocks. The format is
//! described under "Snapshot" in `docs/internals/formats.md`.
//!
//! The applied record appears both in the header and as the first pair, so the reader can detect a
//! header that belongs to a different state.

use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    corruption::Quoted,
    layout::{APPLIED_KEY, RECORD_BYTES_MAX, database_of, is_head_key, user_key},
    state_hash::StateHash,
};
use crate::{
    Applied, DecodeError, Encoding, GroupId, Reader, StoreError,
    codec::{Decoder, put_bytes, put_varint},
};

/// Target size of a block's pairs, in bytes. A single pair can exceed it, because keys and scripts
/// can be up to 1 MiB.
pub const BLOCK_BYTES: usize = 256 << 10;

/// Maximum length of a block. The writer never exceeds it, and all readers must accept it.
pub const BLOCK_BYTES_MAX: usize = (4 << 20) - (4 << 10);

// The last record may begin just before the target size. The rest is for lengths and framing.
const _: () = assert!(BLOCK_BYTES + RECORD_BYTES_MAX + (4 << 10) <= BLOCK_BYTES_MAX);

const MAGIC: [u8; 8] = *b"PONTOONS";
const HEADER: u8 = 1;
const PAIRS: u8 = 2;
pub(crate) const END: u8 = 3;
const COMPRESSED_PAIRS: u8 = 4;
/// Sizes of the pairs that a compressed block may have. The maximum bounds a reader's memory.
const COMPRESSED_BYTES: RangeInclusive<usize> = 4 << 10..=2 << 20;
/// The highest compression ratio that LZ4 can achieve.
const COMPRESSION_RATIO_MAX: usize = 255;
/// Length of a block's frame: its kind, its number, and the length of its payload.
pub const FRAME_BYTES: usize = 1 + 4 + 4;
const CHECKSUM_BYTES: usize = 8;

/// The contents of a snapshot's first block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The Raft group that the snapshot belongs to.
    pub group: GroupId,
    /// The last applied entry, with the clock and the membership after it.
    pub applied: Applied,
}

/// Encodes a view as a snapshot, one block at a time.
#[derive(Debug)]
pub struct SnapshotWriter<R> {
    view: R,
    header: Header,
    number: u32,
    /// The lowest key that may follow: the last written key and a zero byte.
    from: Vec<u8>,
    hash: StateHash,
    stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Header,
    Pairs,
    End,
    Done,
}

/// Decodes a snapshot from its blocks, in order.
#[derive(Debug)]
pub struct SnapshotReader {
    group: GroupId,
    number: u32,
    header: Option<Header>,
    last: Bytes,
    hash: StateHash,
    stage: Stage,
}

/// A decoded block. A snapshot has a header, blocks of pairs, and an end, in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// The first block, which identifies the state.
    Header(Header),
    /// Pairs of the state, in the order of their keys.
    Pairs(Vec<(Bytes, Bytes)>),
    /// The end: the snapshot is complete, and its hash matches.
    End,
}

/// Reason for refusing a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// A block's frame or checksum is invalid.
    #[error("block {block} of the snapshot is corrupt: {how}")]
    Corrupt {
        /// The block number, starting at 0.
        block: u32,
        /// A description of the problem.
        how: &'static str,
    },
    /// A block has a valid checksum but can't be decoded.
    #[error("block {block} of the snapshot cannot be read: {error}")]
    Unreadable {
        /// The block number, starting at 0.
        block: u32,
        /// The decoder's error.
        error: DecodeError,
    },
    /// Blocks or keys are out of order.
    #[error("the snapshot is out of order at block {block}: {how}")]
    OutOfOrder {
        /// The block number, starting at 0.
        block: u32,
        /// A description of the problem.
        how: &'static str,
    },
    /// The snapshot belongs to a different Raft group.
    #[error("the snapshot belongs to group {found}, not {expected}")]
    Group {
        /// The reader's group.
        expected: GroupId,
        /// The group in the header.
        found: GroupId,
    },
    /// The header or the end block doesn't match the contents.
    #[error("the snapshot contradicts itself: {0}")]
    Mislabelled(&'static str),
    /// The end block is missing.
    #[error("the snapshot is incomplete: it ends after {blocks} blocks")]
    Truncated {
        /// The number of blocks received.
        blocks: u32,
    },
}

impl<R: Reader> SnapshotWriter<R> {
    /// Begins a snapshot of this view.
    ///
    /// # Errors
    ///
    /// Returns an error if the state is empty, or its applied record can't be read.
    pub fn new(view: R, group: GroupId) -> Result<SnapshotWriter<R>, StoreError> {
        let applied = Applied::load(&view)?
            .ok_or_else(|| StoreError::Failed("an empty state has no snapshot".to_string()))?;
        let header = Header { group, applied };
        Ok(SnapshotWriter {
            view,
            header,
            number: 0,
            from: Vec::new(),
            hash: StateHash::new(),
            stage: Stage::Header,
        })
    }

    /// The header, which is written as the first block.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the next block, or `None` after the end block.
    ///
    /// # Errors
    ///
    /// Returns an error if the view can't be read. [`StoreError::Unsupported`] means that the state
    /// is intact, but has a record that is too long, which only feature level 1 can write.
    pub fn next_block(&mut self) -> Result<Option<Bytes>, StoreError> {
        let block = match self.stage {
            Stage::Header => {
                self.stage = Stage::Pairs;
                let mut block = self.begin(HEADER);
                self.header.write(&mut block);
                block
            }
            Stage::Pairs => {
                let mut block = self.begin(PAIRS);
                self.fill(&mut block)?;
                if block.len() > FRAME_BYTES { compress(block) } else { self.end() }
            }
            Stage::End => self.end(),
            Stage::Done => return Ok(None),
        };
        self.number += 1;
        Ok(Some(seal(block)))
    }

    fn begin(&self, kind: u8) -> Vec<u8> {
        let mut block = Vec::with_capacity(if kind == PAIRS { BLOCK_BYTES + (8 << 10) } else { 256 });
        block.put_u8(kind);
        block.put_u32_le(self.number);
        block.put_u32_le(0);
        block
    }

    /// Appends pairs until the block is full or none are left.
    fn fill(&mut self, block: &mut Vec<u8>) -> Result<(), StoreError> {
        let from = &mut self.from;
        let hash = &mut self.hash;
        let start = std::mem::take(from);
        let mut full = false;
        self.view.scan(&start, &[], &mut |key, value| {
            put_bytes(block, &key);
            put_bytes(block, &value);
            hash.pair(&key, &value);
            full = block.len() >= FRAME_BYTES + BLOCK_BYTES;
            if full {
                from.extend_from_slice(&key);
                from.push(0);
            }
            !full
        })?;
        if block.len() + CHECKSUM_BYTES > BLOCK_BYTES_MAX {
            return Err(oversized(&self.from[..self.from.len() - 1]));
        }
        if !full {
            self.stage = Stage::End;
        }
        Ok(())
    }

    fn end(&mut self) -> Vec<u8> {
        self.stage = Stage::Done;
        let mut block = self.begin(END);
        block.put_u64_le(self.hash.pairs);
        block.put_u128_le(self.hash.digest());
        block
    }
}

impl SnapshotReader {
    /// Creates a reader that accepts only a snapshot of `group`.
    pub fn new(group: GroupId) -> SnapshotReader {
        SnapshotReader {
            group,
            number: 0,
            header: None,
            last: Bytes::new(),
            hash: StateHash::new(),
            stage: Stage::Header,
        }
    }

    /// Checks and decodes the next block.
    ///
    /// # Errors
    ///
    /// Returns an error if the block is corrupt, out of order, or from a different group or state.
    /// Discard the snapshot.
    pub fn push(&mut self, block: Bytes) -> Result<Part, SnapshotError> {
        let (kind, payload) = self.open(block)?;
        let part = match (kind, self.stage) {
            (HEADER, Stage::Header) => self.on_header(payload)?,
            (PAIRS | COMPRESSED_PAIRS, Stage::Pairs) => self.on_pairs(kind, payload)?,
            (END, Stage::Pairs) => self.on_end(payload)?,
            (HEADER | PAIRS | COMPRESSED_PAIRS | END, _) => {
                return Err(self.out_of_order("unexpected block type"));
            }
            _ => return Err(self.corrupt("its kind is unknown")),
        };
        self.number += 1;
        Ok(part)
    }

    /// The hash of the state. Call this after the end block was checked.
    pub fn state_hash(&self) -> u128 {
        self.hash.digest()
    }

    /// Returns the header of a complete snapshot.
    ///
    /// # Errors
    ///
    /// Returns an error if the end block hasn't arrived.
    pub fn finish(self) -> Result<Header, SnapshotError> {
        match (self.stage, self.header) {
            (Stage::Done, Some(header)) => Ok(header),
            _ => Err(SnapshotError::Truncated { blocks: self.number }),
        }
    }

    /// Checks a block's frame.
    fn open(&self, block: Bytes) -> Result<(u8, Bytes), SnapshotError> {
        let Some(len) = block.len().checked_sub(FRAME_BYTES + CHECKSUM_BYTES) else {
            return Err(self.corrupt("it is too short"));
        };
        let checked = &block[..FRAME_BYTES + len];
        if block[checked.len()..] != xxh3_64(checked).to_le_bytes() {
            return Err(self.corrupt("its checksum does not match"));
        }
        if checked[5..FRAME_BYTES] != (len as u32).to_le_bytes() {
            return Err(self.corrupt("its length does not match"));
        }
        if checked[1..5] != self.number.to_le_bytes() {
            return Err(self.out_of_order("unexpected block number"));
        }
        Ok((block[0], block.slice(FRAME_BYTES..FRAME_BYTES + len)))
    }

    fn on_header(&mut self, payload: Bytes) -> Result<Part, SnapshotError> {
        let mut from = Decoder::new(payload);
        let header = Header::read(&mut from).and_then(|header| from.finish().map(|()| header));
        let header = header.map_err(|error| self.unreadable(error))?;
        if header.group != self.group {
            return Err(SnapshotError::Group { expected: self.group, found: header.group });
        }
        self.header = Some(header.clone());
        self.stage = Stage::Pairs;
        Ok(Part::Header(header))
    }

    fn on_pairs(&mut self, kind: u8, payload: Bytes) -> Result<Part, SnapshotError> {
        let pairs = pairs(kind, payload).map_err(|error| self.unreadable(error))?;
        for (key, value) in &pairs {
            if self.hash.pairs == 0 {
                self.check_label(key, value)?;
            } else if *key <= self.last {
                return Err(self.out_of_order("its keys are not in ascending order"));
            }
            self.hash.pair(key, value);
            self.last.clone_from(key);
        }
        // Copied, because a slice would keep the whole block in memory.
        self.last = Bytes::copy_from_slice(&self.last);
        Ok(Part::Pairs(pairs))
    }

    fn on_end(&mut self, payload: Bytes) -> Result<Part, SnapshotError> {
        let mut expected = Vec::with_capacity(24);
        expected.put_u64_le(self.hash.pairs);
        expected.put_u128_le(self.hash.digest());
        if self.hash.pairs == 0 {
            return Err(SnapshotError::Mislabelled("it is empty"));
        }
        if payload != expected {
            return Err(SnapshotError::Mislabelled("its pair count or state hash does not match"));
        }
        self.stage = Stage::Done;
        Ok(Part::End)
    }

    /// Checks that the first pair is the snapshot's position in the log ([`Applied`]), and equals
    /// the position in the header.
    fn check_label(&self, key: &[u8], value: &Bytes) -> Result<(), SnapshotError> {
        if key != APPLIED_KEY {
            return Err(SnapshotError::Mislabelled("it has no applied record"));
        }
        let applied = Applied::decode(value.clone()).map_err(|error| self.unreadable(error))?;
        match &self.header {
            Some(header) if header.applied == applied => Ok(()),
            _ => Err(SnapshotError::Mislabelled("its header and its applied record differ")),
        }
    }

    fn corrupt(&self, how: &'static str) -> SnapshotError {
        SnapshotError::Corrupt { block: self.number, how }
    }

    fn out_of_order(&self, how: &'static str) -> SnapshotError {
        SnapshotError::OutOfOrder { block: self.number, how }
    }

    fn unreadable(&self, error: DecodeError) -> SnapshotError {
        SnapshotError::Unreadable { block: self.number, error }
    }
}

impl Header {
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.extend(MAGIC);
        out.push(Header::VERSION);
        put_varint(out, self.group.0);
        self.applied.write(out);
    }

    fn read(from: &mut Decoder) -> Result<Header, DecodeError> {
        if from.array()? != MAGIC {
            return Err(DecodeError::Invalid("not a Pontoon snapshot"));
        }
        from.version("snapshot", Header::VERSION)?;
        Ok(Header { group: GroupId(from.varint()?), applied: Applied::read(from)? })
    }
}

fn oversized(store_key: &[u8]) -> StoreError {
    let record = if is_head_key(store_key) {
        let start = user_key(&Bytes::copy_from_slice(store_key), &[]);
        let start = Quoted(&start[..start.len().min(64)]);
        format!("the key in database {} that starts with {start}", database_of(store_key))
    } else {
        format!("the record {}", Quoted(store_key))
    };
    StoreError::Unsupported(format!("{record} is too long for snapshots and backups: rename or delete it"))
}

/// Length of the block that begins with this frame.
pub fn block_len(frame: &[u8; FRAME_BYTES]) -> usize {
    let [.., a, b, c, d] = *frame;
    FRAME_BYTES + u32::from_le_bytes([a, b, c, d]) as usize + CHECKSUM_BYTES
}

/// Decodes the pairs of a block that a [`SnapshotReader`] has already validated.
///
/// # Errors
///
/// Returns an error if the pairs are malformed, so the block has changed since that check.
pub fn pairs_of(block: &Bytes) -> Result<Vec<(Bytes, Bytes)>, DecodeError> {
    pairs(block[0], block.slice(FRAME_BYTES..block.len() - CHECKSUM_BYTES))
}

fn pairs(kind: u8, payload: Bytes) -> Result<Vec<(Bytes, Bytes)>, DecodeError> {
    let mut from = Decoder::new(if kind == COMPRESSED_PAIRS { decompress(&payload)? } else { payload });
    let mut pairs = Vec::new();
    while from.remaining() > 0 {
        pairs.push((from.bytes()?, from.bytes()?));
    }
    Ok(pairs)
}

/// Compresses an unsealed block of pairs, if that makes it shorter.
fn compress(block: Vec<u8>) -> Vec<u8> {
    let (frame, pairs) = block.split_at(FRAME_BYTES);
    if !COMPRESSED_BYTES.contains(&pairs.len()) {
        return block;
    }
    let payload = lz4::block::compress(pairs, None, true).expect("the pairs aren't too long for LZ4");
    if payload.len() < pairs.len() { [&[COMPRESSED_PAIRS], &frame[1..], &payload].concat() } else { block }
}

fn decompress(payload: &[u8]) -> Result<Bytes, DecodeError> {
    const MALFORMED: DecodeError = DecodeError::Invalid("its compressed pairs are malformed");
    let len = u32::from_le_bytes(*payload.first_chunk().ok_or(MALFORMED)?) as usize;
    if !COMPRESSED_BYTES.contains(&len) || len > payload.len() * COMPRESSION_RATIO_MAX {
        return Err(MALFORMED);
    }
    match lz4::block::decompress(payload, None) {
        Ok(pairs) if pairs.len() == len => Ok(pairs.into()),
        _ => Err(MALFORMED),
    }
}

/// Completes a block: fills in its length and appends its checksum.
pub(crate) fn seal(mut block: Vec<u8>) -> Bytes {
    let len = (block.len() - FRAME_BYTES) as u32;
    block[5..FRAME_BYTES].copy_from_slice(&len.to_le_bytes());
    let checksum = xxh3_64(&block);
    block.put_u64_le(checksum);
    block.into()
}
