//! The empty file `log/revision-N`, which names the [`Revisions`] of the last binary to execute the
//! log.
//!
//! Replaying the log of another revision could silently drop a write that it acknowledged. Only the
//! revision of the log's feature level matters, so a server can move between releases until the
//! level is raised.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use pontoon_kv::{FeatureLevel, Revisions};

use super::{DataDirectory, DirectoryError, LOG, failed};
use crate::disk;

const PREFIX: &str = "revision-";

impl DataDirectory {
    /// Whether a binary with these revisions was the last to create or [adopt](Self::adopt) the
    /// directory.
    ///
    /// # Errors
    ///
    /// Fails if the log directory can't be listed.
    pub fn is_adopted(&self, own: &Revisions) -> Result<bool, DirectoryError> {
        Ok(matches!(&marks(&self.path)?[..], [(_, only)] if only == own))
    }

    /// Takes over a directory from another build. Its log ends at feature level `level`.
    ///
    /// # Errors
    ///
    /// Fails if that build may have executed the log differently, or the file can't be replaced.
    pub fn adopt(&self, own: &Revisions, level: FeatureLevel) -> Result<(), DirectoryError> {
        if check(&self.path, own, level)?.need_migration_at(level) {
            return Err(DirectoryError::NeedsMigration(self.path.clone()));
        }
        mark(&self.path, own)
    }
}

/// Returns the revisions that have executed the directory's log, which ends at `level`. Fails unless
/// a binary with the revisions `own` may replay or migrate that log.
pub(crate) fn check(path: &Path, own: &Revisions, level: FeatureLevel) -> Result<Revisions, DirectoryError> {
    // Several marks agree at the current level.
    let found = marks(path)?.pop().map(|(_, found)| found).unwrap_or_default();
    // A binary stops at the entry that raises the level beyond its own, and has only stored the rest.
    let executed = (2..=level.0).map(FeatureLevel).rfind(|level| found.of(*level).is_some()).unwrap_or(level);
    match found.of(executed) == own.of(executed) || found.need_migration_at(level) {
        true => Ok(found),
        false => Err(DirectoryError::OtherRevision { path: path.to_owned(), level }),
    }
}

/// Replaces the directory's mark. A crash may leave both marks, which agree at the current level.
pub(super) fn mark(path: &Path, own: &Revisions) -> Result<(), DirectoryError> {
    let log = path.join(LOG);
    let file = log.join(format!("{PREFIX}{own}"));
    File::create(&file).and_then(|_| disk::sync_directory(&log)).map_err(failed(&file))?;
    for (old, _) in marks(path)?.iter().filter(|(found, _)| *found != file) {
        fs::remove_file(old).and_then(|()| disk::sync_directory(&log)).map_err(failed(old))?;
    }
    Ok(())
}

fn marks(path: &Path) -> Result<Vec<(PathBuf, Revisions)>, DirectoryError> {
    let log = path.join(LOG);
    let mut marks = Vec::new();
    for file in fs::read_dir(&log).map_err(failed(&log))? {
        let file = file.map_err(failed(&log))?;
        let name = file.file_name();
        if let Some(revisions) = name.to_string_lossy().strip_prefix(PREFIX).and_then(Revisions::parse) {
            marks.push((file.path(), revisions));
        }
    }
    Ok(marks)
}
