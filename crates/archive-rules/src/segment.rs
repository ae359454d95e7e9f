//! Encodes and decodes log segments, as specified under "Archive" in `docs/internals/formats.md`.

use std::{fmt, iter};

use bytes::{Buf, BufMut, Bytes};
use pontoon_kv::{ClusterId, DecodeError, Encoding, Entries, Entry, Index, Term};
use pontoon_resp::cluster::{ShardId, Slot};

use super::Moment;

const MAGIC: &[u8; 8] = b"PNTNALOG";
const VERSION: u32 = 5;

/// Identifies the shard that an archive belongs to. `Display` formats it as the archive's
/// directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shard {
    /// The cluster that the shard is part of.
    pub cluster: ClusterId,
    /// The shard's id, which is its first slot.
    pub id: ShardId,
}

/// The source of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// The shard whose log the segment contains.
    pub shard: Shard,
    /// A random per-process id, which keeps the object names of concurrent archivers distinct.
    pub archiver: u64,
    /// The Pontoon version of the server that sent the entries.
    pub binary_version: String,
}

/// A run of committed log entries.
///
/// Invariants:
///
/// - There is at least one entry, and the indexes are consecutive.
/// - Terms and timestamps never decrease, and all entries share one clock offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    pub(super) previous: Moment,
    pub(super) offset_ms: i64,
    pub(super) entries: Vec<Entry>,
}

/// Why a segment can't be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SegmentError {
    /// The magic number is wrong or the header is malformed.
    #[error("it isn't a log segment")]
    NotASegment,
    /// The segment has this unsupported format version.
    #[error(
        "its format version is {0}, but this binary supports version {VERSION}: {advice}",
        advice = if *.0 > VERSION { "run a newer Pontoon" } else { pontoon_kv::EARLIER_BUILD_ADVICE }
    )]
    Version(u32),
    /// The entries are malformed, missing or out of order.
    #[error("its entries are corrupt: {0}")]
    Entries(#[from] DecodeError),
}

impl fmt::Display for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.cluster, self.id)
    }
}

impl Segment {
    /// Returns the entries in log order. The slice is never empty.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The moment of one of this segment's entries.
    pub fn moment(&self, entry: &Entry) -> Moment {
        Moment::new(entry.index, entry.term, entry.clock, self.offset_ms)
    }

    /// Returns the entry immediately before this segment.
    pub fn previous(&self) -> Moment {
        self.previous
    }

    /// Returns the position and time of the first entry.
    pub fn first(&self) -> Moment {
        self.moment(&self.entries[0])
    }

    /// Returns the position and time of the last entry.
    pub fn last(&self) -> Moment {
        self.moment(&self.entries[self.entries.len() - 1])
    }

    /// Serializes the segment and its origin, without compression or encryption.
    pub fn encode(self, origin: &Origin) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.put_u32_le(VERSION);
        out.put_u64_le(origin.shard.cluster.0);
        out.put_u16_le(origin.shard.id.0.number());
        out.put_u64_le(origin.archiver);
        out.put_u64_le(self.previous.index.0);
        out.put_u64_le(self.previous.term.0);
        out.put_u64_le(self.previous.unix_ms);
        out.put_i64_le(self.previous.offset_ms);
        out.put_i64_le(self.offset_ms);
        out.put_u32_le(origin.binary_version.len() as u32);
        out.put_slice(origin.binary_version.as_bytes());
        Entries(self.entries).write(&mut out);
        out
    }

    /// Parses the output of [`Segment::encode`].
    ///
    /// # Errors
    ///
    /// Fails if the input is malformed, has another format version, or violates a segment's
    /// invariants.
    pub fn decode(mut bytes: Bytes) -> Result<(Origin, Segment), SegmentError> {
        if !bytes.starts_with(MAGIC) {
            return Err(SegmentError::NotASegment);
        }
        bytes.advance(MAGIC.len());
        let version = bytes.try_get_u32_le().map_err(|_| SegmentError::NotASegment)?;
        if version != VERSION {
            return Err(SegmentError::Version(version));
        }
        let (origin, previous, offset_ms) = read_header(&mut bytes).ok_or(SegmentError::NotASegment)?;
        let mut from = pontoon_kv::codec::Decoder::new(bytes);
        let Entries(entries) = Entries::read(&mut from)?;
        from.finish()?;
        let positions = entries.iter().map(|entry| (entry.index.0, entry.term));
        let is_ordered = iter::once((previous.index.0, previous.term))
            .chain(positions)
            .is_sorted_by(|before, after| before.0.checked_add(1) == Some(after.0) && before.1 <= after.1);
        if entries.is_empty() || !is_ordered || !entries.is_sorted_by_key(|entry| entry.clock) {
            return Err(DecodeError::Invalid("they are incomplete or out of order").into());
        }
        Ok((origin, Segment { previous, offset_ms, entries }))
    }
}

fn read_header(bytes: &mut Bytes) -> Option<(Origin, Moment, i64)> {
    let cluster = ClusterId(bytes.try_get_u64_le().ok()?);
    let shard = Shard { cluster, id: ShardId(Slot::new(bytes.try_get_u16_le().ok()?)?) };
    let archiver = bytes.try_get_u64_le().ok()?;
    let previous = Moment {
        index: Index(bytes.try_get_u64_le().ok()?),
        term: Term(bytes.try_get_u64_le().ok()?),
        unix_ms: bytes.try_get_u64_le().ok()?,
        offset_ms: bytes.try_get_i64_le().ok()?,
    };
    let offset_ms = bytes.try_get_i64_le().ok()?;
    let length = bytes.try_get_u32_le().ok()? as usize;
    let binary_version = str::from_utf8(bytes.get(..length)?).ok()?.to_owned();
    bytes.advance(length);
    Some((Origin { shard, archiver, binary_version }, previous, offset_ms))
}
