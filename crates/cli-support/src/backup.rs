//! Receives a backup from a cluster, for `pontoon backup`, `archive` and `export`.

mod directory;

use std::{
    collections::VecDeque,
    fmt::Display,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use pontoon_resp::{
    Reply,
    cluster::{ShardId, SlotRange},
};

pub use self::directory::{PartialDirectory, ShardFile, shard_files};
use crate::{
    args::ClientArgs,
    login::random_hex,
    remote::{
        access::Access,
        client::{Prefer, ShardClient, Unanswered},
        connection::{Connection, ConnectionError},
        info::{Row, answers, ask_all, suspects},
        shards::{self, Shard},
    },
    terminal::{
        failure::Failure,
        progress::{Progress, Unit},
    },
};

/// Time limit for the first reply, and for each part of the backup. Before the first reply, the
/// server may have to wait for a majority of the servers.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// If a server fails within this many bytes, the next server is tried. The first reply alone is too
/// short to prove that the server's disk and network work.
const SAMPLE_BYTES: usize = 256 << 10;

/// Time limit for telling the server that the backup is stored.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Extension of a [`PartialFile`].
pub const PARTIAL: &str = ".partial";

/// Advice for when no server responds.
const NO_SERVER: &str = "start a server, or check --servers";
/// Advice for when every server that responds refuses.
const REFUSED: &str = "fix the cause and try again";

/// A temporary file that atomically replaces its target once complete. An incomplete file is
/// removed on drop.
pub struct PartialFile {
    /// The file, open for writing.
    pub file: File,
    /// The temporary path, which ends in [`PARTIAL`].
    pub path: PathBuf,
    target: PathBuf,
}

impl PartialFile {
    /// Creates a temporary file next to `target`, readable only by its owner.
    ///
    /// # Errors
    ///
    /// Returns an error if the file can't be created.
    pub fn create(target: &Path) -> io::Result<PartialFile> {
        let path = partial_path(target);
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(PartialFile { file, path, target: target.to_owned() })
    }

    /// Syncs the file and durably renames it to the target.
    ///
    /// # Errors
    ///
    /// Returns an error if syncing or renaming fails.
    pub fn complete(self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.path, &self.target)?;
        sync_parent(&self.target)
    }
}

/// Returns a name next to `target`. It's random, because another command may have the same target.
fn partial_path(target: &Path) -> PathBuf {
    let mut path = target.components().as_path().as_os_str().to_owned();
    path.push(format!(".{}{PARTIAL}", random_hex::<4>()));
    path.into()
}

fn sync_parent(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // This fails after `complete`, because the name is gone.
        let _ = fs::remove_file(&self.path);
    }
}

/// The failure for an I/O error while writing a backup to `target`.
pub fn cannot_write(target: &str, error: &io::Error) -> Failure {
    Failure::new(format_args!("cannot write the backup to {target}: {error}; choose another file"))
}

/// The failure for a backup that is unreadable or invalid.
pub fn unusable(path: &Path, error: &impl Display) -> Failure {
    Failure::new(format_args!("cannot use the backup {}: {error}", path.display()))
}

/// How up to date a backup must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// Includes every write acknowledged before the backup started. Requires a quorum.
    Current,
    /// Includes the writes applied by the most up-to-date reachable server.
    Stale,
}

/// The backup of a cluster.
pub enum Backup {
    /// A single file, because the cluster is unsharded or one shard was selected.
    File(Box<Incoming>),
    /// Shards to back up into a [`PartialDirectory`], each with the status of its servers.
    Shards(Vec<(Shard, Vec<Row>)>),
}

