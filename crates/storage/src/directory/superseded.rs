//! The file `log/superseded`, which keeps a server out of service once it has a successor.

use std::{io, path::PathBuf};

use super::DataDirectory;
use crate::disk;

/// An empty marker file. Without it, an old server would serve again after a restart, if its
/// successor happened to be unreachable.
#[derive(Debug, Clone)]
pub struct SupersededMark(PathBuf);

impl SupersededMark {
    /// Returns a handle to the file in `directory`, without accessing the disk.
    pub fn of(directory: &DataDirectory) -> SupersededMark {
        SupersededMark(directory.log().join("superseded"))
    }

    /// Whether the marker exists.
    ///
    /// # Errors
    ///
    /// Returns an error if the disk fails.
    pub fn is_set(&self) -> io::Result<bool> {
        self.0.try_exists()
    }

    /// Creates the marker durably.
    ///
    /// # Errors
    ///
    /// Returns an error if the disk fails.
    pub fn set(&self) -> io::Result<()> {
        disk::replace_file(&self.0, &[])
    }
}
