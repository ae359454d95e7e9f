//! The log secret, which prevents clients from forging log batches.
//!
//! Client values are stored verbatim and recycled files keep their old contents, so the bytes past
//! the end of the log may include well-formed batches crafted by a client. A checksum is no
//! defense, because the client can compute it too.

use std::{fmt, fs, io, path::Path};

use super::OpenError;
use crate::{
    directory::FORMAT_VERSION,
    disk::{self, SealError},
};

/// 16 random bytes that are created with the log and never change. Every
/// [`Mark`](super::record::Mark) contains them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogSecret(pub(crate) [u8; LogSecret::BYTES]);

const MAGIC: &[u8; 8] = b"PNTNLOGS";

impl LogSecret {
    pub(crate) const BYTES: usize = 16;
    /// Name of the secret's file in the log's directory.
    pub(crate) const FILE: &str = "log-secret";

    /// Creates a new secret, and the log's directory if it's missing. Both are durable on return.
    pub(crate) fn create(directory: &Path) -> Result<LogSecret, OpenError> {
        let mut bytes = [0; LogSecret::BYTES];
        getrandom::fill(&mut bytes)
            .map_err(|error| OpenError::io(directory)(io::Error::other(error.to_string())))?;
        fs::create_dir_all(directory).map_err(OpenError::io(directory))?;
        let secret = LogSecret(bytes);
        secret.write(directory)?;
        directory.parent().map_or(Ok(()), disk::sync_directory).map_err(OpenError::io(directory))?;
        Ok(secret)
    }

    pub(crate) fn write(self, directory: &Path) -> Result<(), OpenError> {
        let path = directory.join(LogSecret::FILE);
        disk::replace_file(&path, &disk::seal(MAGIC, FORMAT_VERSION, &self.0)).map_err(OpenError::io(&path))
    }

    /// Reads the secret of the log in `directory`. Returns `None` if the file or the directory is
    /// missing.
    pub(crate) fn read(directory: &Path) -> Result<Option<LogSecret>, OpenError> {
        let path = directory.join(LogSecret::FILE);
        let record = match fs::read(&path) {
            Ok(record) => record,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(OpenError::io(&path)(error)),
        };
        let corrupt =
            || OpenError::Corrupt { path: path.clone(), offset: 0, reason: "it does not match its checksum" };
        let body = disk::unseal(MAGIC, FORMAT_VERSION, &record).map_err(|error| match error {
            SealError::Corrupt => corrupt(),
            SealError::Unsupported(version) => OpenError::Unsupported { path: path.clone(), version },
        })?;
        body.try_into().map(|bytes| Some(LogSecret(bytes))).map_err(|_| corrupt())
    }
}

impl fmt::Debug for LogSecret {
    /// Keeps the secret out of the server's output.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogSecret")
    }
}
