//! Verifies and sets up the *fence*, which keeps the source from accepting writes after a cutover.
//!
//! The fence covers the master and every replica, because any of them may be promoted. It's either
//! an unreachable `min-replicas-to-write`, or ACL rules for some users. `CLIENT PAUSE` is no fence:
//! it ends by itself, and it makes Sentinel promote a replica that isn't paused.

pub(super) mod reach;
mod users;

use std::{
    collections::BTreeSet,
    fmt,
    time::{Duration, Instant},
};

use pontoon_cli_support::{
    remote::{
        connection::Connection,
        import::{fields, text},
    },
    terminal::output::{print_line, print_warning},
};
use pontoon_resp::Reply;

use self::users::Commands;
use crate::{
    reader::CommandInfo,
    source::{Source, join_address},
};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A `min-replicas-to-write` of at least this many counts as a fence.
const REPLICAS_UNREACHABLE: u64 = 99;
/// Every Sentinel subscribes to this channel on the servers that it watches.
const SENTINEL_CHANNEL: &str = "__sentinel__:hello";
/// From Redis 7.0 on, a transaction in the append-only file is replayed with the permissions of
/// `default`, so fencing that user makes a restart drop everyone's transactions and script writes.
/// This is the first version known to have the fix (redis/redis#14545). Valkey 9.1 lacks it
/// (valkey-io/valkey#3983), and calls itself Redis 7.2.
const DEFAULT_USER_VERSION_MIN: [u64; 2] = [8, 8];

/// The servers of a source, with the master last so that its writes stop as late as possible.
pub(super) struct Fence {
    servers: Vec<Server>,
}

struct Server {
    source: Source,
    /// What it takes to fence this server. Empty if it's already fenced.
    changes: Vec<Change>,
    /// The number of `changes` that may have been executed.
    attempted: usize,
    /// The command that makes the changes survive a restart.
    save: [&'static str; 2],
}

struct Change {
    command: Vec<String>,
    undo: Vec<String>,
}

/// A connection to one server, whose errors name that server.
struct Session<'a> {
    source: &'a Source,
    connection: Connection,
}

impl Fence {
    /// Finds all servers, and what each lacks of a fence for these users, or for everyone if there
    /// are none. Changes nothing.
    pub(super) fn inspect(source: &Source, users: &[String]) -> Result<Fence, String> {
        let master = source.address().map_err(|error| format!("{source}: {error}"))?;
        let mut pending = Vec::from_iter(source.sentinel_replicas()?);
        pending.push(master.clone());
        let mut seen = BTreeSet::new();
        let mut servers = Vec::new();
        while let Some(address) = pending.pop() {
            if !seen.insert(address.clone()) {
                continue;
            }
            let is_master = address == master;
            let server = source.at(&address);
            let mut session = Session::open(&server).map_err(|reason| match is_master {
                true => reason,
                false => format!(
                    "the replica {reason}. It could return and be promoted, so start it, or remove it for good \
                     (with SENTINEL RESET, if Sentinel lists it)"
                ),
            })?;
            if is_master && !source.has_sentinels() && session.is_watched()? {
                return Err(format!(
                    "Sentinel watches {server}, and may know other replicas. Name it, as in `pontoon import \
                     --finish --fence redis+sentinel://HOST:26379/MASTER`"
                ));
            }
            let replication = text(session.call(&["INFO", "replication"])?);
            if replication.lines().any(|line| line == "role:master") != is_master {
                return Err(format!("{server} has changed its role: try again once the failover has ended"));
            }
            pending.extend(replication.lines().filter_map(replica_address));
            let mut changes = Vec::new();
            let mut save = ["CONFIG", "REWRITE"];
            if users.is_empty() {
                changes.extend(session.for_everyone()?);
            } else {
                changes.extend(session.for_users(users, is_master)?);
                if !session.setting("aclfile")?.is_empty() {
                    save = ["ACL", "SAVE"];
                }
            }
            servers.push(Server { source: server, changes, attempted: 0, save });
        }
        servers.reverse();
        Ok(Fence { servers })
    }

    /// Fails unless every server is fenced.
    pub(super) fn verify(&self) -> Result<(), String> {
        let lacks = |server: &Server| {
            let commands: Vec<_> = server.changes.iter().map(|change| change.command.join(" ")).collect();
            (!commands.is_empty()).then(|| format!("{} lacks `{}`", server.source, commands.join("; ")))
        };
        let gaps: Vec<_> = self.servers.iter().filter_map(lacks).collect();
        if gaps.is_empty() { Ok(()) } else { Err(format!("the source isn't fenced: {}", gaps.join(", "))) }
    }

    /// Fences every server. Prints each change first, in case this process dies.
    pub(super) fn raise(&mut self) -> Result<(), String> {
        print_line(
            "If this command dies, run it again, because the import may finish without it. Undo the fence by \
             hand only after `pontoon import --abort` has succeeded.",
        );
        for server in &mut self.servers {
            let mut session = Session::open(&server.source)?;
            for Change { command, undo } in &server.changes {
                print_line(format_args!(
                    "fencing {}: {} (undo: {})",
                    server.source,
                    command.join(" "),
                    undo.join(" ")
                ));
                server.attempted += 1;
                session.call(command)?;
            }
            // An earlier run may have died before it saved its changes.
            let save = server.save.join(" ");
            match session.call(&server.save) {
                Ok(_) => print_line(format_args!(
                    "the fence of {} survives a restart, because of {save} (repeat that after an undo)",
                    server.source
                )),
                Err(reason) => print_warning(format_args!(
                    "the fence won't survive a restart, so add it to the server's configuration: {reason}"
                )),
            }
        }
        Ok(())
    }

