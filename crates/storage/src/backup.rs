//! Backup files: a header, and a snapshot of the state. `docs/formats.md`, section "Backup file",
//! describes the bytes.

mod state;

use std::{
    fs::File,
    io::{self, BufReader, Read, Seek},
    path::Path,
};

use bytes::{Buf, BufMut, Bytes};
use pontoon_kv::{
    Applied, ClusterId, Findings, GroupId, Reader, SnapshotError, SnapshotReader, StoreError,
    snapshot::{FRAME_BYTES, Part, block_len},
};
use pontoon_resp::cluster::{Slot, SlotRange};

use self::state::{BackupState, Place};
use crate::disk::{self, SealError};

const MAGIC: &[u8; 8] = b"PNTNBKUP";
/// Begins the backup of one of several shards, whose header has a [`ShardOrigin`].
const SHARD_MAGIC: &[u8; 8] = b"PNTNSHRD";
const VERSION: u32 = 6;
/// The previous version, which differs only in that no block is compressed.
const UNCOMPRESSED_VERSION: u32 = 5;

/// Lengths of the header before a sealed record's body, and of the checksum after it.
const SEAL_BYTES: (usize, usize) = (16, 8);
const HEADER_BYTES_MAX: usize = 4 << 10;
/// Maximum length of a block in a backup. The writer ends a block once it has 256 KiB, and a record
/// has at most about 1 MiB. So a longer block is corrupt.
const BLOCK_BYTES_MAX: usize = 8 << 20;

/// Header of a backup file, which tells where the backup comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    pub cluster: String,
    /// Unix time in milliseconds.
    pub time_ms: u64,
    /// Version of the server that made the backup.
    pub program: String,
    /// `None`: the backup has all slots.
    pub shard: Option<ShardOrigin>,
}

/// The cluster and the slots of the backup of one of several shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardOrigin {
    pub cluster_id: ClusterId,
    pub slots: SlotRange,
}

impl ShardOrigin {
    /// Returns `None` for the state of a cluster that has never split.
    ///
    /// # Errors
    ///
    /// The state can't be read.
    pub fn of(state: &dyn Reader) -> Result<Option<ShardOrigin>, StoreError> {
        let (cluster_id, slots) = pontoon_kv::shard_of(state)?;
        Ok(cluster_id.filter(|_| slots != SlotRange::ALL).map(|cluster_id| ShardOrigin { cluster_id, slots }))
    }

    fn read(body: &mut &[u8]) -> Option<ShardOrigin> {
        let cluster_id = ClusterId(body.try_get_u64_le().ok()?);
        let mut slot = || Slot::new(body.try_get_u16_le().ok()?);
        let slots = SlotRange { first: slot()?, last: slot()? };
        (slots.first <= slots.last).then_some(ShardOrigin { cluster_id, slots })
    }
}

/// Reason why a backup can't be used. Each message follows "cannot use the backup FILE: ".
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("it isn't one: choose a file that `pontoon backup` wrote")]
    NotABackup,
    #[error("its format version is {0}, and this program knows version {VERSION}: run a newer Pontoon")]
    Newer(u32),
    #[error(
        "it has format version {0} of an older, unreleased build, and this program knows version {VERSION}: \
         restore it with that build, and copy the keys with DUMP and RESTORE"
    )]
    Older(u32),
    #[error("its header is corrupt: use another backup")]
    CorruptHeader,
    #[error("it is corrupt: use another backup ({0})")]
    Corrupt(#[from] SnapshotError),
    #[error(
        "it is cut off, perhaps because copying it was interrupted: copy it again, or use another backup"
    )]
    Truncated,
    #[error("other bytes follow its end: use another backup")]
    Trailing,
    /// The checksums are right, but records that the whole cluster needs are corrupt.
    #[error("its contents are corrupt: use another backup ({0})")]
    State(#[from] StoreError),
    #[error("reading it failed: check its path and its permissions ({0})")]
    Io(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Error::Truncated,
            _ => Error::Io(error),
        }
    }
}

