//! The empty file `log/revision-N`, which names the [`REVISION`] that has executed the log.
//!
//! Replaying the log of another revision could silently drop a write that it acknowledged.

use std::{fs::File, path::Path};

use pontoon_kv::{FeatureLevel, feature_level::REVISION};

use super::{DataDirectory, DirectoryError, LOG, failed};
use crate::disk;

impl DataDirectory {
    /// Whether this binary's revision has created or [adopted](Self::adopt) the directory.
    pub fn is_adopted(&self) -> bool {
        is_marked(&self.path)
    }

    /// Takes over a directory from another build. Its log ends at feature level `level`.
    ///
    /// # Errors
    ///
    /// Fails if that build may have executed the log differently, or the file can't be created.
    pub fn adopt(&self, level: FeatureLevel) -> Result<(), DirectoryError> {
        check(&self.path, level)?;
        mark(&self.path)
    }
}

/// Checks that this binary may replay the directory's log, which ends at `level`.
pub(crate) fn check(path: &Path, level: FeatureLevel) -> Result<(), DirectoryError> {
    match level < FeatureLevel::V0_2 || is_marked(path) {
        true => Ok(()),
        false => Err(DirectoryError::OtherRevision(path.to_owned())),
    }
}

pub(super) fn mark(path: &Path) -> Result<(), DirectoryError> {
    let file = path.join(name());
    File::create(&file).and_then(|_| disk::sync_directory(&path.join(LOG))).map_err(failed(&file))
}

fn is_marked(path: &Path) -> bool {
    path.join(name()).exists()
}

fn name() -> String {
    format!("{LOG}/revision-{REVISION}")
}
