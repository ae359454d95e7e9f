//! Verifies the table files in the background, including the parts that no request reads.
//!
//! Corruption leaves a mark in its generation's directory. Otherwise, a restarted server would look
//! healthy until it came across the same file again, which can take hours.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use pontoon_kv::StoreError;
use xxhash_rust::xxh3::Xxh3Default;

use super::{OpenError, table_file};
use crate::AFTER_CORRUPTION;

/// Name of the mark, which contains the corrupt table's relative path if that is known.
const MARK: &str = "CORRUPT";

/// One pass over the table files that a state had when [`StateHandle::scrub`](super::StateHandle)
/// was called. It bypasses the store's caches, and keeps at most one deleted file on the disk.
pub struct Scrub {
    generation: PathBuf,
    /// The remaining files with their checksums from the manifest. The last one is being read.
    files: Vec<(PathBuf, u128)>,
    open: Option<(File, Box<Xxh3Default>)>,
}

impl Scrub {
    pub(super) fn new(generation: PathBuf, files: Vec<(PathBuf, u128)>) -> Scrub {
        Scrub { generation, files, open: None }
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
            && let Some((path, checksum)) = self.files.last().cloned()
        {
            match self.read(&path, checksum) {
                Ok(0) => {
                    self.open = None;
                    self.files.pop();
                }
                Ok(read) => bytes = bytes.saturating_sub(read),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if crate::has_run_out(&error) => break,
                Err(error) => {
                    mark(&self.generation, Some(&path));
                    return Err(StoreError::Failed(format!(
                        "{} is corrupt or cannot be read: {error}. {AFTER_CORRUPTION}",
                        path.display()
                    )));
                }
            }
        }
        Ok(())
    }

    /// Verifies the table in which an earlier run found corruption, or all tables if it couldn't
    /// tell which one. Returns at once if there was none.
    ///
    /// # Errors
    ///
    /// Returns an error if a table is still corrupt or unreadable. The server must not start.
    pub fn verify_marked(mut self) -> Result<(), OpenError> {
        let mark = self.generation.join(MARK);
        let name = match fs::read(&mark) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            name => name.unwrap_or_default(),
        };
        if let Some(marked) = self.files.iter().find(|(path, _)| name_in(&self.generation, path) == name) {
            self.files = vec![marked.clone()];
        }
        tracing::warn!(files = self.files.len(), "verifying files, because an earlier run found corruption");
        self.files.iter().try_for_each(|(path, _)| table_file::verify(path))?;
        fs::remove_file(&mark).map_err(OpenError::io(&mark))
    }

    /// The tables that haven't been verified yet.
    pub(super) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.files.iter().map(|(path, _)| &**path)
    }

    /// Hashes the next part of a file, and returns its length, or 0 if the file has passed.
    fn read(&mut self, path: &Path, checksum: u128) -> io::Result<usize> {
        let (file, hash) = match &mut self.open {
            Some(open) => open,
            None => match File::open(path) {
                // A compaction has replaced the file, and verified the blocks that it copied.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
                file => self.open.insert((file?, Box::default())),
            },
        };
        let mut buffer = [0; 64 << 10];
        let read = file.read(&mut buffer)?;
        hash.update(&buffer[..read]);
        if read == 0 && hash.digest128() != checksum {
            table_file::verify_sections(file)?;
            tracing::info!(file = %path.display(), "a table's recorded checksum is wrong, but its blocks are intact");
        }
        Ok(read)
    }
}

/// Records corruption for [`Scrub::verify_marked`]. This neither syncs nor reports errors, because
/// a failing disk must not keep the server from stopping.
pub(super) fn mark(generation: &Path, table: Option<&Path>) {
    let _ =
        fs::write(generation.join(MARK), table.map(|table| name_in(generation, table)).unwrap_or_default());
}

fn name_in<'a>(generation: &Path, table: &'a Path) -> &'a [u8] {
    // The tree makes its paths absolute, but the generation's path may be relative.
    let root = table.ancestors().find(|ancestor| ancestor.file_name() == generation.file_name());
    root.and_then(|root| table.strip_prefix(root).ok()).unwrap_or(table).as_os_str().as_bytes()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use lsm_tree::{InternalValue, ValueType, table::Writer};

    use super::*;

    #[test]
    fn only_a_changed_byte_counts_as_corruption() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("1");
        let mut writer =
            Writer::new(path.clone(), 1, 0).unwrap().use_partitioned_index().use_partitioned_filter();
        writer.write(InternalValue::from_components("key", "value", 0, ValueType::Value)).unwrap();
        let wrong_checksum = !writer.finish().unwrap().unwrap().1.into_u128();
        let scrub = || Scrub::new(directory.path().to_owned(), vec![(path.clone(), wrong_checksum)]);
        let file = File::options().write(true).open(&path).unwrap();
        for (offset, byte) in (0..).zip(fs::read(&path).unwrap()) {
            scrub().advance(usize::MAX).expect("the blocks are intact");
            file.write_all_at(&[byte ^ 1], offset).unwrap();
            scrub().verify_marked().expect("there is no mark");
            assert!(scrub().advance(usize::MAX).is_err(), "byte {offset}");
            assert_eq!(fs::read(directory.path().join(MARK)).unwrap(), b"1");
            assert!(scrub().verify_marked().is_err(), "byte {offset}");
            file.write_all_at(&[byte], offset).unwrap();
            scrub().verify_marked().expect("the file is repaired");
        }
    }
}