    /// Undoes what [`Fence::raise`] has changed. Only safe once the import can no longer finish.
    pub(super) fn lift(&self) {
        for server in self.servers.iter().rev() {
            if server.changes.is_empty() {
                print_line(format_args!("{} stays fenced, as it was before this command", server.source));
            } else if server.attempted > 0 {
                match server.undo() {
                    Ok(()) => print_line(format_args!("lifted the fence of {}", server.source)),
                    Err(reason) => {
                        print_warning(format_args!("undo the fence by hand, as shown above: {reason}"))
                    }
                }
            }
        }
    }
}

/// Parses a line such as `slave0:ip=10.0.0.2,port=6379,state=online`. An importer has no port.
fn replica_address(line: &str) -> Option<String> {
    let (_, pairs) = line.strip_prefix("slave")?.split_once(':')?;
    let field = |name| pairs.split(',').find_map(|pair| pair.strip_prefix(name));
    Some(join_address(field("ip=")?, field("port=").filter(|port| *port != "0")?))
}

impl Server {
    fn undo(&self) -> Result<(), String> {
        let mut session = Session::open(&self.source)?;
        for change in self.changes[..self.attempted].iter().rev() {
            session.call(&change.undo)?;
        }
        // If this is refused, the fence wasn't saved either.
        let _ = session.call(&self.save);
        Ok(())
    }
}

impl Change {
    fn of_setting(name: &str, old: &str, new: impl fmt::Display) -> Change {
        let set = |value: &str| ["CONFIG", "SET", name, value].map(String::from).into();
        Change { command: set(&new.to_string()), undo: set(old) }
    }
}

impl<'a> Session<'a> {
    fn open(source: &'a Source) -> Result<Session<'a>, String> {
        Ok(Session { source, connection: source.connect().map_err(|error| format!("{source}: {error}"))? })
    }

    fn call(&mut self, words: &[impl AsRef<str>]) -> Result<Reply, String> {
        let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
        let name = words[..words.len().min(2)].join(" ");
        match self.connection.call(&words, Instant::now() + CALL_TIMEOUT) {
            Ok(Reply::Error(error)) => Err(format!("{} rejected {name} ({error})", self.source)),
            reply => reply.map_err(|error| format!("{} didn't answer {name} ({error})", self.source)),
        }
    }

    fn setting(&mut self, name: &str) -> Result<String, String> {
        let value = fields(self.call(&["CONFIG", "GET", name])?).remove(name);
        value.ok_or_else(|| format!("{} doesn't show its {name}", self.source))
    }

    fn is_watched(&mut self) -> Result<bool, String> {
        let subscribers = fields(self.call(&["PUBSUB", "NUMSUB", SENTINEL_CHANNEL])?);
        Ok(subscribers.values().any(|count| count != "0"))
    }

    fn for_everyone(&mut self) -> Result<Vec<Change>, String> {
        let mut changes = Vec::new();
        // A writable replica ignores min-replicas-to-write, and even a master can become a replica.
        if self.setting("replica-read-only")? != "yes" {
            changes.push(Change::of_setting("replica-read-only", "no", "yes"));
        }
        // So does a server without a limit on the lag.
        if self.setting("min-replicas-max-lag")? == "0" {
            changes.push(Change::of_setting("min-replicas-max-lag", "0", 10));
        }
        let replicas = self.setting("min-replicas-to-write")?;
        if !replicas.parse().is_ok_and(|count: u64| count >= REPLICAS_UNREACHABLE) {
            changes.push(Change::of_setting("min-replicas-to-write", &replicas, REPLICAS_UNREACHABLE));
        }
        Ok(changes)
    }

    fn commands(&mut self) -> Result<Commands, String> {
        let commands = CommandInfo::parse_all(self.call(&["COMMAND"])?).map(Commands);
        commands.ok_or_else(|| format!("{} sent an unexpected reply to COMMAND", self.source))
    }

    fn for_users(&mut self, users: &[String], is_master: bool) -> Result<Vec<Change>, String> {
        let commands = self.commands()?;
        let mut changes = Vec::new();
        for name in users {
            if name == "default" {
                self.check_default_user()?;
            }
            match self.call(&["ACL", "GETUSER", name])? {
                Reply::Nil if is_master => return Err(format!("{} has no user {name:?}", self.source)),
                Reply::Nil => {}
                user => changes.extend(
                    commands
                        .deny(name, user)
                        .map_err(|reason| format!("the user {name:?} of {} {reason}", self.source))?,
                ),
            }
        }
        Ok(changes)
    }

    /// Fails if fencing `default` can lose data. Today's persistence settings don't matter, because
    /// Sentinel or an operator may save the rules, enable the append-only file or upgrade later.
    fn check_default_user(&mut self) -> Result<(), String> {
        let info = text(self.call(&["INFO", "server"])?);
        let version = info.lines().find_map(|line| line.strip_prefix("redis_version:")).unwrap_or_default();
        if version.split('.').flat_map(str::parse::<u64>).ge(DEFAULT_USER_VERSION_MIN) {
            return Ok(());
        }
        Err(format!(
            "the user \"default\" of {} can't be fenced, because Valkey and Redis before 8.8 may then drop \
             every user's transactions and script writes when they load an append-only file. Give the team a \
             user of its own, or move it last, with --fence-all",
            self.source
        ))
    }
}
