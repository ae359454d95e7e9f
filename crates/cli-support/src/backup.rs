//! Receives a backup from a cluster, for `pontoon backup` and `pontoon export`.

use std::{
    cmp::Reverse,
    fmt::Display,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use pontoon_resp::Reply;

use crate::{
    args::ClientArgs,
    login::random_hex,
    remote::{
        access::Access,
        connection::{Connection, ConnectionError},
        info::{Info, Row, ask_all},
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
        // The name is random, because another command may be writing the same file.
        let mut path = target.as_os_str().to_owned();
        path.push(format!(".{}{PARTIAL}", random_hex::<4>()));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(PartialFile { file, path: path.into(), target: target.to_owned() })
    }

    /// Replaces the target, durably.
    pub fn complete(self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.path, &self.target)?;
        let folder = self.target.parent().filter(|folder| !folder.as_os_str().is_empty());
        File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
    }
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

/// A backup that is being received from a server.
pub struct Incoming {
    pub server: String,
    pub cluster: String,
    /// Index of the last log entry in the backup.
    pub entry: String,
    connection: Connection,
}

impl Incoming {
    /// Asks the servers one after the other, followers first, until one sends a backup.
    pub fn begin(client: ClientArgs) -> Result<Incoming, Failure> {
        let access = client.pinned_access()?;
        let mut servers = ask_all(client.servers, &access);
        servers.sort_by_key(|(_, info)| preference(info));
        let infos = || servers.iter().filter_map(|(_, info)| info.as_ref().ok());
        let advice = match infos().next() {
            None => NO_SERVER,
            Some(_) if infos().all(|info| info.leader.is_none()) => {
                "there's no majority. Start the servers that `pontoon status` names, or copy the data of a \
                 survivor with `pontoon backup --accept-loss`"
            }
            Some(_) => REFUSED,
        };
        Incoming::ask_each(servers, &access, &["PONTOON", "BACKUP"], advice)
    }

    /// Asks for a backup that needs no majority, first of the server that has applied the most.
    pub fn begin_stale(client: ClientArgs) -> Result<Incoming, Failure> {
        let access = client.pinned_access()?;
        let mut servers = ask_all(client.servers, &access);
        servers.sort_by_key(|(_, info)| Reverse(info.as_ref().ok().map(|info| info.applied_index)));
        let advice = if servers.iter().any(|(_, info)| info.is_ok()) { REFUSED } else { NO_SERVER };
        Incoming::ask_each(servers, &access, &["PONTOON", "BACKUP", "STALE"], advice)
    }

    fn ask_each(
        servers: Vec<Row>,
        access: &Access,
        request: &[&str],
        advice: &str,
    ) -> Result<Incoming, Failure> {
        let mut reasons = Vec::new();
        for (server, info) in servers {
            let begun = info.and_then(|info| {
                let deadline = Instant::now() + SILENCE_MAX;
                let mut connection = Connection::visit(&server, access, deadline)?;
                let reply = connection.call(request, deadline)?;
                Ok((connection, entry_of(reply)?, info.cluster_name))
            });
            match begun {
                Ok((connection, entry, cluster)) => {
                    return Ok(Incoming { server, cluster, entry, connection });
                }
                Err(error) => reasons.push(format!("{server}: {error}")),
            }
        }
        Err(Failure::new(format_args!("no server makes a backup: {advice} ({})", reasons.join("; "))))
    }

    /// Closes the connection, and returns the index of the last log entry in the backup.
    pub fn into_entry(self) -> String {
        self.entry
    }

    /// Tells the server that the backup is stored. If that fails, the backup is still complete.
    pub fn confirm(&mut self) {
        let _ = self.connection.call(&["STORED"], Instant::now() + CONFIRMATION_TIMEOUT);
    }

    /// Writes the backup as it arrives. Returns its size in bytes.
    pub fn copy_to(&mut self, out: &mut impl Write, target: &str) -> Result<u64, Failure> {
        let progress = Progress::new("receiving", None, Unit::Bytes);
        let mut bytes = 0;
        loop {
            let reason = match self.connection.receive(Instant::now() + SILENCE_MAX) {
                Ok(Reply::Bytes(part)) => {
                    out.write_all(&part).map_err(|error| cannot_write(target, &error))?;
                    bytes += part.len() as u64;
                    progress.set(bytes);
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

/// Returns the index of the log entry in a reply such as `BACKUP 1234 ...`.
fn entry_of(reply: Reply) -> Result<String, ConnectionError> {
    match reply {
        Reply::Status(text) if text.starts_with("BACKUP ") => {
            Ok(text.split(' ').nth(1).unwrap_or_default().to_string())
        }
        Reply::Error(error) => Err(ConnectionError::Refused(error.into_owned())),
        _ => Err(ConnectionError::NotPontoon("its reply to PONTOON BACKUP isn't a backup".to_string())),
    }
}
