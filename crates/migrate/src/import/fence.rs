//! Verifies and sets up the *fence*, which keeps the source from accepting writes after a cutover.
//!
//! The fence covers the master and every replica, because any of them may be promoted. It's either
//! an unreachable `min-replicas-to-write`, or ACL rules for some users. `CLIENT PAUSE` is no fence:
//! it ends by itself, and it makes Sentinel promote a replica that isn't paused.

pub(super) mod reach;
mod users;

use std::{
    collections::{BTreeMap, BTreeSet},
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
    source::{
        Source, join_address,
        product::{Product, info_fields},
    },
};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A `min-replicas-to-write` of at least this many counts as a fence.
const REPLICAS_UNREACHABLE: u64 = 99;
const EDIT_FOR_EVERYONE: &str = "set `min-replicas-to-write 99` in their configuration, and remove any \
     `min-replicas-max-lag 0` or `replica-read-only no`";
/// Every Sentinel subscribes to this channel on the servers that it watches.
const SENTINEL_CHANNEL: &str = "__sentinel__:hello";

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
    /// What its configuration needs, so that a restart keeps the fence.
    edit: String,
    /// The command that makes this edit, if it may be sent.
    save: Option<[&'static str; 2]>,
    is_saved: bool,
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
        let mut history = None;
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
            let info = text(session.call(&["INFO"])?);
            pending.extend(info.lines().filter_map(replica_address));
            let info = info_fields(&info);
            if info.get("role").is_some_and(|role| role == "master") != is_master {
                return Err(format!("{server} has changed its role: try again once the failover has ended"));
            }
            if is_master {
                history = info.get("master_replid").cloned();
            } else if info.get("master_replid") != history.as_ref() {
                check_master(&server, &info, &master)?;
            }
            servers.push(session.plan(Product::of(&info), users, is_master)?);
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
    ///
    /// `CONFIG REWRITE` also copies passwords from the command line into the file, and users and modules
    /// from other files, which a restart refuses as duplicates. So it's sent only if `may_rewrite`.
    pub(super) fn raise(&mut self, may_rewrite: bool) -> Result<(), String> {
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
            server.save = server.save.or(may_rewrite.then_some(["CONFIG", "REWRITE"]));
            // An earlier run may have died before it saved its changes.
            let Some(save) = server.save else { continue };
            match session.call(&save) {
                Ok(_) => {
                    server.is_saved = true;
                    print_line(format_args!(
                        "saved the fence of {} with {} (repeat that after an undo). Its command line can \
                         still override it",
                        server.source,
                        save.join(" ")
                    ));
                }
                Err(reason) => print_warning(format_args!("the fence wasn't saved: {reason}")),
            }
        }
        Ok(())
    }

    /// Says how to keep the servers from accepting writes again, unless all have saved their fence.
    pub(super) fn next_step(&self) -> Option<String> {
        let unsaved = Vec::from_iter(self.servers.iter().filter(|server| !server.is_saved));
        let names = Vec::from_iter(unsaved.iter().map(|server| server.source.to_string())).join(", ");
        let edit = &unsaved.last()?.edit;
        Some(format!("A restart lifts the fence of {names}. Stop the old servers for good, or {edit}."))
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

/// Fails unless a replica that doesn't share the master's history yet names the master's address.
fn check_master(replica: &Source, info: &BTreeMap<String, String>, master: &str) -> Result<(), String> {
    let field = |name| info.get(name).map_or("", String::as_str);
    let followed = join_address(field("master_host"), field("master_port"));
    if followed == master {
        return Ok(());
    }
    Err(format!(
        "{replica} is a replica of {followed}, and doesn't have the data of {master}, which may be the wrong \
         source. Correct any stale Sentinel, or wait until the replica has synchronized"
    ))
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
        if let Some(save) = self.save {
            // If this is refused, the fence wasn't saved either.
            let _ = session.call(&save);
        }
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

    /// Finds out what this server lacks of a fence. Fails if no such fence can be trusted there.
    fn plan(&mut self, product: Product, users: &[String], is_master: bool) -> Result<Server, String> {
        let source = self.source.clone();
        if !matches!(product, Product::Redis(_) | Product::Valkey(_)) {
            return Err(format!("{source} is {product}, where no fence is known to stop all writes"));
        }
        let (changes, edit, save) = if users.is_empty() {
            if !product.stops_scripts() {
                return Err(format!(
                    "{source} is {product}, whose scripts can write despite min-replicas-to-write. Upgrade it \
                     to 6.2.7, or on Redis 6, give the writers users of their own and use --fence-users"
                ));
            }
            (self.for_everyone()?, EDIT_FOR_EVERYONE.to_string(), None)
        } else {
            // Today's persistence settings don't matter, because Sentinel or an operator may save the
            // rules, enable the append-only file or upgrade later.
            if users.iter().any(|name| name == "default") && !product.can_fence_default() {
                return Err(format!(
                    "the user \"default\" of {source} can't be fenced, because {product} may then drop every \
                     user's transactions and script writes when it loads an append-only file. Give the team \
                     a user of its own, or move it last, with --fence-all"
                ));
            }
            let commands = self.commands()?;
            let edit = format!(
                "append `{}` to the existing line of each of these users, because a second line keeps Redis \
                 from starting: {}",
                commands.denials("+@all").join(" "),
                users.join(", ")
            );
            let save = (!self.setting("aclfile")?.is_empty()).then_some(["ACL", "SAVE"]);
            (self.for_users(&commands, users, is_master)?, edit, save)
        };
        Ok(Server { source, changes, attempted: 0, edit, save, is_saved: false })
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

    fn for_users(
        &mut self,
        commands: &Commands,
        users: &[String],
        is_master: bool,
    ) -> Result<Vec<Change>, String> {
        let source = self.source;
        let mut changes = Vec::new();
        for name in users {
            let change = match self.call(&["ACL", "GETUSER", name])? {
                Reply::Nil if is_master => return Err(format!("{source} has no user {name:?}")),
                Reply::Nil => continue,
                user => commands.deny(name, user),
            };
            match change.map_err(|reason| format!("the user {name:?} of {source} {reason}"))? {
                Some(change) => changes.push(change),
                None if self.may_write(name)? => {
                    return Err(format!(
                        "ACL DRYRUN shows that the user {name:?} of {source} can write, although its rules seem \
                         to deny that. Remove whatever else grants it writes"
                    ));
                }
                None => {}
            }
        }
        Ok(changes)
    }

    /// Asks the server whether a user may write. Returns false if it refuses the question, and
    /// fails if it doesn't answer. A refusal of the key shows that the command is allowed.
    fn may_write(&mut self, user: &str) -> Result<bool, String> {
        let request = ["ACL", "DRYRUN", user, "SET", "key", "value"];
        let verdict = match self.connection.call(&request, Instant::now() + CALL_TIMEOUT) {
            Ok(Reply::Error(_)) => return Ok(false),
            Ok(verdict) => text(verdict),
            Err(error) => return Err(format!("{} didn't answer ACL DRYRUN ({error})", self.source)),
        };
        // Valkey checks the database before the command.
        Ok(!verdict.ends_with("to run the 'set' command") && !verdict.contains(" to access database "))
    }
}
