//! The file `log/backlog`, in which a clean stop saves the pub/sub messages of recent log entries.

use std::{fs, io, path::PathBuf};

use bytes::Bytes;

use super::DataDirectory;
use crate::disk;

const MAGIC: &[u8; 8] = b"PNTNBKLG";
const FORMAT_VERSION: u32 = 1;

/// A handle to the saved backlog. The file is only a cache: without it, a subscriber that resumes
/// from before the restart is disconnected.
#[derive(Debug, Clone)]
pub struct BacklogFile(PathBuf);

impl BacklogFile {
    /// Returns a handle to the file in `directory`, without accessing the disk.
    pub fn of(directory: &DataDirectory) -> BacklogFile {
        BacklogFile(directory.log().join("backlog"))
    }

    /// Returns the contents, or `None` if the file is missing, corrupt or has another version.
    pub fn read(&self) -> Option<Bytes> {
        let sealed = Bytes::from(fs::read(&self.0).ok()?);
        Some(sealed.slice_ref(disk::unseal(MAGIC, FORMAT_VERSION, &sealed).ok()?))
    }

    /// Replaces the contents atomically.
    ///
    /// # Errors
    ///
    /// Returns an error if the disk fails. The file then has either the old or the new contents.
    pub fn write(&self, backlog: &[u8]) -> io::Result<()> {
        disk::replace_file(&self.0, &disk::seal(MAGIC, FORMAT_VERSION, backlog))
    }
}
