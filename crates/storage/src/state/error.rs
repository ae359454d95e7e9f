//! Errors from opening a state store.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::{AFTER_CORRUPTION, UnsupportedVersion};

/// The state can't be opened. Nothing on disk was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process holds the lock on this state directory.
    #[error("the state in {} is in use by another process: stop that server", .0.display())]
    Locked(PathBuf),
    /// An I/O operation failed.
    #[error("cannot access the state at {}: {source}", path.display())]
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file is missing, malformed or inconsistent with the others.
    #[error("the state at {} is corrupt: {reason}. {AFTER_CORRUPTION}", path.display())]
    Corrupt {
        /// The affected file or generation directory.
        path: PathBuf,
        /// The check that failed.
        reason: String,
    },
    /// A file has an unsupported format version.
    #[error("the state at {} has {version}", path.display())]
    Unsupported {
        /// The unsupported file.
        path: PathBuf,
        /// The format version.
        version: UnsupportedVersion,
    },
}

impl OpenError {
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> OpenError {
        let path = path.to_owned();
        move |source| OpenError::Io { path, source }
    }

    /// Classifies a tree error as corruption, unless it was caused by resource exhaustion.
    pub(super) fn tree(path: &Path) -> impl FnOnce(io::Error) -> OpenError {
        let path = path.to_owned();
        move |source| match crate::has_run_out(&source) {
            true => OpenError::Io { path, source },
            false => OpenError::Corrupt { path, reason: source.to_string() },
        }
    }
}
