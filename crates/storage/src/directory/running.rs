//! The `running` file, which tells a server whether its previous run crashed.

use std::{
    fs::{self, File},
    path::PathBuf,
};

use super::DataDirectory;
use crate::disk;

/// An empty marker file that exists from startup until a clean shutdown begins.
///
/// The marker is purely informational, and a server must start even on a full disk, so I/O errors
/// are ignored.
#[derive(Debug, Clone)]
pub struct RunMark {
    path: PathBuf,
    /// Whether the file was left by the previous run.
    pub follows_crash: bool,
}

impl RunMark {
    /// Creates the marker, noting whether the previous run left one behind.
    pub fn set(directory: &DataDirectory) -> RunMark {
        let path = directory.path.join(super::RUNNING);
        let follows_crash = path.exists();
        let _ = File::create(&path).and_then(|_| disk::sync_directory(&directory.path));
        RunMark { path, follows_crash }
    }

    /// Removes the marker to record a clean shutdown.
    pub fn clear(self) {
        let _ = fs::remove_file(self.path);
    }
}
