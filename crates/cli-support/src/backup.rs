//! Receives a backup from a cluster, for `pontoon backup`, `archive` and `export`.

mod folder;

use std::{
    cmp::Reverse,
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

pub use self::folder::{PartialFolder, ShardFile, shard_files};
use crate::{
    args::ClientArgs,
    login::random_hex,
    remote::{
        access::Access,
        connection::{Connection, ConnectionError},
        info::{Info, Row, ask_all},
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

/// Time limit for telling the server that the backup is stored.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Extension of a [`PartialFile`].
pub const PARTIAL: &str = ".partial";

/// Advice if no server answers, and if those that answer refuse.
const NO_SERVER: &str = "start one, or correct --servers";
const REFUSED: &str = "remove the cause, and run this again";

/// A temporary file that replaces another one once it's complete. Dropping it removes it.
pub struct PartialFile {
    pub file: File,
    pub path: PathBuf,
    target: PathBuf,
}

impl PartialFile {
    /// Creates a file next to `target`.
    pub fn create(target: &Path) -> io::Result<PartialFile> {
        let path = partial_path(target);
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(PartialFile { file, path, target: target.to_owned() })
    }

    /// Replaces the target, durably.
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
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // This fails after `complete`, because the name is gone.
        let _ = fs::remove_file(&self.path);
    }
}

pub fn cannot_write(target: &str, error: &io::Error) -> Failure {
    Failure::new(format_args!("cannot write the backup to {target}: {error}; choose another file"))
}

pub fn unusable(path: &Path, error: &impl Display) -> Failure {
    Failure::new(format_args!("cannot use the backup {}: {error}", path.display()))
}

/// The writes that a backup must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// All that were acknowledged before it began. That needs a majority.
    Current,
    /// Those of the server that has applied the most.
    Stale,
}

/// The backup of a cluster.
pub enum Backup {
    /// The cluster has one shard, or only one is wanted.
    File(Box<Incoming>),
    /// Each of these shards gives a file, in a [`PartialFolder`].
    Shards(Vec<(Shard, Vec<Row>)>),
}

impl Backup {
    /// Finds the shards. If there's only one, or `only` names one, also begins its backup.
    pub fn begin(
        client: &ClientArgs,
        only: Option<ShardId>,
        freshness: Freshness,
    ) -> Result<Backup, Failure> {
        let access = client.pinned_access()?;
        let mut surveyed = shards::survey(ask_all(client.servers.clone(), &access), &access)?;
        if only.is_some() {
            let wanted = shards::select(surveyed.iter().map(|(shard, _)| shard.clone()).collect(), only)?;
            surveyed.retain(|(shard, _)| shard.id() == wanted.id());
        }
        if surveyed.len() > 1 {
            return Ok(Backup::Shards(surveyed));
        }
        let (shard, rows) = surveyed.remove(0);
        let incoming = Incoming::begin(rows, &shard.access, freshness)?;
        if only.is_some() || incoming.slots == SlotRange::ALL {
            return Ok(Backup::File(Box::new(incoming)));
        }
        // The first split has just finished.
        shards::survey(ask_all(vec![incoming.server], &access), &access).map(Backup::Shards)
    }
}

/// A backup that is being received from a server.
pub struct Incoming {
    pub server: String,
    pub cluster: String,
    /// Index of the last log entry in the backup.
    pub entry: String,
    pub slots: SlotRange,
    connection: Connection,
}

impl Incoming {
    /// Asks the servers of one shard one after the other, until one sends a backup.
    pub fn begin(mut servers: Vec<Row>, access: &Access, freshness: Freshness) -> Result<Incoming, Failure> {
        let infos = || servers.iter().filter_map(|(_, info)| info.as_ref().ok());
        let advice = match infos().next() {
            None => NO_SERVER,
            Some(_) if freshness == Freshness::Current && infos().all(|info| info.leader.is_none()) => {
                "there's no majority. Start the servers that `pontoon status` names, or copy the data of a \
                 survivor with `pontoon backup --accept-loss`"
            }
            Some(_) => REFUSED,
        };
        let request: &[&str] = match freshness {
            Freshness::Current => {
                servers.sort_by_key(|(_, info)| preference(info));
                &["PONTOON", "BACKUP"]
            }
            Freshness::Stale => {
                servers.sort_by_key(|(_, info)| Reverse(info.as_ref().ok().map(|info| info.applied_index)));
                &["PONTOON", "BACKUP", "STALE"]
            }
        };
        let mut reasons = Vec::new();
        for (server, info) in servers {
            let begun = info.and_then(|info| {
                let deadline = Instant::now() + SILENCE_MAX;
                let mut connection = Connection::visit(&server, access, deadline)?;
                let reply = connection.call(request, deadline)?;
                Ok((connection, entry_of(reply)?, info.cluster_name))
            });
            match begun {
                Ok((connection, (entry, slots), cluster)) => {
                    return Ok(Incoming { server, cluster, entry, slots, connection });
                }
                Err(error) => reasons.push(format!("{server}: {error}")),
            }
        }
        Err(Failure::new(format_args!("no server makes a backup: {advice} ({})", reasons.join("; "))))
    }

    /// Tells the server that the backup is stored. If that fails, the backup is still complete.
    pub fn confirm(&mut self) {
        let _ = self.connection.call(&["STORED"], Instant::now() + CONFIRMATION_TIMEOUT);
    }

    /// Writes the backup as it arrives. Returns its size in bytes.
    pub fn copy_to(&mut self, out: &mut impl Write, target: &str) -> Result<u64, Failure> {
        self.copy_with(out, target, &Progress::new("receiving", None, Unit::Bytes))
    }

    fn copy_with(&mut self, out: &mut impl Write, target: &str, progress: &Progress) -> Result<u64, Failure> {
        let mut bytes = 0;
        loop {
            let reason = match self.connection.receive(Instant::now() + SILENCE_MAX) {
                Ok(Reply::Bytes(part)) => {
                    out.write_all(&part).map_err(|error| cannot_write(target, &error))?;
                    bytes += part.len() as u64;
                    progress.advance(part.len() as u64);
                    continue;
                }
                Ok(Reply::Ok) => {
                    out.flush().map_err(|error| cannot_write(target, &error))?;
                    return Ok(bytes);
                }
                Ok(Reply::Error(error)) => error.into_owned(),
                Ok(_) => "an unexpected reply".to_string(),
                Err(error) => error.to_string(),
            };
            let server = &self.server;
            return Err(Failure::new(format_args!(
                "the backup from {server} is incomplete: run this again ({reason})"
            )));
        }
    }
}

/// Sort key for the servers to ask: followers first, and among them the one that has applied the
/// most entries.
fn preference(info: &Result<Info, ConnectionError>) -> (u8, u64) {
    match info {
        Ok(info) if info.role == "follower" => (0, u64::MAX - info.applied_index),
        Ok(info) => (1, u64::MAX - info.applied_index),
        Err(_) => (2, 0),
    }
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
