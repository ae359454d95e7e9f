//! Verifies a table file against the checksums that it contains.
//!
//! The manifest's checksum of a whole file can't prove corruption, because lsm-tree 3.1.14 gets it
//! wrong after a short write: its writer hashes the whole buffer even if the file takes only part
//! of it, and then hashes the rest again. The file's own checksums cover every byte, too:
//!
//! ```text
//! sections  blocks with a checksummed header and payload, or the table's version (3)
//! contents  "TOC!", count (u32), and per section: offset, length (u64), name length (u16), name
//! trailer   "SFA!", 1, 0, and the contents' XXH3-128, offset and length (u64), little-endian
//! ```

use std::{
    fs::File,
    io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom},
    os::unix::fs::FileExt,
    path::Path,
};

use bytes::Buf;
use lsm_tree::{coding::Decode, table::block::Header};
use xxhash_rust::xxh3::xxh3_128;

use super::OpenError;

const TRAILER_START: &[u8] = b"SFA!\x01\x00";
const TRAILER_BYTES: usize = TRAILER_START.len() + 16 + 8 + 8;

/// Verifies every byte of a table. A missing file passes, because a compaction has replaced it.
pub(crate) fn verify(path: &Path) -> Result<(), OpenError> {
    match File::open(path).and_then(|file| verify_sections(&file)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.map_err(OpenError::tree(path)),
    }
}

pub(super) fn verify_sections(file: &File) -> io::Result<()> {
    let contents = read_contents(file)?;
    let mut entries = contents.get(8..).unwrap_or_default();
    let mut reader = BufReader::with_capacity(64 << 10, file);
    while !entries.is_empty() {
        reader.seek(SeekFrom::Start(entries.try_get_u64_le()?))?;
        let mut section = reader.by_ref().take(entries.try_get_u64_le()?);
        let name_bytes = usize::from(entries.try_get_u16_le()?);
        if entries.split_off(..name_bytes) == Some(b"table_version") {
            let mut version = [0];
            section.read_exact(&mut version)?;
            require(version == [3], "its version is invalid")?;
        }
        while section.limit() > 0 {
            verify_block(&mut section)?;
        }
    }
    Ok(())
}

fn read_contents(file: &File) -> io::Result<Vec<u8>> {
    let end = file.metadata()?.len().saturating_sub(TRAILER_BYTES as u64);
    let mut trailer = [0; TRAILER_BYTES];
    file.read_exact_at(&mut trailer, end)?;
    let (start, mut fields) = trailer.split_at(TRAILER_START.len());
    let checksum = fields.get_u128_le();
    let offset = fields.get_u64_le();
    let length = fields.get_u64_le();
    require(start == TRAILER_START && offset.checked_add(length) == Some(end), "its trailer is invalid")?;
    let mut contents = vec![0; length as usize];
    file.read_exact_at(&mut contents, offset)?;
    require(xxh3_128(&contents) == checksum, "its table of contents doesn't match its checksum")?;
    Ok(contents)
}

fn verify_block(section: &mut impl Read) -> io::Result<()> {
    let header = Header::decode_from(section).map_err(|error| match error {
        lsm_tree::Error::Io(error) => error,
        _ => io::Error::new(ErrorKind::InvalidData, "a block's header is invalid"),
    })?;
    let mut payload = vec![0; header.data_length as usize];
    section.read_exact(&mut payload)?;
    require(xxh3_128(&payload) == header.checksum.into_u128(), "a block doesn't match its checksum")
}

fn require(is_valid: bool, reason: &str) -> io::Result<()> {
    if is_valid { Ok(()) } else { Err(io::Error::new(ErrorKind::InvalidData, reason)) }
}
