//! A temporary directory for a test.

use std::{ops::Deref, path::PathBuf};

use pontoon_watchdog::Watchdog;
use tempfile::TempDir;

/// A temporary directory. The test that holds it has a time limit.
pub struct Directory {
    directory: TempDir,
    pub watchdog: Watchdog,
}

impl Directory {
    pub fn new() -> Directory {
        Directory::from(tempfile::tempdir().expect("a directory"))
    }

    /// An in-memory directory, if there is room, for tests with thousands of syncs.
    pub fn in_memory() -> Directory {
        tempfile::tempdir_in(pontoon_watchdog::fast_temp_dir(2 << 30))
            .map_or_else(|_| Directory::new(), Directory::from)
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path().join(name)
    }
}

impl From<TempDir> for Directory {
    fn from(directory: TempDir) -> Directory {
        Directory { directory, watchdog: Watchdog::start() }
    }
}

impl Deref for Directory {
    type Target = TempDir;

    fn deref(&self) -> &TempDir {
        &self.directory
    }
}
