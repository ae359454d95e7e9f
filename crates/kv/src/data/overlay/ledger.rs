//! The [`Counts`] of the databases that a batch changes.
//!
//! Most writes change their database's size, so its record is decoded and encoded once per batch
//! instead of once per write.

use crate::{Database, Reader, StoreError, data::counts::Counts};

/// Versions of the counts, for undoing nested savepoints. *Depth* is the number of open savepoints.
///
/// Invariants:
/// - Versions are sorted by depth, and a database has at most one version per depth.
/// - A database's last version is its current one. Without any, the store's record is current.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    versions: Vec<Version>,
}

#[derive(Debug, Clone, Copy)]
struct Version {
    depth: usize,
    database: Database,
    counts: Counts,
}

impl Ledger {
    /// The counts without the changes of savepoints deeper than `depth`.
    #[inline]
    pub(super) fn get(
        &self,
        store: &dyn Reader,
        database: Database,
        depth: usize,
    ) -> Result<Counts, StoreError> {
        match self.versions.iter().rfind(|version| version.database == database && version.depth <= depth) {
            Some(version) => Ok(version.counts),
            None => Counts::load(store, database),
        }
    }

    #[inline]
    pub(super) fn set(&mut self, database: Database, depth: usize, counts: Counts) {
        match self.versions.iter_mut().rfind(|version| version.database == database) {
            Some(version) if version.depth == depth => version.counts = counts,
            _ => self.versions.push(Version { depth, database, counts }),
        }
    }

    /// The databases that the savepoint at `depth` has changed, and their counts. Depth 0 stands
    /// for the whole batch.
    pub(super) fn changed(&self, depth: usize) -> impl Iterator<Item = (Database, Counts)> {
        let changed = self.versions.iter().filter(move |version| version.depth == depth);
        changed.map(|version| (version.database, version.counts))
    }

    /// Hands the changes of the innermost savepoint to the one around it.
    #[inline]
    pub(super) fn keep(&mut self, depth: usize) {
        let mut end = self.versions.len();
        while let [earlier @ .., last] = &mut self.versions[..end]
            && last.depth == depth
        {
            end -= 1;
            last.depth -= 1;
            if let Some(outer) = earlier.iter_mut().rfind(|outer| outer.database == last.database)
                && outer.depth == last.depth
            {
                outer.counts = last.counts;
                self.versions.swap_remove(end);
            }
        }
    }

    /// Drops the changes of the innermost savepoint.
    pub(super) fn undo(&mut self, depth: usize) {
        self.versions.retain(|version| version.depth < depth);
    }
}
