//! Validates the backup of a sharded cluster, and chooses the data directories to restore it to.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::BufReader,
    path::{Path, PathBuf},
};

use pontoon_cli_support::{backup::unusable, terminal::failure::Failure};
use pontoon_resp::cluster::{ShardId, check_coverage};
use pontoon_server::GROUP;
use pontoon_storage::backup::{self, BackupReader, Header};

/// Reads the headers of the files in a directory, and returns the file of each shard.
///
/// # Errors
///
/// Returns an error if a header is unreadable, or the files don't come from one cluster and cover
/// every slot exactly once.
pub fn check(directory: &Path, files: &[PathBuf]) -> Result<BTreeMap<ShardId, PathBuf>, Failure> {
    let read = |path: &PathBuf| -> Result<Header, backup::Error> {
        Ok(BackupReader::new(BufReader::new(File::open(path)?), GROUP)?.header().clone())
    };
    let headers = files.iter().map(|path| read(path).map_err(|error| unusable(path, &error)));
    let headers: Vec<Header> = headers.collect::<Result<_, _>>()?;
    let cluster = |header: &Header| header.shard.map(|shard| shard.cluster_id);
    if let Some(other) = headers.iter().position(|header| cluster(header) != cluster(&headers[0])) {
        let (one, other) = (files[0].display(), files[other].display());
        return Err(unusable(
            directory,
            &format_args!("{one} and {other} are from different clusters: move one of them elsewhere"),
        ));
    }
    check_coverage(headers.iter().map(Header::slots)).map_err(|coverage| {
        unusable(directory, &format_args!("{coverage}: use another backup, or specify a single shard's file"))
    })?;
    Ok(headers.iter().map(|header| header.slots().shard()).zip(files.iter().cloned()).collect())
}

/// Returns the shards to restore and their data directories: `data` itself for a single shard, and
/// otherwise one subdirectory per shard.
pub fn destinations(
    all: &[ShardId],
    only: Option<ShardId>,
    data: &Path,
) -> Result<Vec<(ShardId, PathBuf)>, Failure> {
    match (only, all) {
        (Some(shard), _) | (None, &[shard]) => return Ok(vec![(shard, data.to_owned())]),
        (None, _) => {}
    }
    let mut names = fs::read_dir(data).into_iter().flatten().flatten().map(|entry| entry.file_name());
    if names.any(|name| name != "lost+found" && !name.to_string_lossy().starts_with("shard-")) {
        return Err(Failure::new(format_args!("{} isn't empty: choose another --data", data.display())));
    }
    Ok(all.iter().map(|shard| (*shard, data.join(format!("shard-{shard}")))).collect())
}