impl Header {
    /// The first bytes of a backup file. The blocks of a snapshot follow them.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut body = Vec::new();
        if let Some(ShardOrigin { cluster_id, slots }) = self.shard {
            body.put_u64_le(cluster_id.0);
            body.put_u16_le(slots.first.number());
            body.put_u16_le(slots.last.number());
        }
        body.put_u64_le(self.time_ms);
        body.put_u16_le(u16::try_from(self.program.len()).expect("a version is short"));
        body.put_slice(self.program.as_bytes());
        body.put_slice(self.cluster.as_bytes());
        disk::seal(if self.shard.is_some() { SHARD_MAGIC } else { MAGIC }, VERSION, &body)
    }

    /// The slots whose keys are in the backup.
    pub fn slots(&self) -> SlotRange {
        self.shard.map_or(SlotRange::ALL, |shard| shard.slots)
    }

    fn read(input: &mut impl Read) -> Result<Header, Error> {
        let mut record = vec![0; SEAL_BYTES.0];
        input.read_exact(&mut record)?;
        let magic = [MAGIC, SHARD_MAGIC]
            .into_iter()
            .find(|magic| record.starts_with(*magic))
            .ok_or(Error::NotABackup)?;
        let length = u32::from_le_bytes(record[12..].try_into().expect("four bytes")) as usize;
        if length > HEADER_BYTES_MAX {
            return Err(Error::CorruptHeader);
        }
        record.resize(SEAL_BYTES.0 + length + SEAL_BYTES.1, 0);
        input.read_exact(&mut record[SEAL_BYTES.0..])?;
        let body = disk::unseal(magic, UNCOMPRESSED_VERSION, &record)
            .or_else(|_| disk::unseal(magic, VERSION, &record));
        let body = body.map_err(|error| match error {
            SealError::Corrupt => Error::CorruptHeader,
            SealError::OtherVersion(version) if version < VERSION => Error::Older(version),
            SealError::OtherVersion(version) => Error::Newer(version),
        })?;
        Header::from_body(body, magic).ok_or(Error::CorruptHeader)
    }

    fn from_body(mut body: &[u8], magic: &[u8; 8]) -> Option<Header> {
        let shard = if magic == SHARD_MAGIC { Some(ShardOrigin::read(&mut body)?) } else { None };
        let time_ms = body.try_get_u64_le().ok()?;
        let program_bytes = body.try_get_u16_le().ok()?;
        let (program, cluster) = body.split_at_checked(program_bytes.into())?;
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
        Some(Header { cluster: text(cluster)?, time_ms, program: text(program)?, shard })
    }
}

/// Reads a backup from its start to its end, and checks each byte.
#[derive(Debug)]
pub struct BackupReader<R> {
    input: R,
    header: Header,
    applied: Applied,
    snapshot: SnapshotReader,
    /// Number of bytes read so far.
    offset: u64,
}

