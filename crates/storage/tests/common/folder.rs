//! A temporary folder for a test.

use std::{ops::Deref, path::PathBuf};

use pontoon_watchdog::Watchdog;
use tempfile::TempDir;

/// A temporary folder. The test that holds it has a time limit.
pub struct Folder {
    folder: TempDir,
    pub watchdog: Watchdog,
}

impl Folder {
    pub fn new() -> Folder {
        Folder::from(tempfile::tempdir().expect("a folder"))
    }

    /// A folder in memory, if the system has that, for tests with thousands of syncs.
    pub fn in_memory() -> Folder {
        tempfile::tempdir_in("/dev/shm").map_or_else(|_| Folder::new(), Folder::from)
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path().join(name)
    }
}

impl From<TempDir> for Folder {
    fn from(folder: TempDir) -> Folder {
        Folder { folder, watchdog: Watchdog::start() }
    }
}

impl Deref for Folder {
    type Target = TempDir;

    fn deref(&self) -> &TempDir {
        &self.folder
    }
}
