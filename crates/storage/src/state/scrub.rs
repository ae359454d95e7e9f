//! Verifies the table files in the background, including the parts that no request reads.

use std::{
    fs::File,
    io::{self, Read},
    path::PathBuf,
};

use pontoon_kv::StoreError;
use xxhash_rust::xxh3::Xxh3Default;

use crate::AFTER_CORRUPTION;

/// One pass over the table files that a state had when [`StateHandle::scrub`](super::StateHandle)
/// was called. It bypasses the store's caches, and keeps at most one deleted file on the disk.
pub struct Scrub {
    /// The remaining files with their checksums from the manifest. The last one is being read.
    files: Vec<(PathBuf, u128)>,
    open: Option<(File, Box<Xxh3Default>)>,
}

impl Scrub {
    pub(super) fn new(files: Vec<(PathBuf, u128)>) -> Scrub {
        Scrub { files, open: None }
    }

    /// Whether all files have been verified.
    pub fn is_done(&self) -> bool {
        self.files.is_empty()
    }

    /// Verifies about `bytes` more bytes.
    ///
    /// # Errors
    ///
    /// Returns an error if a file is corrupt or unreadable. The server must stop.
    pub fn advance(&mut self, mut bytes: usize) -> Result<(), StoreError> {
        while bytes > 0
            && let Some((path, checksum)) = self.files.last()
        {
            let corrupt = |reason: &dyn std::fmt::Display| {
                StoreError::Failed(format!(
                    "{} is corrupt or cannot be read: {reason}. {AFTER_CORRUPTION}",
                    path.display()
                ))
            };
            let Some((file, hash)) = &mut self.open else {
                match File::open(path) {
                    Ok(file) => self.open = Some((file, Box::default())),
                    // A compaction has replaced the file, and verified the blocks that it copied.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => drop(self.files.pop()),
                    Err(error) if crate::has_run_out(&error) => break,
                    Err(error) => return Err(corrupt(&error)),
                }
                continue;
            };
            let mut buffer = [0; 64 << 10];
            match file.read(&mut buffer) {
                Ok(0) if hash.digest128() != *checksum => {
                    return Err(corrupt(&"it does not match its checksum"));
                }
                Ok(0) => {
                    self.open = None;
                    self.files.pop();
                }
                Ok(read) => {
                    hash.update(&buffer[..read]);
                    bytes = bytes.saturating_sub(read);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(corrupt(&error)),
            }
        }
        Ok(())
    }
}
