//! The backup of a sharded cluster: a directory with one file per shard, such as
//! `slots-0-8191.backup`. The range in the name is only informational; the file's header is
//! authoritative.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use pontoon_resp::cluster::check_coverage;

use super::{Freshness, Incoming, PartialFile, cannot_write, partial_path, sync_parent};
use crate::{
    remote::{
        access::Access,
        info::{Row, ask_all},
        shards::{self, Shard},
    },
    terminal::{
        failure::Failure,
        progress::{Progress, Unit},
    },
};

/// A temporary directory that becomes a backup once complete. An incomplete directory is removed on
/// drop.
pub struct PartialDirectory {
    path: PathBuf,
    /// The complete files so far, in the order of their slots.
    pub files: Vec<ShardFile>,
}

/// The backup of one shard in a [`PartialDirectory`].
pub struct ShardFile {
    /// The file's path inside the temporary directory.
    pub path: PathBuf,
    /// The file's size.
    pub bytes: u64,
    /// The finished transfer, kept to confirm the backup to its server.
    pub source: Incoming,
}

impl PartialDirectory {
    /// Creates a temporary directory next to `target`, accessible only to its owner.
    ///
    /// # Errors
    ///
    /// Returns an error if the directory can't be created.
    pub fn create(target: &Path) -> io::Result<PartialDirectory> {
        let path = partial_path(target);
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(PartialDirectory { path, files: Vec::new() })
    }

    /// Backs up these shards in parallel, followed by any shards that were split off in the
    /// meantime.
    ///
    /// # Errors
    ///
    /// Returns an error if some shards provided no backup. The message lists them, and the other
    /// shards' files are complete.
    pub fn receive(
        &mut self,
        mut wanted: Vec<(Shard, Vec<Row>)>,
        freshness: Freshness,
    ) -> Result<(), Failure> {
        let progress = Progress::new("receiving", None, Unit::Bytes);
        let Some(access) = wanted.first().map(|(shard, _)| Access { shard: None, ..shard.access.clone() })
        else {
            return Ok(());
        };
        loop {
            let shards: Vec<Shard> = wanted.iter().map(|(shard, _)| shard.clone()).collect();
            let files = shards::in_parallel(wanted, |(shard, rows)| {
                receive_file(Incoming::begin(rows, &shard.access, freshness)?, &self.path, &progress)
            });
            let results = files.into_iter().map(|file| file.map(|file| self.files.push(file))).collect();
            self.files.sort_by_key(|file| file.source.slots.first);
            shards::all_of(&shards, results)?;
            let Err(coverage) = check_coverage(self.files.iter().map(|file| file.source.slots)) else {
                return Ok(());
            };
            // A server whose backup covers fewer slots than expected knows the new shard.
            let sources = self.files.iter().map(|file| file.source.server.clone()).collect();
            wanted = shards::discover(ask_all(sources, &access), &access)?;
            wanted.retain(|(shard, _)| {
                !self.files.iter().any(|file| file.source.slots.contains(shard.slots.first))
            });
            if wanted.is_empty() {
                return Err(Failure::new(format_args!("{coverage} in the shards' backups: try again")));
            }
        }
    }

    /// Durably replaces `target` with this directory.
    ///
    /// # Errors
    ///
    /// Returns an error if `target` is a directory other than a sharded backup, or a file system
    /// operation fails.
    pub fn complete(&self, target: &Path) -> io::Result<()> {
        let old = partial_path(target);
        let has_old = target.symlink_metadata().is_ok();
        if has_old {
            if target.is_dir() && shard_files(target)?.is_none() {
                return Err(io::Error::other("it's a directory that contains other files"));
            }
            fs::rename(target, &old)?;
        }
        File::open(&self.path)?.sync_all()?;
        fs::rename(&self.path, target)?;
        sync_parent(target)?;
        match has_old {
            true if old.is_dir() => fs::remove_dir_all(old),
            true => fs::remove_file(old),
            false => Ok(()),
        }
    }
}

impl Drop for PartialDirectory {
    fn drop(&mut self) {
        // This fails after `complete`, because the name is gone.
        let _ = fs::remove_dir_all(&self.path);
    }
}

fn receive_file(mut source: Incoming, directory: &Path, progress: &Progress) -> Result<ShardFile, Failure> {
    let path = directory.join(format!("slots-{}.backup", source.slots));
    let name = path.display().to_string();
    let mut partial = PartialFile::create(&path).map_err(|error| cannot_write(&name, &error))?;
    let bytes = source.copy_with(&mut partial.file, &name, progress)?;
    partial.complete().map_err(|error| cannot_write(&name, &error))?;
    Ok(ShardFile { path, bytes, source })
}

/// Returns the files of a sharded backup, or `None` if the directory is empty or contains anything
/// else.
///
/// # Errors
///
/// Returns an error if the directory can't be read.
pub fn shard_files(directory: &Path) -> io::Result<Option<Vec<PathBuf>>> {
    let paths =
        fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<PathBuf>>>()?;
    let is_shard = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("slots-") && name.ends_with(".backup")
    };
    Ok((!paths.is_empty() && paths.iter().all(is_shard)).then_some(paths))
}