impl Backup {
    /// Discovers the shards, and starts the backup if there is just one or `only` selects one.
    ///
    /// # Errors
    ///
    /// Returns an error if the servers are unreachable or belong to different clusters, the
    /// selected shard doesn't exist, or no server can provide a backup.
    pub fn begin(
        client: &ClientArgs,
        only: Option<ShardId>,
        freshness: Freshness,
    ) -> Result<Backup, Failure> {
        let access = client.pinned_access()?;
        let given = ask_all(client.servers.clone(), &access);
        let is_selected = |(_, info): &Row| {
            info.as_ref().is_ok_and(|info| !info.is_proxied && Some(info.slots.shard()) == only)
        };
        // Servers of the selected shard are used as given, because their data may differ. Without
        // any answer, nothing is known about shards, so the error must be about the servers.
        if given.iter().all(is_selected) || given.iter().all(|(_, info)| info.is_err()) {
            return Incoming::begin(given, &access, freshness).map(|incoming| Backup::File(incoming.into()));
        }
        let mut discovered = shards::discover(given, &access)?;
        if only.is_some() {
            let wanted = shards::select(discovered.iter().map(|(shard, _)| shard.clone()).collect(), only)?;
            discovered.retain(|(shard, _)| shard.id() == wanted.id());
        }
        if discovered.len() > 1 {
            return Ok(Backup::Shards(discovered));
        }
        let (shard, rows) = discovered.remove(0);
        let incoming = Incoming::begin(rows, &shard.access, freshness)?;
        if only.is_some() || incoming.slots == SlotRange::ALL {
            return Ok(Backup::File(Box::new(incoming)));
        }
        // The first split has just finished.
        shards::discover(ask_all(vec![incoming.server], &access), &access).map(Backup::Shards)
    }
}

/// A backup that is being received from a server.
pub struct Incoming {
    /// The `host:port` of the server that is sending the backup.
    pub server: String,
    /// The cluster name.
    pub cluster: String,
    /// The cluster id, or `None` if no server had one yet.
    pub cluster_id: Option<String>,
    /// Index of the last log entry in the backup.
    pub entry: String,
    /// The slots that the backup covers.
    pub slots: SlotRange,
    /// The sending server's id.
    node: Option<u64>,
    /// The shard's suspects at the beginning and at the end of the transfer.
    suspects: Vec<u64>,
    access: Access,
    connection: Connection,
    /// Replies that have arrived, and aren't written yet.
    first_parts: VecDeque<Reply>,
}

impl Incoming {
    /// Tries each of a shard's servers in turn until one starts sending a backup.
    ///
    /// # Errors
    ///
    /// Returns an error if no server can provide a backup of the requested freshness.
    pub fn begin(servers: Vec<Row>, access: &Access, freshness: Freshness) -> Result<Incoming, Failure> {
        let infos = || servers.iter().filter_map(|(_, info)| info.as_ref().ok());
        let advice = match infos().next() {
            None if servers.iter().all(|(_, info)| info.as_ref().is_err_and(ConnectionError::is_silence)) => {
                NO_SERVER
            }
            Some(_) if freshness == Freshness::Current && infos().all(|info| info.leader.is_none()) => {
                "there is no quorum. Start the servers that `pontoon status` reports as down, or back up a \
                 surviving server with `pontoon backup --accept-loss`"
            }
            _ => REFUSED,
        };
        let cluster = infos().next().map(|info| info.cluster_name.clone()).unwrap_or_default();
        let cluster_id = infos().find_map(|info| info.cluster_id.clone());
        let (prefer, request): (_, &[&str]) = match freshness {
            Freshness::Current => (Prefer::Follower, &["PONTOON", "BACKUP"]),
            Freshness::Stale => (Prefer::Any, &["PONTOON", "BACKUP", "STALE"]),
        };
        let (answering, silent): (Vec<_>, _) = servers.into_iter().partition(|(_, info)| info.is_ok());
        let mut client = ShardClient::preferring(prefer, &answering, access.clone()).visiting();
        let begun = client.try_each(SILENCE_MAX, |attempt| {
            let (entry, slots) = entry_of(attempt.connection.call(request, attempt.deadline)?)?;
            Ok((attempt.server.to_string(), entry, slots, first_parts(attempt.connection)?))
        });
        let (server, entry, slots, first_parts) = begun.map_err(|mut round| {
            round.0.extend(Unanswered::of(silent).0);
            Failure::new(format_args!("no server can provide a backup: {advice} ({round})"))
        })?;
        let connection = client.disconnect().expect("an attempt has succeeded");
        let node = answers(&answering).find(|(address, _)| **address == server).map(|(_, info)| info.node_id);
        let suspects = suspects(&answering).unwrap_or_default().to_vec();
        Ok(Incoming {
            server,
            cluster,
            cluster_id,
            entry,
            slots,
            node,
            suspects,
            access: access.clone(),
            connection,
            first_parts,
        })
    }

