//! Creates, locks and validates a server's data directory.
//!
//! A data directory belongs to one server and can be used by one process at a time. Its files are
//! listed in `docs/internals/formats.md`.
//!
//! A server that has lost its log has also lost its votes, so it must not start. To detect a
//! missing or swapped log, the `identity` file holds a copy of the log's secret, 16 random bytes
//! unique to that log. On first startup, the server syncs the secret to `log/`, then writes
//! `identity`, and only then opens the log.

mod backlog;
mod in_place;
mod progress;
pub(crate) mod revision;
mod running;
mod superseded;
mod unfinished;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use bytes::{Buf, BufMut};
use pontoon_kv::{DirectoryId, EARLIER_BUILD_ADVICE, FeatureLevel, GroupId, NodeId, Revisions};

pub(crate) use self::unfinished::UnfinishedDirectory;
pub use self::{
    backlog::BacklogFile,
    in_place::{BEFORE_RECOVERY, InPlace},
    progress::{Progress, ProgressFile},
    running::RunMark,
    superseded::SupersededMark,
};
use crate::{
    AFTER_CORRUPTION,
    disk::{self, SealError, UnsupportedVersion},
    log::{self, secret::LogSecret},
};

/// A server's data directory, locked for this process until the value is dropped.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    id: DirectoryId,
    lock: File,
}

/// Detects that a data directory has been deleted or replaced while in use.
///
/// Open files outlive their directory, so the server could otherwise keep acknowledging writes that
/// would be gone after a restart.
#[derive(Debug, Clone)]
pub struct DirectoryWatch {
    lock: PathBuf,
    /// Device and inode of the lock file.
    identity: (u64, u64),
}

impl DirectoryWatch {
    /// Checks that the path still leads to the directory that the server has opened.
    ///
    /// # Errors
    ///
    /// Returns an error if the directory was deleted or replaced.
    pub fn check(&self) -> Result<(), String> {
        let directory = self.lock.parent().expect("a file is in a directory").display();
        match fs::metadata(&self.lock) {
            Ok(found) if (found.dev(), found.ino()) == self.identity => Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Ok(()),
            _ => Err(format!(
                "the data directory {directory} was deleted or replaced while the server was running"
            )),
        }
    }
}

