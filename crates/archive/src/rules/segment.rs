//! Segments: the objects that contain the log.

use std::{fmt, iter};

use bytes::{Buf, BufMut, Bytes};
use pontoon_kv::{ClusterId, DecodeError, Encoding, Entries, Entry, Index, Term};
use pontoon_resp::cluster::{ShardId, Slot};

use super::Moment;

const MAGIC: &[u8; 8] = b"PNTNALOG";
const VERSION: u32 = 4;

/// The owner of an archive: one Raft group of a cluster. `Display` gives its directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shard {
    pub cluster: ClusterId,
    pub id: ShardId,
}

/// The source of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    pub shard: Shard,
    /// Random bits of the archiver's process, which give its objects their own names.
    pub archiver: u64,
    /// Version of the server that has sent the entries.
    pub program: String,
}

/// Committed log entries.
///
/// Invariants:
/// - There's at least one entry, and each index is one higher than the previous one.
/// - Neither term nor clock goes back, and the clock has the same offset after each entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    pub(super) previous: Moment,
    pub(super) offset_ms: i64,
    pub(super) entries: Vec<Entry>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SegmentError {
    #[error("it isn't a segment of a log")]
    NotASegment,
    #[error(
        "its format version is {0}, and this program knows version {VERSION}: use the build that wrote it"
    )]
    Version(u32),
    #[error("its entries are corrupt: {0}")]
    Entries(#[from] DecodeError),
}

impl fmt::Display for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.cluster, self.id)
    }
}

impl Segment {
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The moment of one of this segment's entries.
    pub fn moment(&self, entry: &Entry) -> Moment {
        Moment::new(entry.index, entry.term, entry.clock, self.offset_ms)
    }

    /// The entry that this segment continues.
    pub fn previous(&self) -> Moment {
        self.previous
    }

    pub fn first(&self) -> Moment {
        self.moment(&self.entries[0])
    }

    pub fn last(&self) -> Moment {
        self.moment(&self.entries[self.entries.len() - 1])
    }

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
        out.put_u32_le(origin.program.len() as u32);
        out.put_slice(origin.program.as_bytes());
        Entries(self.entries).write(&mut out);
        out
    }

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
    let program = str::from_utf8(bytes.get(..length)?).ok()?.to_owned();
    bytes.advance(length);
    Some((Origin { shard, archiver, program }, previous, offset_ms))
}
