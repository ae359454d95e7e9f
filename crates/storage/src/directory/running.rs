//! The file `running`, which tells a server whether its last run has ended with a crash.

use std::{
    fs::{self, File},
    path::PathBuf,
};

use super::DataDirectory;
use crate::disk;

/// An empty file that exists from a server's start until it begins an orderly stop. Only operators
/// are interested in it, so errors are ignored: a server must start on a full disk, too.
#[derive(Debug, Clone)]
pub struct RunMark {
    path: PathBuf,
    /// Whether the file was left by the previous run.
    pub follows_crash: bool,
}

impl RunMark {
    pub fn set(directory: &DataDirectory) -> RunMark {
        let path = directory.path.join("running");
        let follows_crash = path.exists();
        let _ = File::create(&path).and_then(|_| disk::sync_directory(&directory.path));
        RunMark { path, follows_crash }
    }

    /// Records an orderly stop.
    pub fn clear(self) {
        let _ = fs::remove_file(self.path);
    }
}
