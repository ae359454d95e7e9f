//! The place of an archive or a backup: a bucket of S3, or a directory.
//!
//! Servers that speak S3 differ. So this module needs no conditional writes, no order of listings,
//! and no times or checksums of the server.

mod directory;
mod s3;

use std::{
    ffi::OsString,
    fmt,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use pontoon_cli_support::terminal::failure::Failure;

/// A path, or an address such as `s3://bucket/orders`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    Path(PathBuf),
    S3 { bucket: String, prefix: String },
}

/// Objects with names such as `a/b/c`. The empty name is that of the [`Location`] itself. All
/// functions block, may be called from any thread, and return errors that include advice.
pub trait Store: fmt::Debug + Send + Sync {
    /// Durably stores a whole file as an object. An interrupted call leaves no part of it.
    fn put(&self, name: &str, contents: &File) -> io::Result<()>;

    /// The size of an object in bytes. `None`: there's no such object.
    fn size(&self, name: &str) -> io::Result<Option<u64>>;

    /// Reads an object, which has this size.
    fn get(&self, name: &str, bytes: u64) -> io::Result<Box<dyn Read + '_>>;

    /// Visits the name and size of each object in a directory, in any order. May leave out those
    /// with names up to `after`.
    fn list(&self, directory: &str, after: Option<&str>, visit: &mut dyn FnMut(&str, u64)) -> io::Result<()>;

    /// The names of the directories in a directory.
    fn directories(&self, directory: &str) -> io::Result<Vec<String>>;

    /// Deletes objects. A missing one is no error.
    fn delete(&self, names: Vec<String>) -> io::Result<()>;
}

impl Location {
    pub fn parse(text: OsString) -> Result<Location, String> {
        let is_scheme = |scheme: &str| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric());
        match text.to_str().and_then(|text| text.split_once("://")).filter(|(scheme, _)| is_scheme(scheme)) {
            None => Ok(Location::Path(text.into())),
            Some(("file", path)) => Ok(Location::Path(path.into())),
            Some(("s3", path)) if !path.is_empty() && !path.starts_with('/') => {
                let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
                Ok(Location::S3 { bucket: bucket.into(), prefix: prefix.trim_matches('/').into() })
            }
            Some(_) => {
                Err("use s3://BUCKET/NAME or a path. For another server than AWS, set AWS_ENDPOINT".into())
            }
        }
    }

    /// Prepares the access, but sends no request yet.
    pub fn open(&self) -> Result<Arc<dyn Store>, Failure> {
        match self {
            Location::Path(path) => Ok(Arc::new(directory::Directory(path.clone()))),
            Location::S3 { bucket, prefix } => match s3::Bucket::new(bucket, prefix) {
                Ok(bucket) => Ok(Arc::new(bucket)),
                Err(error) => Err(self.unusable(error)),
            },
        }
    }

    /// Opens the store, and checks the credentials and the bucket before anything is written.
    /// SeaweedFS would create a missing bucket, so a typing error would go unnoticed.
    pub fn open_for_writing(&self) -> Result<Arc<dyn Store>, Failure> {
        const UNUSED: &str = "probe";
        let store = self.open()?;
        // Unlike a listing, this request tells whether access is denied.
        let checked = store.size(UNUSED).and_then(|_| store.list(UNUSED, None, &mut |_, _| {}));
        checked.map(|()| store).map_err(|error| self.unwritable(error))
    }

    pub fn unwritable(&self, error: impl fmt::Display) -> Failure {
        Failure::new(format_args!("cannot write to {self}: {error}"))
    }

    pub fn unusable(&self, error: impl fmt::Display) -> Failure {
        Failure::new(format_args!("cannot use {self}: {error}"))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Path(path) => path.display().fmt(f),
            Location::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Location::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// A temporary file without a name, so not even `kill -9` leaves it behind.
#[derive(Debug)]
pub struct Scratch(pub File);

impl Scratch {
    pub fn new(directory: &Path) -> io::Result<Scratch> {
        tempfile::tempfile_in(directory).map(Scratch)
    }
}