impl<R: Read> BackupReader<R> {
    /// Reads the headers of the backup and of its snapshot.
    ///
    /// # Errors
    ///
    /// The input can't be read, is no backup of this version and group, or a header is corrupt.
    pub fn new(mut input: R, group: GroupId) -> Result<BackupReader<R>, Error> {
        let header = Header::read(&mut input)?;
        let offset = header.to_bytes().len() as u64;
        let snapshot = SnapshotReader::new(group);
        let mut reader = BackupReader { input, header, applied: Applied::default(), snapshot, offset };
        let block = reader.read_block()?;
        if let Part::Header(header) = reader.snapshot.push(block)? {
            reader.applied = header.applied;
        }
        Ok(reader)
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Position of the last log entry that is applied to the state in the backup.
    pub fn applied(&self) -> &Applied {
        &self.applied
    }

    /// Reads the next key-value pairs of the state. Returns `None` at the end of an intact backup.
    ///
    /// # Errors
    ///
    /// The input can't be read, is corrupt or cut off, or goes on after the backup's end.
    pub fn next_pairs(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, Error> {
        let block = self.read_block()?;
        match self.snapshot.push(block)? {
            Part::Pairs(pairs) => Ok(Some(pairs)),
            Part::Header(_) | Part::End if self.input.read(&mut [0])? > 0 => Err(Error::Trailing),
            Part::Header(_) | Part::End => Ok(None),
        }
    }

    /// Hash of the state, as in `DEBUG DIGEST`. Call this after the last pairs.
    pub fn state_hash(&self) -> u128 {
        self.snapshot.state_hash()
    }

    fn read_block(&mut self) -> Result<Bytes, Error> {
        let mut frame = [0; FRAME_BYTES];
        self.input.read_exact(&mut frame)?;
        let length = block_len(&frame);
        if length > BLOCK_BYTES_MAX {
            // The frame without its contents isn't a valid block, so `push` returns an error with
            // the block's number.
            self.snapshot.push(Bytes::copy_from_slice(&frame))?;
        }
        let mut block = vec![0; length];
        block[..FRAME_BYTES].copy_from_slice(&frame);
        self.input.read_exact(&mut block[FRAME_BYTES..])?;
        self.offset += length as u64;
        Ok(block.into())
    }
}

/// Summary of a backup that can be restored.
#[derive(Debug)]
pub struct Verified {
    pub header: Header,
    pub applied: Applied,
    /// Hash of the state, as in `DEBUG DIGEST`.
    pub state_hash: u128,
    /// Length of the file.
    pub bytes: u64,
    pub findings: Findings,
}

/// Checks a whole backup: first its bytes, then the records of the state. Reports the progress as
/// a number that grows to about twice the length of the file.
///
/// # Errors
///
/// Any [`Error`](enum@Error). Corrupt keys are no error: see [`Verified::findings`].
pub fn verify(file: &File, group: GroupId, progress: &dyn Fn(u64)) -> Result<Verified, Error> {
    let (backup, places) = index(file, group, progress)?;
    let loaded = |bytes: u64| progress(backup.offset + bytes.min(backup.offset));
    let findings = pontoon_kv::find_corruption(&BackupState::new(file.try_clone()?, places, &loaded))?;
    let state_hash = backup.snapshot.state_hash();
    Ok(Verified {
        header: backup.header,
        applied: backup.applied,
        state_hash,
        bytes: backup.offset,
        findings,
    })
}

/// Checks the bytes of a backup, and opens its state for reading. Reports the number of bytes that
/// are checked to `progress`.
///
/// # Errors
///
/// Any [`Error`](enum@Error) except [`Error::State`].
pub fn open(path: &Path, group: GroupId, progress: &dyn Fn(u64)) -> Result<impl Reader + use<>, Error> {
    let file = File::open(path)?;
    let (_, places) = index(&file, group, progress)?;
    Ok(BackupState::new(file, places, |_: u64| ()))
}

/// Reads a backup to its end, and returns the positions of its blocks.
fn index<'a>(
    mut file: &'a File,
    group: GroupId,
    progress: &dyn Fn(u64),
) -> Result<(BackupReader<BufReader<&'a File>>, Vec<Place>), Error> {
    file.rewind()?;
    let mut backup = BackupReader::new(BufReader::new(file), group)?;
    let mut places = Vec::new();
    let mut offset = backup.offset;
    while let Some(pairs) = backup.next_pairs()? {
        // Copies the key, because a slice would keep the whole block in memory.
        let first_key = pairs.first().map(|(key, _)| Bytes::copy_from_slice(key)).unwrap_or_default();
        places.push(Place { first_key, offset, length: (backup.offset - offset) as usize });
        offset = backup.offset;
        progress(offset);
    }
    Ok((backup, places))
}
