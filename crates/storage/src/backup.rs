//! Reads and verifies backup files, which consist of a header followed by a state snapshot.
//!
//! The format is specified under "Backup file" in `docs/internals/formats.md`.

mod state;

use std::{
    fs::File,
    io::{self, BufReader, Read, Seek},
    path::Path,
};

use bytes::{Buf, BufMut, Bytes};
use pontoon_kv::{
    AdminState, Applied, ClusterId, DecodeError, EARLIER_BUILD_ADVICE, Findings, GroupId, Levels, MemStore,
    Reader, SnapshotError, SnapshotReader, StoreError,
    snapshot::{FRAME_BYTES, Part, block_len},
};
use pontoon_resp::cluster::{Slot, SlotRange};

use self::state::{BackupState, Place};
use crate::disk::{self, SealError, UnsupportedVersion};

const MAGIC: &[u8; 8] = b"PNTNBKUP";
/// Magic number of a per-shard backup, whose header includes a [`ShardOrigin`].
const SHARD_MAGIC: &[u8; 8] = b"PNTNSHRD";
const VERSION: u32 = 7;

/// Lengths of the header before a sealed record's body, and of the checksum after it.
const SEAL_BYTES: (usize, usize) = (16, 8);
const HEADER_BYTES_MAX: usize = 4 << 10;
/// A longer block is corrupt. Version 0.1.0 could write and restore blocks up to this length.
const BLOCK_BYTES_MAX: usize = 8 << 20;
const _: () = assert!(BLOCK_BYTES_MAX >= pontoon_kv::snapshot::BLOCK_BYTES_MAX);

/// The header of a backup file, which records where and when the backup was taken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The name of the cluster that was backed up.
    pub cluster: String,
    /// When the backup was taken, in Unix milliseconds.
    pub time_ms: u64,
    /// Version of the server that made the backup.
    pub binary_version: String,
    /// The shard that was backed up, or `None` if the backup covers all slots.
    pub shard: Option<ShardOrigin>,
}

/// Identifies the shard that a per-shard backup was taken from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardOrigin {
    /// The cluster that the shard belongs to.
    pub cluster_id: ClusterId,
    /// The slots that the shard owned at the time of the backup.
    pub slots: SlotRange,
}

impl ShardOrigin {
    /// Reads the origin from a state. Returns `None` if the cluster has never been split.
    ///
    /// # Errors
    ///
    /// Fails if the state can't be read.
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

/// Why a backup can't be used. Messages are worded to follow a prefix that names the file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file doesn't start with a backup's magic number.
    #[error("not a Pontoon backup: choose a file written by `pontoon backup`")]
    NotABackup,
    /// The file has a format version or a feature level that this binary doesn't support.
    #[error("{0}")]
    Unsupported(String),
    /// The header is malformed or fails its checksum.
    #[error("its header is corrupt: use another backup")]
    CorruptHeader,
    /// A snapshot block is invalid.
    #[error("it is corrupt: use another backup ({0})")]
    Corrupt(SnapshotError),
    /// The file ends before the snapshot does.
    #[error("it is truncated, possibly by an interrupted copy: copy it again, or use another backup")]
    Truncated,
    /// The file continues past the end of the snapshot.
    #[error("it has unexpected trailing data: use another backup")]
    Trailing,
    /// The checksums match, but cluster-wide records are corrupt or have an earlier build's format.
    #[error(
        "its checksums match, but this build can't read it ({0}): use another backup, or {EARLIER_BUILD_ADVICE}"
    )]
    State(#[source] StoreError),
    /// The file couldn't be opened or read.
    #[error("read failed: check the path and permissions ({0})")]
    Io(io::Error),
}

impl From<SnapshotError> for Error {
    fn from(error: SnapshotError) -> Error {
        match error {
            SnapshotError::Unreadable { error: DecodeError::Version { what, found, known }, .. } => {
                let version = UnsupportedVersion { found: found.into(), supported: known.into() };
                Error::Unsupported(format!("its {what} has {version}"))
            }
            error => Error::Corrupt(error),
        }
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Error {
        match error {
            StoreError::Unsupported(reason) => Error::Unsupported(reason),
            error => Error::State(error),
        }
    }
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
    /// Encodes the header. In a backup file, the snapshot blocks follow immediately.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut body = Vec::new();
        if let Some(ShardOrigin { cluster_id, slots }) = self.shard {
            body.put_u64_le(cluster_id.0);
            body.put_u16_le(slots.first.number());
            body.put_u16_le(slots.last.number());
        }
        body.put_u64_le(self.time_ms);
        body.put_u16_le(u16::try_from(self.binary_version.len()).expect("a version is short"));
        body.put_slice(self.binary_version.as_bytes());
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
        let body = disk::unseal(magic, VERSION, &record);
        let body = body.map_err(|error| match error {
            SealError::Corrupt => Error::CorruptHeader,
            SealError::Unsupported(version) => Error::Unsupported(format!("it has {version}")),
        })?;
        Header::from_body(body, magic).ok_or(Error::CorruptHeader)
    }