/// The data directory can't be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Another process holds the directory's lock.
    #[error(
        "the data directory {} is in use by another process: stop that server, or choose another \
         directory (--data)",
        .0.display()
    )]
    Locked(PathBuf),
    /// The path, or one of its parents, isn't a directory.
    #[error("{} is not a directory: choose another path for the data directory (--data)", .0.display())]
    NotADirectory(PathBuf),
    /// The directory contains unrelated files.
    #[error(
        "the directory {} is not empty and contains no Pontoon data: choose an empty or new directory \
         (--data)",
        .0.display()
    )]
    Foreign(PathBuf),
    /// The operation needs existing data, but the directory has none.
    #[error("{} contains no server data: specify a server's data directory", .0.display())]
    NoData(PathBuf),
    /// The operation needs an empty directory, but this one already has data.
    #[error("the directory {} already contains data: choose an empty or new directory (--data)", .0.display())]
    NotEmpty(PathBuf),
    /// An interrupted restore or recovery left the directory incomplete.
    #[error(
        "the data directory {} is incomplete, because `pontoon restore` or `pontoon recover` was interrupted: \
         run that command again",
        .0.display()
    )]
    Unfinished(PathBuf),
    /// A recovery in place was interrupted while it was swapping the files.
    #[error(
        "the data directory {} is incomplete, because `pontoon recover` was interrupted: the old data is \
         intact, so run that command again",
        .0.display()
    )]
    HalfRecovered(PathBuf),
    /// The directory still has the old files from a completed recovery.
    #[error(
        "nothing was done, because {path} has already been recovered, so you can start its server. To recover \
         its current data, delete {path}/{BEFORE_RECOVERY} first. To repeat the earlier recovery and lose \
         all writes since, add --again",
        path = .0.display()
    )]
    Recovered(PathBuf),
    /// There are no old files from which to repeat a recovery.
    #[error("nothing was done, because {} has no files from before a recovery: omit --again", .0.display())]
    NotRecovered(PathBuf),
    /// A recovery in place couldn't move this subdirectory.
    #[error(
        "nothing was done, because {} is a mount point or a symbolic link: recover to a new directory with \
         --data",
        .0.display()
    )]
    Elsewhere(PathBuf),
    /// The directory belongs to a different server.
    #[error(
        "the data directory {} belongs to server {found}, not to server {wanted}: start this server with its own directory (--data) \
         or id (--id)",
        path.display()
    )]
    OtherNode {
        /// The data directory.
        path: PathBuf,
        /// The id stored in the directory.
        found: NodeId,
        /// The id that the server was started with.
        wanted: NodeId,
    },
    /// The directory belongs to a different cluster.
    #[error(
        "the data directory {} belongs to the cluster {found:?}, not to {wanted:?}: choose this server's own directory (--data) or \
         correct the cluster name",
        path.display()
    )]
    OtherCluster {
        /// The data directory.
        path: PathBuf,
        /// The cluster name stored in the directory.
        found: String,
        /// The configured cluster name.
        wanted: String,
    },
    /// The cluster was bootstrapped with different initial members.
    #[error(
        "the data directory {} belongs to a cluster whose initial members were {}, not {}: set --cluster \
         to the initial members, or omit it. To add a server, start it with --join; to remove one, use \
         `pontoon remove-server`",
        path.display(), list(found), list(wanted)
    )]
    OtherMembers {
        /// The data directory.
        path: PathBuf,
        /// The initial members stored in the directory.
        found: BTreeSet<NodeId>,
        /// The configured initial members.
        wanted: BTreeSet<NodeId>,
    },
    /// The directory has an unsupported format version.
    #[error("the data directory {} has {version}", path.display())]
    Unsupported {
        /// The data directory.
        path: PathBuf,
        /// The format version.
        version: UnsupportedVersion,
    },
    /// The log was executed by another [revision](Revisions) of its feature level.
    #[error(
        "the data directory {} is from another development build, and replaying its log at feature level \
         {level} could lose writes: {EARLIER_BUILD_ADVICE}",
        path.display()
    )]
    OtherRevision {
        /// The data directory.
        path: PathBuf,
        /// The feature level at the end of the log.
        level: FeatureLevel,
    },
    /// The log was executed by a revision that only a [`Migration`](pontoon_kv::Migration) replays.
    #[error(
        "the data directory {} is from a development build of 0.2.0, and must be migrated before a server can \
         use it: stop all servers, and run `pontoon recover` on the one with the newest log, as described in \
         docs/operations/recover.md",
        .0.display()
    )]
    NeedsMigration(PathBuf),
    /// The directory has an identity, but its log is gone.
    #[error("the log in {} is missing, so this server has lost its votes and log entries. {AFTER_CORRUPTION}", .0.display())]
    MissingLog(PathBuf),
    /// The log's secret doesn't match the directory's identity.
    #[error("the log in {} belongs to another data directory. {AFTER_CORRUPTION}", .0.display())]
    OtherLog(PathBuf),
    /// The log's secret can't be read or written.
    #[error(transparent)]
    Log(#[from] log::OpenError),
    /// The `identity` file is malformed or fails its checksum.
    #[error("the file {} is corrupt. {AFTER_CORRUPTION}", .0.display())]
    Corrupt(PathBuf),
    /// Access was denied, or the file system is read-only.
    #[error(
        "permission denied for {}: give this user read and write access to the data directory, or choose \
         another (--data)",
        .0.display()
    )]
    Permission(PathBuf),
    /// Any other I/O failure.
    #[error("cannot access {} in the data directory: {source}", path.display())]
    Io {
        /// The file or directory being accessed.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

pub(crate) const FORMAT_VERSION: u32 = 13;

const MAGIC: &[u8; 8] = b"PNTNIDNT";
const IDENTITY: &str = "identity";
pub(crate) const LOG: &str = "log";
const STATE: &str = "state";
const PROGRESS: &str = "progress";
const RUNNING: &str = "running";
/// Prefix of the subdirectories to which operators move obsolete data, without leaving the volume.
const SET_ASIDE: &[u8] = b"old.";

/// The server that a data directory belongs to. Written on first startup and never changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// The server's id.
    pub node: NodeId,
    /// The ids of the members that the cluster was bootstrapped with.
    pub initial_members: BTreeSet<NodeId>,
    /// The cluster name.
    pub cluster: String,
}

impl DataDirectory {
    /// Returns the owner of a data directory, or `None` if the directory is empty or missing.
    ///
    /// # Errors
    ///
    /// Fails if the path isn't a data directory, or if the directory is unreadable, corrupt,
    /// incomplete or in an unsupported format.
    pub fn owner_of(path: &Path) -> Result<Option<Owner>, DirectoryError> {
        match path.try_exists().map_err(failed(path))? {
            true => Ok(read_identity(path)?.map(|identity| identity.owner)),
            false => Ok(None),
        }
    }

