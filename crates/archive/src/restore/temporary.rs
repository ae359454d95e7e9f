//! Private directories for throwaway restores, which hold an archive's data unencrypted.
//!
//! A killed process can't remove its directory, so the next one does. The owner locks the directory
//! before it creates [`CONTENTS`] inside, so one that has contents but no lock is abandoned.

use std::{
    env,
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};

use pontoon_cli_support::terminal::failure::Failure;
use tempfile::TempDir;

const PREFIX: &str = "pontoon-replay";
const CONTENTS: &str = "contents";

/// A directory that only this user can read, and that is removed when dropped.
pub(crate) struct TemporaryDirectory {
    path: PathBuf,
    _parent: TempDir,
    _lock: File,
}

/// Creates a directory under `TMPDIR`, and removes those that killed processes have left there.
pub(crate) fn temporary_directory() -> Result<TemporaryDirectory, Failure> {
    let root = env::temp_dir();
    TemporaryDirectory::create_in(&root).map_err(|error| {
        Failure::new(format_args!("cannot write to {}: {error}; set TMPDIR", root.display()))
    })
}

impl TemporaryDirectory {
    fn create_in(root: &Path) -> io::Result<TemporaryDirectory> {
        for entry in fs::read_dir(root).into_iter().flatten().flatten() {
            // Another process may be removing it too, and a leftover must not stop a recovery.
            let _ = remove_if_abandoned(&entry);
        }
        let parent = tempfile::Builder::new()
            .prefix(PREFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(root)?;
        let lock = File::open(parent.path())?;
        // If the file system has no locks, no other process can take this one either.
        let _ = lock.lock();
        let path = parent.path().join(CONTENTS);
        fs::create_dir(&path)?;
        Ok(TemporaryDirectory { path, _parent: parent, _lock: lock })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

fn remove_if_abandoned(entry: &fs::DirEntry) -> io::Result<()> {
    if !entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes()) {
        return Ok(());
    }
    // This doesn't follow a symbolic link.
    let metadata = entry.metadata()?;
    let path = entry.path();
    if metadata.is_dir() && metadata.uid() == pontoon_os::effective_user_id() && path.join(CONTENTS).is_dir()
    {
        let lock = File::open(&path)?;
        lock.try_lock()?;
        fs::remove_dir_all(path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_private_and_only_an_abandoned_one_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let running = TemporaryDirectory::create_in(root.path()).unwrap();
        assert_eq!(running.path().parent().unwrap().metadata().unwrap().mode() & 0o077, 0);
        let [abandoned, starting, foreign] =
            ["pontoon-replayAb/contents/state", "pontoon-replayCd", "other/contents"]
                .map(|name| root.path().join(name));
        for path in [&abandoned, &starting, &foreign] {
            fs::create_dir_all(path).unwrap();
        }
        drop(TemporaryDirectory::create_in(root.path()).unwrap());
        assert!(running.path().exists() && starting.exists() && foreign.exists());
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 3);
    }
}
