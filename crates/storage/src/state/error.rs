//! Errors of opening a state.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::AFTER_CORRUPTION;

/// The state can't be opened. Nothing on disk was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("the state in {} is in use by another process: stop that server", .0.display())]
    Locked(PathBuf),
    #[error("cannot use the state's {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("the state's {} is corrupt: {reason}. {AFTER_CORRUPTION}", path.display())]
    Corrupt { path: PathBuf, reason: String },
    #[error(
        "the state's {} has format version {version}, which is newer than this program: run the newer \
         one",
        path.display()
    )]
    Newer { path: PathBuf, version: u32 },
}

impl OpenError {
    pub(super) fn io(path: &Path) -> impl FnOnce(io::Error) -> OpenError {
        let path = path.to_owned();
        move |source| OpenError::Io { path, source }
    }

    /// Converts an error of the tree to corrupt, unless the machine has run out of a resource.
    pub(super) fn tree(path: &Path) -> impl FnOnce(io::Error) -> OpenError {
        let path = path.to_owned();
        move |source| match crate::has_run_out(&source) {
            true => OpenError::Io { path, source },
            false => OpenError::Corrupt { path, reason: source.to_string() },
        }
    }
}
