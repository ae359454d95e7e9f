//! Errors from opening, reading and writing the log.

use std::{
    io,
    path::{Path, PathBuf},
};

use pontoon_kv::GroupId;

use crate::{AFTER_CORRUPTION, UnsupportedVersion};

/// The log can't be opened. Nothing on disk was changed, unless truncating a torn tail failed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An I/O operation failed.
    #[error("cannot access the log at {}: {source}", path.display())]
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file is invalid in a way that a torn write can't explain.
    #[error(
        "the log file {} is corrupt at byte {offset}: {reason}. Entries that this server acknowledged \
         may be lost. {AFTER_CORRUPTION}",
        path.display()
    )]
    Corrupt {
        /// The corrupt file.
        path: PathBuf,
        /// Offset of the first corrupt byte or batch.
        offset: u64,
        /// The check that failed.
        reason: &'static str,
    },
    /// A file that the log needs doesn't exist.
    #[error(
        "the log file {} is missing. {AFTER_CORRUPTION}",
        path.display()
    )]
    Missing {
        /// The missing file, or a glob pattern if all append files are gone.
        path: PathBuf,
    },
    /// A file has an unsupported format version.
    #[error("the log file {} has {version}", path.display())]
    Unsupported {
        /// The unsupported file.
        path: PathBuf,
        /// The format version.
        version: UnsupportedVersion,
    },
    /// raft-engine rejected files that passed this crate's own checks.
    #[error("the log in {} cannot be opened: {reason}. {AFTER_CORRUPTION}", path.display())]
    Engine {
        /// The log directory.
        path: PathBuf,
        /// The error or panic message.
        reason: String,
    },
}

impl OpenError {
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> OpenError {
        let path = path.to_owned();
        move |source| OpenError::Io { path, source }
    }
}

/// A group's log is unreadable or inconsistent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the log of group {group} is corrupt: {reason}. {AFTER_CORRUPTION}")]
pub struct ReadError {
    /// The affected group.
    pub group: GroupId,
    /// A description of the problem, for the operator.
    pub reason: String,
}

/// A write failed. The data on this disk can't be trusted, so the log accepts no more writes, and
/// the server must stop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// This write failed. Its data may or may not be on disk.
    #[error("writing the log failed: {0}")]
    Failed(String),
    /// This write wasn't tried, because an earlier write had failed.
    #[error("the log accepts no writes after an earlier failure: {0}")]
    Refused(String),
}