    /// Creates a new data directory if there's none, and checks that this process can use it.
    ///
    /// # Errors
    ///
    /// Returns an error if the directory can't be created or locked, or another process uses it.
    pub fn prepare(path: &Path) -> Result<(), DirectoryError> {
        if !path.try_exists().map_err(failed(path))? {
            create(path)?;
        }
        let lock = disk::lock(path).map_err(failed(&path.join(disk::LOCK)))?;
        lock.map(drop).ok_or_else(|| DirectoryError::Locked(path.to_owned()))
    }

    /// Opens the data directory of a server, or creates it with the id `new_id`.
    ///
    /// # Errors
    ///
    /// Any [`DirectoryError`]: for example, the directory is in use, or belongs to another server.
    pub fn open(path: &Path, owner: &Owner, new_id: DirectoryId) -> Result<DataDirectory, DirectoryError> {
        let exists = path.try_exists().map_err(failed(path))?;
        if exists {
            // Checked before the lock file is created, because a refused directory must stay
            // unchanged.
            check(path, owner)?;
        } else {
            create(path)?;
        }
        let lock = disk::lock(path).map_err(failed(&path.join(disk::LOCK)))?;
        let lock = lock.ok_or_else(|| DirectoryError::Locked(path.to_owned()))?;
        let id = match check(path, owner)? {
            Some(id) => id,
            None => {
                write_identity(path, owner, new_id)?;
                new_id
            }
        };
        Ok(DataDirectory { path: path.to_owned(), id, lock })
    }

    /// Returns the random id assigned to the directory when it was created.
    pub fn id(&self) -> DirectoryId {
        self.id
    }

    /// Returns a handle that notices if the directory is deleted or replaced.
    ///
    /// # Errors
    ///
    /// Returns an error if the metadata of the open lock file can't be read.
    pub fn watch(&self) -> io::Result<DirectoryWatch> {
        let metadata = self.lock.metadata()?;
        Ok(DirectoryWatch { lock: self.path.join(disk::LOCK), identity: (metadata.dev(), metadata.ino()) })
    }

    /// Returns the path of the log directory, which all groups share.
    pub fn log(&self) -> PathBuf {
        self.path.join(LOG)
    }

    /// Returns the path of a group's state directory.
    pub fn state(&self, group: GroupId) -> PathBuf {
        state_path(&self.path, group)
    }
}

pub(crate) fn state_path(path: &Path, group: GroupId) -> PathBuf {
    path.join(STATE).join(group.to_string())
}

/// Creates the log's secret, then the file `identity`, which names the directory's owner.
fn write_identity(path: &Path, owner: &Owner, id: DirectoryId) -> Result<(), DirectoryError> {
    let log_secret = LogSecret::create(&path.join(LOG))?;
    let identity = Identity { owner: owner.clone(), id, log_secret };
    let file = path.join(IDENTITY);
    disk::replace_file(&file, &identity.to_bytes()).map_err(failed(&file))?;
    revision::mark(path, &Revisions::known())
}

/// Reads the file `identity`. Returns `None` if the directory is new.
fn read_identity(path: &Path) -> Result<Option<Identity>, DirectoryError> {
    if !fs::metadata(path).map_err(failed(path))?.is_dir() {
        return Err(DirectoryError::NotADirectory(path.to_owned()));
    }
    let identity = path.join(IDENTITY);
    if path.join(in_place::MOVING).exists() || path.join(BEFORE_RECOVERY).exists() && !identity.exists() {
        return Err(DirectoryError::HalfRecovered(path.to_owned()));
    }
    let bytes = match fs::read(&identity) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return match is_fresh(path)? {
                true => Ok(None),
                false if unfinished::is_in(path) => Err(DirectoryError::Unfinished(path.to_owned())),
                false => Err(DirectoryError::Foreign(path.to_owned())),
            };
        }
        Err(error) => return Err(failed(&identity)(error)),
    };
    let body = disk::unseal(MAGIC, FORMAT_VERSION, &bytes).map_err(|error| match error {
        SealError::Corrupt => DirectoryError::Corrupt(identity.clone()),
        SealError::Unsupported(version) => DirectoryError::Unsupported { path: path.to_owned(), version },
    })?;
    Identity::from_bytes(body).map(Some).ok_or(DirectoryError::Corrupt(identity))
}

