//! Finds out what kind of data the location of `verify` or `restore` holds.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use pontoon_archive::{
    archive::clusters,
    store::{Location, Store},
};
use pontoon_cli_support::{backup::shard_files, terminal::failure::Failure};
use pontoon_resp::cluster::ShardId;

use super::shard_backups;

/// The kind of data found at a location.
pub(super) enum Source<'a> {
    Archive,
    /// A backup of this size in a bucket.
    Object(u64),
    /// A directory with the backup of each shard.
    Shards(BTreeMap<ShardId, PathBuf>),
    /// A backup, stdin, a data directory, or nothing.
    Path(&'a Path),
}

impl<'a> Source<'a> {
    pub(super) fn at(location: &'a Location, store: &dyn Store) -> Result<Source<'a>, Failure> {
        Ok(match location {
            Location::Path(_) if clusters(store).is_ok_and(|found| !found.is_empty()) => Source::Archive,
            Location::Path(path) => match shard_files(path) {
                Ok(Some(files)) => Source::Shards(shard_backups::check(path, &files)?),
                _ => Source::Path(path),
            },
            Location::S3 { .. } => match store.size("").map_err(|error| location.unusable(error))? {
                Some(bytes @ 1..) => Source::Object(bytes),
                // Some programs make an empty object for each directory.
                _ => Source::Archive,
            },
        })
    }
}
