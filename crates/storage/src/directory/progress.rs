//! The `progress` file, which records the log positions of the other servers.
//!
//! A server that comes back with a stale copy of its data directory is rejected by its peers. This
//! file lets them detect the stale copy even after they have restarted themselves.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use bytes::{Buf, BufMut};
use pontoon_kv::{DirectoryId, Index};

use crate::disk::{self, SealError};

const MAGIC: &[u8; 8] = b"PNTNPROG";
const FORMAT_VERSION: u32 = 1;

/// The last log entry that each server has both applied and persisted, keyed by its directory id.
pub type Progress = BTreeMap<DirectoryId, Index>;

/// The file in a data directory that stores the [`Progress`] of the other servers.
#[derive(Debug, Clone)]
pub struct ProgressFile(PathBuf);

impl ProgressFile {
    /// Returns a handle to the file in `directory`, without accessing the disk.
    pub fn of(directory: &Path) -> ProgressFile {
        ProgressFile(directory.join(super::PROGRESS))
    }

    /// Returns the progress that was written last. It's empty if the file doesn't exist yet.
    ///
    /// # Errors
    ///
    /// Returns an error if the file can't be read, is corrupt, or has an unsupported format
    /// version.
    pub fn read(&self) -> io::Result<Progress> {
        let sealed = match fs::read(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Progress::new()),
            read => read?,
        };
        let corrupt = || io::Error::new(io::ErrorKind::InvalidData, "the file is corrupt");
        let mut body = disk::unseal(MAGIC, FORMAT_VERSION, &sealed).map_err(|error| match error {
            SealError::Corrupt => corrupt(),
            SealError::Unsupported(version) => {
                io::Error::new(io::ErrorKind::Unsupported, format!("the file has {version}"))
            }
        })?;
        let mut progress = Progress::new();
        while !body.is_empty() {
            let directory = DirectoryId(body.try_get_u128_le().map_err(|_| corrupt())?);
            progress.insert(directory, Index(body.try_get_u64_le().map_err(|_| corrupt())?));
        }
        Ok(progress)
    }

    /// Replaces the file's contents, atomically and durably.
    ///
    /// # Errors
    ///
    /// Returns an error if the disk fails. The file then has either the old or the new contents.
    pub fn write(&self, progress: &Progress) -> io::Result<()> {
        let mut body = Vec::new();
        for (directory, index) in progress {
            body.put_u128_le(directory.0);
            body.put_u64_le(index.0);
        }
        disk::replace_file(&self.0, &disk::seal(MAGIC, FORMAT_VERSION, &body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_survives_a_restart_but_not_corruption() {
        let directory = tempfile::tempdir().unwrap();
        let file = ProgressFile::of(directory.path());
        assert_eq!(file.read().unwrap(), Progress::new());
        let progress =
            Progress::from([(DirectoryId(u128::MAX), Index(7)), (DirectoryId(2), Index(u64::MAX))]);
        file.write(&progress).unwrap();
        assert_eq!(file.read().unwrap(), progress);
        let written = fs::read(&file.0).unwrap();
        fs::write(&file.0, &written[..written.len() - 1]).unwrap();
        assert_eq!(file.read().unwrap_err().kind(), io::ErrorKind::InvalidData);
        fs::write(&file.0, disk::seal(MAGIC, FORMAT_VERSION + 1, &[])).unwrap();
        assert_eq!(file.read().unwrap_err().kind(), io::ErrorKind::Unsupported);
    }
}