    fn from_body(mut body: &[u8], magic: &[u8; 8]) -> Option<Header> {
        let shard = if magic == SHARD_MAGIC { Some(ShardOrigin::read(&mut body)?) } else { None };
        let time_ms = body.try_get_u64_le().ok()?;
        let version_bytes = body.try_get_u16_le().ok()?;
        let (binary_version, cluster) = body.split_at_checked(version_bytes.into())?;
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
        Some(Header { cluster: text(cluster)?, time_ms, binary_version: text(binary_version)?, shard })
    }
}

/// Reads a backup sequentially, verifying checksums as it goes.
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
    /// Reads the backup header and the snapshot header.
    ///
    /// # Errors
    ///
    /// Fails if the input is unreadable, isn't a supported backup of `group`, or has a corrupt
    /// header.
    pub fn new(mut input: R, group: GroupId) -> Result<BackupReader<R>, Error> {
        let header = Header::read(&mut input)?;
        let offset = header.to_bytes().len() as u64;
        let snapshot = SnapshotReader::new(group);
        let mut reader = BackupReader { input, header, applied: Applied::default(), snapshot, offset };
        let block = reader.read_block()?;
        if let Part::Header(header) = reader.snapshot.push(block)? {
            // At an unknown level, any later block or record could be mistaken for corruption.
            Levels::KNOWN
                .check(header.applied.level)
                .map_err(|error| Error::Unsupported(error.to_string()))?;
            reader.applied = header.applied;
        }
        Ok(reader)
    }

    /// Returns the backup's header.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the position of the last log entry included in the backup.
    pub fn applied(&self) -> &Applied {
        &self.applied
    }

    /// Reads the next block of key-value pairs. Returns `None` at the end of an intact backup.
    ///
    /// # Errors
    ///
    /// Fails if the input is unreadable, corrupt or truncated, or has trailing data.
    pub fn next_pairs(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, Error> {
        let block = self.read_block()?;
        match self.snapshot.push(block)? {
            Part::Pairs(pairs) => Ok(Some(pairs)),
            Part::Header(_) | Part::End if self.input.read(&mut [0])? > 0 => Err(Error::Trailing),
            Part::Header(_) | Part::End => Ok(None),
        }
    }

    /// Reads the rest of the backup, and keeps only its administrative records, such as the users.
    ///
    /// # Errors
    ///
    /// Fails if [`next_pairs`](Self::next_pairs) fails, or one of those records is corrupt.
    pub fn into_admin_state(mut self) -> Result<AdminState, Error> {
        let mut records = Vec::new();
        while let Some(pairs) = self.next_pairs()? {
            records.extend(pairs.into_iter().filter(|(key, _)| AdminState::includes(key)));
        }
        Ok(AdminState::open(Levels::KNOWN, &MemStore::from_pairs(records)?, &self.applied)?)
    }

    /// Returns the state hash, as reported by `DEBUG DIGEST`. Only valid once all pairs have been
    /// read.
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
    /// Where and when the backup was taken.
    pub header: Header,
    /// The position of the last log entry included in the backup.
    pub applied: Applied,
    /// Hash of the state, as in `DEBUG DIGEST`.
    pub state_hash: u128,
    /// The file size.
    pub bytes: u64,
    /// The result of checking the records, including any corrupt keys.
    pub findings: Findings,
}

/// Verifies a backup in two passes: first the checksums, then the records. `progress` receives a
/// byte count that ends at about twice the file size.
///
/// # Errors
///
/// Can return any [`Error`](enum@Error). Corrupt keys don't fail the verification; they are
/// reported in [`Verified::findings`].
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

/// Verifies a backup's checksums and opens it for random access. `progress` receives the number of
/// bytes verified so far.
///
/// # Errors
///
/// Can return any [`Error`](enum@Error) except [`Error::State`].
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
