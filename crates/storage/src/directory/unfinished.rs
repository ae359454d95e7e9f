//! Builds a data directory atomically, for a restore or recovery.
//!
//! Files are written to the `unfinished` subdirectory and moved into place once they are all
//! durable. `identity` is moved last, so a server never starts from a partial directory. A
//! temporary sibling directory wouldn't work, because the parent may be on another disk or belong
//! to another user.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use pontoon_kv::{DirectoryId, GroupId};

use super::{
    DirectoryError, IDENTITY, LOG, Owner, STATE, create, failed,
    in_place::{InPlace, remove},
    read_identity, state_path, write_identity,
};
use crate::disk;

const UNFINISHED: &str = "unfinished";

/// Whether an interrupted command has left this data directory unfinished.
pub(super) fn is_in(path: &Path) -> bool {
    path.join(UNFINISHED).is_dir()
}

/// A data directory that is being written. Dropping it removes its files.
#[derive(Debug)]
pub(crate) struct UnfinishedDirectory {
    path: PathBuf,
    files: PathBuf,
    destination: Destination,
}

#[derive(Debug)]
enum Destination {
    Empty { _lock: File },
    InPlace(InPlace),
}

impl UnfinishedDirectory {
    /// Starts building a data directory. `path` must be missing, empty or unfinished.
    pub(crate) fn create(path: &Path) -> Result<UnfinishedDirectory, DirectoryError> {
        if path.try_exists().map_err(failed(path))? {
            check(path)?;
        } else {
            create(path)?;
        }
        let lock = disk::lock(path).map_err(failed(&path.join(disk::LOCK)))?;
        let lock = lock.ok_or_else(|| DirectoryError::Locked(path.to_owned()))?;
        check(path)?;
        remove_files(path)?;
        let files = path.join(UNFINISHED);
        fs::create_dir(&files).map_err(failed(&files))?;
        Ok(UnfinishedDirectory {
            path: path.to_owned(),
            files,
            destination: Destination::Empty { _lock: lock },
        })
    }

    /// Starts building the files that will replace those of a stopped server.
    pub(crate) fn replacing(old: InPlace) -> Result<UnfinishedDirectory, DirectoryError> {
        let files = old.path.join(UNFINISHED);
        remove(&files)?;
        fs::create_dir(&files).map_err(failed(&files))?;
        Ok(UnfinishedDirectory { path: old.path.clone(), files, destination: Destination::InPlace(old) })
    }

    /// Returns the space that the new files can have. An earlier recovery's result may have newer
    /// writes, so it's deleted now only if that is both necessary and enough for `needed_bytes`.
    pub(crate) fn make_room(&self, needed_bytes: u64) -> Result<u64, DirectoryError> {
        let free_bytes = disk::free_bytes(&self.path).map_err(failed(&self.path))?;
        let Destination::InPlace(old) = &self.destination else { return Ok(free_bytes) };
        let room_bytes = free_bytes + old.earlier_result_bytes();
        if free_bytes < needed_bytes && needed_bytes <= room_bytes {
            old.vacate()?;
        }
        Ok(room_bytes)
    }

    pub(crate) fn state(&self, group: GroupId) -> PathBuf {
        state_path(&self.files, group)
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.files.join(LOG)
    }

    /// Sets the server that the directory belongs to. Call this before you create the log.
    pub(crate) fn set_owner(&self, owner: &Owner, id: DirectoryId) -> Result<(), DirectoryError> {
        write_identity(&self.files, owner, id)
    }

    /// Moves all files to the data directory. They must be closed and durable.
    pub(crate) fn finish(self) -> Result<(), DirectoryError> {
        if let Destination::InPlace(old) = &self.destination {
            old.vacate()?;
        }
        for names in [&[STATE, LOG][..], &[IDENTITY]] {
            for name in names {
                let file = self.files.join(name);
                fs::rename(&file, self.path.join(name)).map_err(failed(&file))?;
            }
            disk::sync_directory(&self.path).map_err(failed(&self.path))?;
        }
        Ok(())
    }
}

impl Drop for UnfinishedDirectory {
    fn drop(&mut self) {
        // If the removal fails, the next attempt to create the directory removes the files.
        let _ = match self.destination {
            Destination::Empty { .. } if !self.path.join(IDENTITY).exists() => remove_files(&self.path),
            _ => remove(&self.files),
        };
    }
}

/// Removes the files of an unfinished data directory. The subdirectory that marks it as unfinished
/// is removed last.
fn remove_files(path: &Path) -> Result<(), DirectoryError> {
    [STATE, LOG, UNFINISHED].iter().try_for_each(|name| remove(&path.join(name)))
}

/// Checks that the directory has no data.
fn check(path: &Path) -> Result<(), DirectoryError> {
    match read_identity(path) {
        Ok(None) | Err(DirectoryError::Unfinished(_)) => Ok(()),
        Ok(Some(_)) => Err(DirectoryError::NotEmpty(path.to_owned())),
        Err(error) => Err(error),
    }
}