    /// Whether the shard's servers hold different data. Even the majority may be wrong, so this
    /// backup must not replace older ones.
    pub fn has_mismatch(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Returns a warning for the operator if the backup comes from a suspect.
    pub fn warning(&self) -> Option<String> {
        let node = self.node.filter(|node| self.suspects.contains(node))?;
        Some(format!(
            "this copy comes from server {node} at {}, whose data has diverged and may be wrong: see \
             docs/operations/divergence.md",
            self.server
        ))
    }

    /// Tells the server that the backup is stored. If that fails, the backup is still complete.
    pub fn confirm(&mut self) {
        let _ = self.connection.call(&["STORED"], Instant::now() + CONFIRMATION_TIMEOUT);
    }

    /// Streams the backup to `out` and returns its size in bytes. Errors refer to `out` as
    /// `target`.
    ///
    /// # Errors
    ///
    /// Returns an error if writing fails, or the server fails before the backup is complete.
    pub fn copy_to(&mut self, out: &mut impl Write, target: &str) -> Result<u64, Failure> {
        self.copy_with(out, target, &Progress::new("receiving", None, Unit::Bytes))
    }

    fn copy_with(&mut self, out: &mut impl Write, target: &str, progress: &Progress) -> Result<u64, Failure> {
        let mut bytes = 0;
        loop {
            let receive = || self.connection.receive(Instant::now() + SILENCE_MAX);
            let reason = match self.first_parts.pop_front().map_or_else(receive, Ok) {
                Ok(Reply::Bytes(part)) => {
                    out.write_all(&part).map_err(|error| cannot_write(target, &error))?;
                    bytes += part.len() as u64;
                    progress.advance(part.len() as u64);
                    continue;
                }
                Ok(Reply::Ok) => {
                    out.flush().map_err(|error| cannot_write(target, &error))?;
                    // A transfer can take hours.
                    let source = ask_all(vec![self.server.clone()], &self.access);
                    self.suspects.extend(suspects(&source).unwrap_or_default());
                    return Ok(bytes);
                }
                Ok(Reply::Error(error)) => error.into_owned(),
                Ok(_) => "an unexpected reply".to_string(),
                Err(error) => error.to_string(),
            };
            let server = &self.server;
            return Err(Failure::new(format_args!(
                "the backup from {server} is incomplete: try again ({reason})"
            )));
        }
    }
}

/// Receives [`SAMPLE_BYTES`] of a backup, or all replies of a shorter one.
fn first_parts(connection: &mut Connection) -> Result<VecDeque<Reply>, ConnectionError> {
    let mut parts = VecDeque::new();
    let mut bytes = 0;
    while bytes < SAMPLE_BYTES {
        let reply = connection.receive(Instant::now() + SILENCE_MAX)?;
        bytes += match &reply {
            Reply::Bytes(part) => part.len().max(1),
            Reply::Error(error) => return Err(ConnectionError::Refused(error.to_string())),
            _ => SAMPLE_BYTES,
        };
        parts.push_back(reply);
    }
    Ok(parts)
}

/// Returns the index of the log entry and the slots in a reply such as `BACKUP 1234 0-8191 ...`.
/// A cluster of one shard names no slots.
fn entry_of(reply: Reply) -> Result<(String, SlotRange), ConnectionError> {
    match reply {
        Reply::Status(text) if text.starts_with("BACKUP ") => {
            let word = |at| text.split(' ').nth(at).unwrap_or_default();
            Ok((word(1).to_string(), word(2).parse().unwrap_or(SlotRange::ALL)))
        }
        Reply::Error(error) => Err(ConnectionError::Refused(error.into_owned())),
        _ => Err(ConnectionError::NotPontoon("its reply to PONTOON BACKUP isn't a backup".to_string())),
    }
}
