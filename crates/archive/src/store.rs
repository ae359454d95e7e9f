//! Object storage for archives and backups, backed by an S3 bucket or a local directory.
//!
//! S3-compatible services vary, so this module doesn't rely on conditional writes, listing order,
//! or server-side timestamps and checksums.

mod credentials;
mod directory;
mod s3;

use std::{
    ffi::OsString,
    fmt,
    fs::File,
    io::{self, Read},
    path::{self, Path, PathBuf},
    sync::Arc,
};

use pontoon_cli_support::{path::check_local, terminal::failure::Failure};

/// The kind of the error for reading an object that is in cold storage, such as S3 Glacier.
pub(crate) const COLD: io::ErrorKind = io::ErrorKind::ResourceBusy;

/// The location of an archive or backup: a local path, or a URL such as `s3://bucket/orders`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// A local file or directory.
    Path(PathBuf),
    /// An object or prefix in an S3-compatible service.
    S3 {
        /// The bucket name.
        bucket: String,
        /// The key prefix, without leading or trailing slashes. Empty for the bucket root.
        prefix: String,
    },
}

/// A store of objects with slash-separated names. The empty name refers to the [`Location`] itself.
///
/// All methods block and may be called from any thread. Errors should include advice for the
/// operator.
pub trait Store: fmt::Debug + Send + Sync {
    /// Stores a file as an object, atomically and durably.
    ///
    /// # Errors
    ///
    /// Fails if the file can't be read or the store doesn't confirm the write.
    fn put(&self, name: &str, contents: &File) -> io::Result<()>;

    /// Returns an object's size in bytes, or `None` if it doesn't exist.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or denies access.
    fn size(&self, name: &str) -> io::Result<Option<u64>>;

    /// Opens an object whose size is `bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the object is missing or inaccessible. The error may be deferred until the first
    /// read.
    fn get(&self, name: &str, bytes: u64) -> io::Result<Box<dyn Read + '_>>;

    /// Visits the name and size of each object in a directory, in any order. As an optimization,
    /// names up to `after` may be omitted.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or denies access.
    fn list(&self, directory: &str, after: Option<&str>, visit: &mut dyn FnMut(&str, u64)) -> io::Result<()>;

    /// Returns the names of a directory's subdirectories.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or denies access.
    fn directories(&self, directory: &str) -> io::Result<Vec<String>>;

    /// Deletes objects, ignoring any that don't exist.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or denies access. Some objects may already have been
    /// deleted.
    fn delete(&self, names: Vec<String>) -> io::Result<()>;
}

impl Location {
    /// Parses a path, a `file://` URL or an `s3://` URL.
    ///
    /// # Errors
    ///
    /// Returns a usage hint if the scheme is unsupported, the bucket name is missing, or a path
    /// doesn't [look local](check_local).
    pub fn parse(text: OsString) -> Result<Location, String> {
        let is_scheme = |scheme: &str| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric());
        // A secret key may contain slashes.
        let has_login = |path: &str| {
            path.contains('@') && path.split('/').next().is_some_and(|bucket| bucket.contains([':', '@']))
        };
        let local = |path: PathBuf| match check_local(&path) {
            Ok(()) => Ok(Location::Path(path)),
            Err(reason) => Err(format!("{reason}. For a bucket, use s3://BUCKET/NAME")),
        };
        match text.to_str().and_then(|text| text.split_once("://")).filter(|(scheme, _)| is_scheme(scheme)) {
            None => local(text.into()),
            Some(("file", path)) if path.starts_with('/') => local(path.into()),
            Some(("s3", path)) if has_login(path) => {
                Err("the URL can't include keys: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".into())
            }
            Some(("s3", path)) if !path.is_empty() && !path.starts_with('/') => {
                let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
                Ok(Location::S3 { bucket: bucket.into(), prefix: prefix.trim_matches('/').into() })
            }
            Some(_) => {
                Err("use s3://BUCKET/NAME or a path. For an S3-compatible service other than AWS, set \
                     AWS_ENDPOINT"
                    .into())
            }
        }
    }

    /// Returns this location with a path that doesn't depend on the working directory, for logs.
    pub(crate) fn absolute(&self) -> Location {
        match self {
            Location::Path(path) => Location::Path(path::absolute(path).unwrap_or_else(|_| path.clone())),
            Location::S3 { .. } => self.clone(),
        }
    }

    /// Creates a client for this location, without sending any requests.
    ///
    /// # Errors
    ///
    /// Fails if the prefix or the `AWS_*` settings are invalid.
    pub fn open(&self) -> Result<Arc<dyn Store>, Failure> {
        match self {
            Location::Path(path) => Ok(Arc::new(directory::Directory(path.clone()))),
            Location::S3 { bucket, prefix } => match s3::Bucket::new(bucket, prefix) {
                Ok(bucket) => Ok(Arc::new(bucket)),
                Err(error) => Err(self.unusable(error)),
            },
        }
    }

    /// Opens the store and checks the credentials and bucket up front. SeaweedFS creates missing
    /// buckets on write, so a typo would otherwise go unnoticed.
    ///
    /// # Errors
    ///
    /// Fails if the store can't be opened or reached, access is denied, or the bucket doesn't
    /// exist.
    pub fn open_for_writing(&self) -> Result<Arc<dyn Store>, Failure> {
        const UNUSED: &str = "probe";
        if matches!(self, Location::Path(path) if path.as_os_str() == "-") {
            return Err(
                self.unwritable("a pipe can't hold several files, and a directory of that name is ./-")
            );
        }
        let store = self.open()?;
        // Unlike a listing, this request tells whether access is denied.
        let checked = store.size(UNUSED).and_then(|_| store.list(UNUSED, None, &mut |_, _| {}));
        checked.map(|()| store).map_err(|error| self.unwritable(error))
    }

    /// Wraps `error` in a "cannot write to" message for this location.
    pub fn unwritable(&self, error: impl fmt::Display) -> Failure {
        Failure::new(format_args!("cannot write to {self}: {error}"))
    }

    /// Wraps `error` in a "cannot use" message for this location.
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

/// An anonymous temporary file, which is cleaned up even after `kill -9`.
#[derive(Debug)]
pub struct Scratch(pub File);

impl Scratch {
    /// Creates an empty temporary file in `directory`.
    ///
    /// # Errors
    ///
    /// Fails if the directory is missing or not writable.
    pub fn new(directory: &Path) -> io::Result<Scratch> {
        tempfile::tempfile_in(directory).map(Scratch)
    }
}
