//! Errors of the log.

use std::{
    io,
    path::{Path, PathBuf},
};

use pontoon_kv::GroupId;

use crate::AFTER_CORRUPTION;

/// The log can't be opened. Nothing on disk was changed, unless truncating a torn tail failed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot use the log's {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "the log file {} is corrupt at byte {offset}: {reason}. Entries that this server acknowledged \
         may be lost. {AFTER_CORRUPTION}",
        path.display()
    )]
    Corrupt {
        path: PathBuf,
        /// Offset of the first corrupt byte or batch.
        offset: u64,
        reason: &'static str,
    },
    #[error(
        "the log file {} is missing. {AFTER_CORRUPTION}",
        path.display()
    )]
    Missing { path: PathBuf },
    #[error(
        "the log file {} has format version {version}, which is newer than this program: run the newer \
         one",
        path.display()
    )]
    Newer { path: PathBuf, version: u64 },
    /// raft-engine refuses files that passed the log's own check.
    #[error("the log in {} cannot be opened: {reason}. {AFTER_CORRUPTION}", path.display())]
    Engine { path: PathBuf, reason: String },
}

impl OpenError {
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> OpenError {
        let path = path.to_owned();
        move |source| OpenError::Io { path, source }
    }
}

/// The entries or records of a group can't be read, or contradict each other.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the log of group {group} is corrupt: {reason}. {AFTER_CORRUPTION}")]
pub struct ReadError {
    pub group: GroupId,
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
