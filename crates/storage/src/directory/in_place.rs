//! Replaces the contents of a data directory without leaving its volume, and keeps the old files.
//!
//! The old files are only ever renamed, and not before the new ones are durable:
//!
//! | step | the old files are in | a server |
//! | --- | --- | --- |
//! | 1. Write the new files to `unfinished`. | the directory itself | starts from the old files |
//! | 2. Move the old files aside. | there, or in `before-recovery.tmp` | refuses to start |
//! | 3. Move the new files into place. | `before-recovery` | refuses to start |
//! | 4. Move the new `identity` into place. | `before-recovery` | starts from the new files |
//!
//! After a crash, the next attempt completes step 2 if it has begun, and then starts over.
//!
//! A repeated recovery already has the old files aside, so its step 2 deletes the earlier result.

use std::{
    fs::{self, File},
    io::ErrorKind,
    path::{Path, PathBuf},
};

use super::{DirectoryError, IDENTITY, LOG, PROGRESS, RUNNING, STATE, failed};
use crate::disk;

/// The subdirectory in which a recovery in place keeps the old files. It's a valid data directory.
pub const BEFORE_RECOVERY: &str = "before-recovery";
pub(super) const MOVING: &str = "before-recovery.tmp";

/// The entries of a data directory. Without `identity`, no version of the server starts, so that
/// file is the first to go.
const ENTRIES: [&str; 5] = [IDENTITY, LOG, STATE, PROGRESS, RUNNING];

/// A data directory that is locked for a recovery in place.
#[derive(Debug)]
pub struct InPlace {
    pub(super) path: PathBuf,
    /// Whether an earlier attempt has already moved the old files.
    is_repeated: bool,
    _lock: File,
}

impl InPlace {
    /// Locks a stopped server's directory. With `again`, the recovery will discard the result of a
    /// completed one, including all writes since, and start from the same old files.
    ///
    /// # Errors
    ///
    /// Fails if the directory has no data, is in use or keeps some files elsewhere, or if it has
    /// been recovered before and `again` is false, or vice versa.
    pub fn lock(path: &Path, again: bool) -> Result<InPlace, DirectoryError> {
        let has = |name| exists(&path.join(name));
        if !(has(IDENTITY)? || has(MOVING)? || has(BEFORE_RECOVERY)?) {
            return Err(DirectoryError::NoData(path.to_owned()));
        }
        let lock = disk::lock(path).map_err(failed(&path.join(disk::LOCK)))?;
        let lock = lock.ok_or_else(|| DirectoryError::Locked(path.to_owned()))?;
        if let Some(name) = [LOG, STATE].into_iter().find(|name| is_elsewhere(path, name)) {
            return Err(DirectoryError::Elsewhere(path.join(name)));
        }
        if has(MOVING)? {
            move_aside(path)?;
        }
        match has(BEFORE_RECOVERY)? {
            // These old files may be from a disaster months ago.
            true if has(IDENTITY)? && !again => Err(DirectoryError::Recovered(path.to_owned())),
            false if again => Err(DirectoryError::NotRecovered(path.to_owned())),
            is_repeated => Ok(InPlace { path: path.to_owned(), is_repeated, _lock: lock }),
        }
    }

    /// The directory that currently has the old files.
    pub(crate) fn old_files(&self) -> PathBuf {
        if self.is_repeated { self.path.join(BEFORE_RECOVERY) } else { self.path.clone() }
    }

    /// The size of the files that an earlier attempt has moved into place.
    pub(super) fn earlier_result_bytes(&self) -> u64 {
        let bytes = |name| disk::used_bytes(&self.path.join(name)).unwrap_or(0);
        if self.is_repeated { bytes(LOG) + bytes(STATE) } else { 0 }
    }

    /// Makes way for the new files.
    pub(super) fn vacate(&self) -> Result<(), DirectoryError> {
        if !self.is_repeated {
            return move_aside(&self.path);
        }
        for name in ENTRIES {
            remove(&self.path.join(name))?;
            sync(&self.path)?;
        }
        Ok(())
    }
}

/// Whether a subdirectory is a mount point, which can't be moved, or a link, which moving may
/// break.
fn is_elsewhere(path: &Path, name: &str) -> bool {
    // A bind mount can have its parent's device number. But a rename compares the mounts before it
    // looks for the file.
    let probe = fs::rename(path.join(name).join("no-such-file"), path.join("no-such-file"));
    path.join(name).is_symlink() || probe.is_err_and(|error| error.kind() == ErrorKind::CrossesDevices)
}

fn move_aside(path: &Path) -> Result<(), DirectoryError> {
    let aside = path.join(MOVING);
    fs::create_dir_all(&aside).map_err(failed(&aside))?;
    sync(path)?;
    for name in ENTRIES {
        let old = path.join(name);
        if exists(&old)? {
            fs::rename(&old, aside.join(name)).map_err(failed(&old))?;
        }
        sync(&aside)?;
        sync(path)?;
    }
    fs::rename(&aside, path.join(BEFORE_RECOVERY)).map_err(failed(&aside))?;
    sync(path)
}

/// Removes a file or a directory, if it exists.
pub(super) fn remove(path: &Path) -> Result<(), DirectoryError> {
    match exists(path)? {
        true if path.is_dir() => fs::remove_dir_all(path).map_err(failed(path)),
        true => fs::remove_file(path).map_err(failed(path)),
        false => Ok(()),
    }
}

fn exists(path: &Path) -> Result<bool, DirectoryError> {
    path.try_exists().map_err(failed(path))
}

fn sync(directory: &Path) -> Result<(), DirectoryError> {
    disk::sync_directory(directory).map_err(failed(directory))
}
