//! The directory of a cluster: its size, name and secret, and which servers have data.
//!
//! ```text
//!   DIR                locked while a `pontoon up` uses it
//!   DIR/cluster.toml   format = 5, size = 3, initial-members = 3, cluster-name = "local-..."...
//!   DIR/secret         the shared secret of the servers; only its owner can read it
//!   DIR/server-N/      server N's data directory
//!   DIR/server-N.log   server N's log; server-N.log.old is its earlier part
//! ```

mod cluster_file;
mod growth;

use std::{
    fs::{self, File, TryLockError},
    io::{self, Write},
    iter,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use pontoon_cli_support::login::random_hex;
use pontoon_resp::cluster::{ShardId, Slot};

use self::cluster_file::{Cluster, cluster_path, read, save};

#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    #[error("cannot {action} {}: {error}; fix the problem, or choose another --dir", path.display())]
    Io { action: &'static str, path: PathBuf, error: io::Error },
    #[error("{} is in use by another `pontoon up`: stop it, or choose another --dir", dir.display())]
    InUse { dir: PathBuf },
    #[error(
        "{} belongs to a cluster of {found} servers, and --size can't shrink it: use --size {found} or \
         more, or choose another --dir",
        dir.display()
    )]
    TooFew { dir: PathBuf, found: u16 },
    #[error(
        "{} belongs to a cluster of {found} shards, which can't be merged: use --shards {found} or more, \
         or choose another --dir",
        dir.display()
    )]
    TooFewShards { dir: PathBuf, found: usize },
    #[error(
        "{} contains data that `pontoon up` didn't create: run `pontoon serve --data {0}`, or choose \
         another --dir for a new cluster",
        data.display()
    )]
    ForeignData { data: PathBuf },
    /// Every server has lost its data. If only some had, they would rejoin the others.
    #[error(
        "the data directories of all servers in {} are gone: restore them, or choose another --dir for a \
         new cluster",
        dir.display()
    )]
    LostData { dir: PathBuf },
    #[error("{} was written by a newer version of pontoon: use that version, or choose another --dir", path.display())]
    NewerFormat { path: PathBuf },
    #[error(
        "{} was written by an older version of pontoon: choose another --dir. To keep the data, {advice}",
        path.display(), advice = pontoon_kv::EARLIER_BUILD_ADVICE
    )]
    OlderFormat { path: PathBuf },
    #[error("{} is corrupt ({reason}): restore it, or choose another --dir", path.display())]
    Corrupt { path: PathBuf, reason: String },
}

/// The directory of a cluster, locked until this value is dropped.
#[derive(Debug)]
pub struct Directory {
    dir: PathBuf,
    cluster: Cluster,
    _lock: File,
}

fn shard_id(first: u16) -> ShardId {
    ShardId(Slot::new(first).unwrap_or(Slot::LAST))
}

/// How a server becomes a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartMode {
    /// The server is one of the cluster's initial members, which have the numbers 1 to
    /// `initial_members`.
    InitialMember { initial_members: u16 },
    /// The server joins the running cluster.
    Joins,
    /// The server joins one of several shards, or waits for the split that creates it.
    JoinsShard(ShardId),
}

/// The split that creates a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Split {
    pub parent: ShardId,
    pub child: ShardId,
}

