//! The `CURRENT` file, a sealed record (see `docs/internals/formats.md`) that names the active
//! generation.
//!
//! Any other generation in the directory is either an uninstalled snapshot or a replaced state.

use std::{fs, io, path::Path};

use pontoon_kv::{GroupId, Index};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    directory::FORMAT_VERSION,
    disk::{self, SealError},
    state::OpenError,
};

const MAGIC: &[u8; 8] = b"PNTNCURR";
const CURRENT: &str = "CURRENT";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Current {
    pub(super) generation: u64,
    /// Last log index of the snapshot that the generation started with, or 0. A state that ends
    /// before this index is corrupt.
    pub(super) base: Index,
}

impl Current {
    /// Reads the file `CURRENT`. Returns `None` if it doesn't exist.
    pub(super) fn read(directory: &Path, group: GroupId) -> Result<Option<Current>, OpenError> {
        let path = directory.join(CURRENT);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(OpenError::io(&path)(error)),
        };
        let corrupt = |reason: String| OpenError::Corrupt { path: path.clone(), reason };
        let body = disk::unseal(MAGIC, FORMAT_VERSION, &bytes).map_err(|error| match error {
            SealError::Corrupt => corrupt("it does not match its checksum".to_owned()),
            SealError::Unsupported(version) => OpenError::Unsupported { path: path.clone(), version },
        })?;
        let numbers: Vec<u64> = body.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        match numbers[..] {
            [owner, generation, base] if owner == group.0 => {
                Ok(Some(Current { generation, base: Index(base) }))
            }
            [owner, _, _] => Err(corrupt(format!("it belongs to group {owner}, not to group {group}"))),
            _ => Err(corrupt("it has the wrong length".to_owned())),
        }
    }

    /// Checks that the generation's state reaches `base`.
    pub(super) fn check(self, generation: &Path, applied: Index) -> Result<(), OpenError> {
        if applied >= self.base {
            return Ok(());
        }
        let reason = format!("it ends at entry {applied}, before the snapshot of entry {}", self.base);
        Err(OpenError::Corrupt { path: generation.to_owned(), reason })
    }

    /// Writes the file `CURRENT` atomically and durably.
    pub(super) fn write(self, directory: &Path, group: GroupId) -> io::Result<()> {
        let body: Vec<u8> =
            [group.0, self.generation, self.base.0].iter().flat_map(|number| number.to_le_bytes()).collect();
        disk::replace_file(&directory.join(CURRENT), &disk::seal(MAGIC, FORMAT_VERSION, &body))
    }
}

/// Checks that the tree's manifest exists and matches the checksum in the tree's file `current`,
/// which the tree itself doesn't check. (The tree itself detects a missing or truncated table when
/// it's opened, and a corrupt block when the block is read.)
pub(super) fn check_manifest(generation: &Path) -> Result<(), OpenError> {
    // The file contains the manifest's version (u64), its XXH3-128, and the kind of checksum (0).
    let current = generation.join("current");
    let corrupt =
        |path: &Path, reason: &str| OpenError::Corrupt { path: path.to_owned(), reason: reason.to_owned() };
    let bytes = match fs::read(&current) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(corrupt(&current, "it is missing"));
        }
        Err(error) => return Err(OpenError::io(&current)(error)),
    };
    let bytes: &[u8; 25] = bytes[..].try_into().map_err(|_| corrupt(&current, "it has the wrong length"))?;
    let version = u64::from_le_bytes(bytes[..8].try_into().expect("eight bytes"));
    let checksum = u128::from_le_bytes(bytes[8..24].try_into().expect("sixteen bytes"));
    let manifest = generation.join(format!("v{version}"));
    match fs::read(&manifest) {
        Ok(contents) if bytes[24] == 0 && xxh3_128(&contents) == checksum => Ok(()),
        Ok(_) => Err(corrupt(&manifest, "it does not match its checksum")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(corrupt(&manifest, "it is missing")),
        Err(error) => Err(OpenError::io(&manifest)(error)),
    }
}
