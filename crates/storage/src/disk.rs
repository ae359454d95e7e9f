//! File system helpers: locking, atomic replacement, and checksummed ("sealed") records.

use std::{
    fmt,
    fs::{self, File, TryLockError},
    io::{self, Write},
    path::Path,
    time::SystemTime,
};

use nix::sys::statvfs::statvfs;
use pontoon_kv::EARLIER_BUILD_ADVICE;
use xxhash_rust::xxh3::xxh3_64;

/// Name of a directory's lock file.
pub(crate) const LOCK: &str = "LOCK";

/// Locks a directory until the returned file is dropped. Returns `None` if another process has
/// locked it.
pub(crate) fn lock(directory: &Path) -> io::Result<Option<File>> {
    let file = File::options().create(true).truncate(false).write(true).open(directory.join(LOCK))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Makes the creation, renaming and removal of files in a directory durable.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Tests whether a directory's disk responds: sets the directory's modification time, and waits
/// until that's durable. If another user owns the directory, nothing is written.
pub(crate) fn touch_directory(path: &Path) -> io::Result<()> {
    let directory = File::open(path)?;
    match directory.set_modified(SystemTime::now()) {
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Err(error),
        _ => directory.sync_all(),
    }
}

/// Replaces a file atomically and durably: after a crash it has either the old or the new contents.
pub(crate) fn replace_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let directory = path.parent().expect("a file of the data directory has a parent");
    let temporary = path.with_extension(TEMPORARY);
    let mut file = File::create(&temporary)?;
    file.write_all(contents)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&temporary, path)?;
    sync_directory(directory)
}

/// Returns the disk space available to this process on the file system that holds `directory`.
#[allow(clippy::useless_conversion, reason = "block counts have 32 bits on macOS")]
pub(crate) fn free_bytes(directory: &Path) -> io::Result<u64> {
    let disk = statvfs(directory)?;
    Ok(u64::from(disk.blocks_available()) * disk.fragment_size())
}

/// Returns the total size of the files in a directory and its subdirectories.
pub(crate) fn used_bytes(directory: &Path) -> io::Result<u64> {
    let bytes = |entry: fs::DirEntry| match entry.metadata()? {
        found if found.is_dir() => used_bytes(&entry.path()),
        found => Ok(found.len()),
    };
    fs::read_dir(directory)?.map(|entry| bytes(entry?)).sum()
}

/// Whether an error means that this machine has run out of disk space, memory or open files.
pub fn has_run_out(error: &io::Error) -> bool {
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    let out_of_files = matches!(error.raw_os_error(), Some(ENFILE | EMFILE));
    let kinds = [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded, io::ErrorKind::OutOfMemory];
    out_of_files || kinds.contains(&error.kind())
}

/// Extension of the temporary file that [`replace_file`] writes.
pub(crate) const TEMPORARY: &str = "tmp";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SealError {
    /// The record is too short, has another magic number, or doesn't match its checksum.
    Corrupt,
    /// The record is intact, but has another format version.
    Unsupported(UnsupportedVersion),
}

/// The format version of an intact file that this binary can't read. `Display` gives the rest of a
/// sentence that begins with "the file has".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnsupportedVersion {
    /// The file's version.
    pub found: u64,
    /// The version that this binary reads and writes.
    pub supported: u64,
}

impl fmt::Display for UnsupportedVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let UnsupportedVersion { found, supported } = self;
        let advice = if found > supported { "run a newer Pontoon" } else { EARLIER_BUILD_ADVICE };
        write!(f, "format version {found}, but this binary supports version {supported}: {advice}")
    }
}

/// Frames a small record with a version and a checksum: `docs/internals/formats.md`, section
/// "Sealed records".
pub(crate) fn seal(magic: &[u8; 8], version: u32, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).expect("sealed records are small");
    let mut record = Vec::with_capacity(body.len() + FRAME_BYTES);
    record.extend_from_slice(magic);
    record.extend_from_slice(&version.to_le_bytes());
    record.extend_from_slice(&length.to_le_bytes());
    record.extend_from_slice(body);
    let checksum = xxh3_64(&record);
    record.extend_from_slice(&checksum.to_le_bytes());
    record
}

/// Checks a sealed record, and returns its body.
pub(crate) fn unseal<'a>(magic: &[u8; 8], version: u32, record: &'a [u8]) -> Result<&'a [u8], SealError> {
    if record.len() < FRAME_BYTES || !record.starts_with(magic) {
        return Err(SealError::Corrupt);
    }
    let (sealed, checksum) = record.split_at(record.len() - 8);
    if xxh3_64(sealed).to_le_bytes() != checksum {
        return Err(SealError::Corrupt);
    }
    let (head, body) = sealed.split_at(16);
    let found = u32::from_le_bytes(head[8..12].try_into().expect("four bytes"));
    let length = u32::from_le_bytes(head[12..16].try_into().expect("four bytes"));
    if found != version {
        return Err(SealError::Unsupported(UnsupportedVersion {
            found: found.into(),
            supported: version.into(),
        }));
    }
    if length as usize != body.len() {
        return Err(SealError::Corrupt);
    }
    Ok(body)
}

/// Framing overhead of a sealed record.
const FRAME_BYTES: usize = 8 + 4 + 4 + 8;

#[cfg(test)]
mod tests {
    use super::*;

    const MAGIC: &[u8; 8] = b"PNTNTEST";

    #[test]
    fn any_corruption_of_a_sealed_record_is_detected() {
        let record = seal(MAGIC, 1, b"body");
        assert_eq!(unseal(MAGIC, 1, &record), Ok(&b"body"[..]));
        for bit in 0..record.len() * 8 {
            let mut corrupt = record.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(unseal(MAGIC, 1, &corrupt), Err(SealError::Corrupt), "bit {bit}");
        }
        for length in 0..record.len() {
            assert_eq!(unseal(MAGIC, 1, &record[..length]), Err(SealError::Corrupt), "length {length}");
        }
    }

    #[test]
    fn a_newer_record_is_not_reported_as_corrupt() {
        let version = UnsupportedVersion { found: 2, supported: 1 };
        assert_eq!(unseal(MAGIC, 1, &seal(MAGIC, 2, b"body")), Err(SealError::Unsupported(version)));
    }
}