impl Directory {
    /// Opens the directory of a cluster, or creates it. `size` and `shards` can be higher than
    /// before, which adds servers to the cluster, but not lower.
    pub fn open(dir: &Path, size: u16, shards: u16) -> Result<Directory, DirectoryError> {
        fs::create_dir_all(dir).map_err(io("create", dir))?;
        // Locked before any file is created, in case two processes create the same cluster.
        let lock = File::open(dir).map_err(io("open", dir))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(DirectoryError::InUse { dir: dir.to_path_buf() }),
            Err(TryLockError::Error(error)) => return Err(io("lock", dir)(error)),
        }
        let path = cluster_path(dir);
        if !path.exists() {
            // After a restore, an empty cluster next to the data would look like a loss.
            let inner = fs::read_dir(dir).map_err(io("read", dir))?.flatten().map(|entry| entry.path());
            if let Some(data) = iter::once(dir.to_path_buf()).chain(inner).find(|data| has_data(data)) {
                return Err(DirectoryError::ForeignData { data });
            }
            create(dir, size)?;
        }
        let mut cluster = read(&path)?;
        if size < cluster.size {
            return Err(DirectoryError::TooFew { dir: dir.to_path_buf(), found: cluster.size });
        }
        let found = cluster.shard_names().len();
        if usize::from(shards) < found {
            return Err(DirectoryError::TooFewShards { dir: dir.to_path_buf(), found });
        }
        if size > cluster.size || usize::from(shards) > found {
            growth::grow(&mut cluster, size, shards.into());
            save(dir, &cluster)?;
        }
        let directory = Directory { dir: dir.to_path_buf(), cluster, _lock: lock };
        let started = &directory.cluster.started;
        if !started.is_empty() && !started.iter().any(|node| directory.has_data(*node)) {
            return Err(DirectoryError::LostData { dir: dir.to_path_buf() });
        }
        Ok(directory)
    }

    /// Whether `dir` holds a cluster that has run and has never had a split planned.
    pub fn has_one_shard(dir: &Path) -> bool {
        read(&cluster_path(dir)).is_ok_and(|cluster| cluster.shards.is_empty() && !cluster.started.is_empty())
    }

    /// Records that a server has data now. If it loses the data, it joins the others again.
    pub fn mark_started(&mut self, node: u64) -> Result<(), DirectoryError> {
        if self.cluster.started.insert(node) { save(&self.dir, &self.cluster) } else { Ok(()) }
    }

    /// Decides how a server starts. A server that has lost its data must not start as an initial
    /// member again, because it has forgotten its votes.
    pub fn start_mode(&mut self, node: u64) -> Result<StartMode, DirectoryError> {
        let initial_members = self.cluster.initial_members;
        let has_lost_data = self.cluster.started.contains(&node) && !self.has_data(node);
        if (node > u64::from(initial_members) || has_lost_data) && self.cluster.joined.insert(node) {
            save(&self.dir, &self.cluster)?;
        }
        Ok(match self.cluster.joined.contains(&node) {
            true if self.cluster.shards.is_empty() => StartMode::Joins,
            true => StartMode::JoinsShard(self.shard_of(node)),
            false => StartMode::InitialMember { initial_members },
        })
    }

    pub fn shard_of(&self, node: u64) -> ShardId {
        self.cluster.shards.get(node as usize - 1).copied().map(shard_id).unwrap_or_default()
    }

    /// Returns the next planned split, if any.
    pub fn next_split(&self) -> Option<Split> {
        let Cluster { planned, .. } = &self.cluster;
        let child = *planned.last()?;
        let parent = self
            .cluster
            .shard_names()
            .into_iter()
            .rfind(|shard| *shard < child && !planned.contains(shard))?;
        Some(Split { parent: shard_id(parent), child: shard_id(child) })
    }

    /// Whether the server must not start yet, because other shards are split off before its own.
    pub fn is_early(&self, node: u64) -> bool {
        let shard = self.shard_of(node).0.number();
        self.cluster.planned.contains(&shard) && self.cluster.planned.last() != Some(&shard)
    }

    /// Whether the server has yet to join the cluster, which assigns its id.
    pub fn needs_id(&self, node: u64) -> bool {
        self.cluster.joined.contains(&node) && !self.has_data(node)
    }

    pub fn mark_split(&mut self, child: ShardId) -> Result<(), DirectoryError> {
        self.cluster.planned.remove(&child.0.number());
        save(&self.dir, &self.cluster)
    }

    fn has_data(&self, node: u64) -> bool {
        has_data(&self.dir.join(format!("server-{node}")))
    }

    /// Returns the cluster's name, which is different in each directory.
    pub fn cluster_name(&self) -> &str {
        &self.cluster.cluster_name
    }

    pub fn secret_file(&self) -> PathBuf {
        secret_path(&self.dir)
    }
}

/// Whether this is the data directory of a server.
fn has_data(directory: &Path) -> bool {
    directory.join("identity").exists()
}

/// Creates the files of a new cluster. `cluster.toml` comes last, so a directory that has it is
/// complete.
fn create(dir: &Path, size: u16) -> Result<(), DirectoryError> {
    write(&secret_path(dir), &random_hex::<32>())?;
    save(dir, &Cluster::new(format!("local-{}", random_hex::<4>()), size))
}

/// Writes and fsyncs a file that only its owner can read.
fn write(path: &Path, text: &str) -> Result<(), DirectoryError> {
    let mut options = File::options();
    let mut file =
        options.write(true).create(true).truncate(true).mode(0o600).open(path).map_err(io("create", path))?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(io("write", path))
}

fn secret_path(dir: &Path) -> PathBuf {
    dir.join("secret")
}

fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DirectoryError {
    let path = path.to_path_buf();
    move |error| DirectoryError::Io { action, path, error }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_directory_keeps_its_name_and_secret() {
        let dir = tempfile::tempdir().unwrap();
        let first = Directory::open(dir.path(), 3, 1).unwrap();
        let id = first.cluster_name().to_string();
        let secret = fs::read(first.secret_file()).unwrap();
        drop(first);
        let second = Directory::open(dir.path(), 3, 1).unwrap();
        assert_eq!((second.cluster_name(), fs::read(second.secret_file()).unwrap()), (id.as_str(), secret));
    }

    #[test]
    fn only_the_owner_can_read_the_secret() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path(), 3, 1).unwrap();
        let mode = fs::metadata(directory.secret_file()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn the_error_for_too_few_servers_names_the_number() {
        let dir = tempfile::tempdir().unwrap();
        drop(Directory::open(dir.path(), 3, 1).unwrap());
        let error = Directory::open(dir.path(), 2, 1).unwrap_err().to_string();
        assert!(error.contains("use --size 3 or more"), "{error}");
    }

    #[test]
    fn a_directory_can_be_used_by_one_process_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let _first = Directory::open(dir.path(), 3, 1).unwrap();
        assert!(matches!(Directory::open(dir.path(), 3, 1), Err(DirectoryError::InUse { .. })));
    }

    #[test]
    fn a_directory_is_locked_before_files_are_created() {
        let dir = tempfile::tempdir().unwrap();
        let lock = File::open(dir.path()).unwrap();
        lock.try_lock().unwrap();
        assert!(matches!(Directory::open(dir.path(), 3, 1), Err(DirectoryError::InUse { .. })));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "no file is created without the lock");
    }

    #[test]
    fn a_version_mismatch_is_not_reported_as_corruption() {
        let dir = tempfile::tempdir().unwrap();
        drop(Directory::open(dir.path(), 3, 1).unwrap());
        for (text, age) in [
            ("format = 6\nsize = 3\nregion = 'here'\n", "a newer version"),
            ("size = 3\n", "an older version"),
        ] {
            fs::write(dir.path().join("cluster.toml"), text).unwrap();
            let error = Directory::open(dir.path(), 3, 1).unwrap_err().to_string();
            assert!(error.contains(&format!("cluster.toml was written by {age}")), "{error}");
        }
    }

    #[test]
    fn a_server_that_lost_its_data_rejoins_the_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let initial_member = StartMode::InitialMember { initial_members: 3 };
        let create_data = |node: u64| {
            let data = dir.path().join(format!("server-{node}"));
            fs::create_dir(&data).unwrap();
            fs::write(data.join("identity"), "").unwrap();
        };
        let mut directory = Directory::open(dir.path(), 3, 1).unwrap();
        assert_eq!(directory.start_mode(3).unwrap(), initial_member, "a first start needs no data");
        (1..=3).for_each(create_data);
        (1..=3).for_each(|node| directory.mark_started(node).unwrap());
        fs::remove_dir_all(dir.path().join("server-3")).unwrap();
        assert_eq!(
            [2, 3].map(|node| directory.start_mode(node).unwrap()),
            [initial_member, StartMode::Joins]
        );
        create_data(3);
        drop(directory);
        let mut directory = Directory::open(dir.path(), 3, 1).unwrap();
        assert_eq!(directory.start_mode(3).unwrap(), StartMode::Joins, "it has another id now");
        drop(directory);
        (1..=3).for_each(|node| fs::remove_dir_all(dir.path().join(format!("server-{node}"))).unwrap());
        assert!(
            matches!(Directory::open(dir.path(), 3, 1), Err(DirectoryError::LostData { .. })),
            "nobody to join"
        );
    }

    #[test]
    fn additional_servers_join_the_existing_cluster() {
        let dir = tempfile::tempdir().unwrap();
        drop(Directory::open(dir.path(), 3, 1).unwrap());
        let mut directory = Directory::open(dir.path(), 5, 1).unwrap();
        assert_eq!(directory.start_mode(3).unwrap(), StartMode::InitialMember { initial_members: 3 });
        assert_eq!(directory.start_mode(4).unwrap(), StartMode::Joins);
        drop(directory);
        assert!(matches!(Directory::open(dir.path(), 3, 1), Err(DirectoryError::TooFew { found: 5, .. })));
    }

    #[test]
    fn servers_keep_their_shards_when_the_cluster_grows() {
        let dir = tempfile::tempdir().unwrap();
        drop(Directory::open(dir.path(), 1, 2).unwrap());
        let mut directory = Directory::open(dir.path(), 2, 3).unwrap();
        assert_eq!(
            [1, 2, 3, 4, 5, 6].map(|node| directory.shard_of(node).0.number()),
            [0, 8192, 0, 8192, 12288, 12288]
        );
        assert_eq!(directory.next_split(), Some(Split { parent: shard_id(0), child: shard_id(12288) }));
        assert_eq!([1, 2, 5].map(|node| directory.is_early(node)), [false, true, false]);
        directory.mark_split(shard_id(12288)).unwrap();
        assert!(!directory.is_early(2));
        drop(directory);
        assert!(matches!(
            Directory::open(dir.path(), 2, 2),
            Err(DirectoryError::TooFewShards { found: 3, .. })
        ));
    }

    #[test]
    fn a_corrupt_cluster_file_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        drop(Directory::open(dir.path(), 3, 1).unwrap());
        fs::write(dir.path().join("cluster.toml"), "size = ").unwrap();
        let error = Directory::open(dir.path(), 3, 1).unwrap_err().to_string();
        assert!(error.contains("cluster.toml is corrupt"), "{error}");
    }
}