/// Checks that the directory belongs to `wanted`, and returns its id, or `None` if the directory is
/// new.
pub(crate) fn check(path: &Path, wanted: &Owner) -> Result<Option<DirectoryId>, DirectoryError> {
    let Some(Identity { owner: found, id, log_secret }) = read_identity(path)? else { return Ok(None) };
    if found.cluster != wanted.cluster {
        let found = found.cluster;
        let wanted = wanted.cluster.clone();
        return Err(DirectoryError::OtherCluster { path: path.to_owned(), found, wanted });
    }
    if found.node != wanted.node {
        return Err(DirectoryError::OtherNode {
            path: path.to_owned(),
            found: found.node,
            wanted: wanted.node,
        });
    }
    if found.initial_members != wanted.initial_members {
        let found = found.initial_members;
        let wanted = wanted.initial_members.clone();
        return Err(DirectoryError::OtherMembers { path: path.to_owned(), found, wanted });
    }
    let log = path.join(LOG);
    match LogSecret::read(&log)? {
        Some(secret) if secret == log_secret => Ok(Some(id)),
        Some(_) => Err(DirectoryError::OtherLog(log)),
        None => Err(DirectoryError::MissingLog(log)),
    }
}

/// Whether the directory is empty, ignoring `lost+found`, data that was [set aside](SET_ASIDE), and
/// leftovers from an interrupted first startup.
fn is_fresh(path: &Path) -> Result<bool, DirectoryError> {
    let log = path.join(LOG);
    Ok(holds_only(path, &[disk::LOCK, "lost+found", LOG], IDENTITY)?
        && (!log.is_dir() || holds_only(&log, &[LogSecret::FILE], LogSecret::FILE)?))
}

/// Whether each file in the directory is one of `names`, or the temporary file that an interrupted
/// write of the file `replaced` leaves.
fn holds_only(path: &Path, names: &[&str], replaced: &str) -> Result<bool, DirectoryError> {
    let temporary = Path::new(replaced).with_extension(disk::TEMPORARY);
    for entry in fs::read_dir(path).map_err(failed(path))? {
        let name = entry.map_err(failed(path))?.file_name();
        let is_set_aside = name.as_encoded_bytes().starts_with(SET_ASIDE);
        if !is_set_aside && name != *temporary && names.iter().all(|known| name != *known) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Creates the directory and missing parents durably.
fn create(path: &Path) -> Result<(), DirectoryError> {
    let path = std::path::absolute(path).map_err(failed(path))?;
    let new: Vec<&Path> = path.ancestors().take_while(|directory| !directory.exists()).collect();
    fs::create_dir_all(&path).map_err(failed(&path))?;
    for parent in new.iter().filter_map(|directory| directory.parent()) {
        disk::sync_directory(parent).map_err(failed(parent))?;
    }
    Ok(())
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> DirectoryError {
    let path = path.to_owned();
    move |source| match source.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            DirectoryError::Permission(path)
        }
        io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => DirectoryError::NotADirectory(path),
        _ => DirectoryError::Io { path, source },
    }
}

fn list(members: &BTreeSet<NodeId>) -> String {
    members.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}

/// Contents of the file `identity`: `docs/internals/formats.md`, section "Sealed records".
#[derive(Debug, PartialEq, Eq)]
struct Identity {
    owner: Owner,
    id: DirectoryId,
    log_secret: LogSecret,
}

impl Identity {
    fn to_bytes(&self) -> Vec<u8> {
        let Owner { node, initial_members, cluster } = &self.owner;
        let mut body = Vec::new();
        body.put_u64_le(node.0);
        body.put_u128_le(self.id.0);
        body.put_slice(&self.log_secret.0);
        body.put_u16_le(u16::try_from(initial_members.len()).expect("a cluster has few members"));
        initial_members.iter().for_each(|member| body.put_u64_le(member.0));
        body.put_slice(cluster.as_bytes());
        disk::seal(MAGIC, FORMAT_VERSION, &body)
    }

    fn from_bytes(mut body: &[u8]) -> Option<Identity> {
        let node = NodeId(body.try_get_u64_le().ok()?);
        let id = DirectoryId(body.try_get_u128_le().ok()?);
        let mut log_secret = LogSecret([0; LogSecret::BYTES]);
        body.try_copy_to_slice(&mut log_secret.0).ok()?;
        let count = body.try_get_u16_le().ok()?;
        let initial_members =
            (0..count).map(|_| body.try_get_u64_le().ok().map(NodeId)).collect::<Option<_>>()?;
        let cluster = String::from_utf8(body.to_vec()).ok()?;
        Some(Identity { owner: Owner { node, initial_members, cluster }, id, log_secret })
    }
}
