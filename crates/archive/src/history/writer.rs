//! Determines who sent a request in the log, and whether it matches the filters.
//!
//! The log records a user and a proxy for every write with an id, which covers proxies and `ONCE`.
//! Other writes have a user from feature level 5. Before that, only scripts and flushes did.

use std::{collections::BTreeMap, fmt, sync::Arc};

use bytes::Bytes;
use pontoon_archive_rules::Moment;
use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::{
    Change, Command, Credentials, Database, Entry, Grant, Principal, Proposal, Proposals, ProxyId, Reply,
    acl::Users, glob, trace::Past,
};
use pontoon_resp::parse_integer;

use crate::{
    args::{FilterArgs, UNDO_COMMAND},
    restore::not_applied,
};

/// What the log says about the sender of a request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sender {
    credentials: Option<Credentials>,
    author: Option<Bytes>,
}

/// A request's user and proxy, as far as they are known.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Writer {
    pub(crate) user: Option<String>,
    pub(crate) proxy: Option<ProxyId>,
    /// Whether `user` is a name, rather than missing or a number.
    is_named: bool,
}

/// The names of all users seen so far, including deleted ones.
#[derive(Default)]
pub(crate) struct Names {
    names: BTreeMap<Principal, Bytes>,
    latest: Option<Arc<Users>>,
}

impl Sender {
    /// `user` is the one that the entry names for a write without an id.
    fn of(proposal: &Proposal, user: Option<Principal>) -> Sender {
        match proposal {
            Proposal::Server { command, write_id, .. } if !is_from_server(command) => Sender {
                credentials: write_id.map(|id| id.sender).or(user.map(Credentials::from)),
                author: command.parts().iter().find_map(Command::author).cloned(),
            },
            Proposal::Admin { change: Change::Users { author: Some(author), .. }, .. } => {
                Sender { credentials: None, author: Some(author.name.clone()) }
            }
            _ => Sender::default(),
        }
    }
}

impl Names {
    pub(crate) fn learn(&mut self, users: &Arc<Users>) {
        if !self.latest.as_ref().is_some_and(|latest| Arc::ptr_eq(latest, users)) {
            self.names.extend(users.iter().map(|user| (user.principal(), user.name().clone())));
            self.latest = Some(users.clone());
        }
    }

    /// Whether more names can't change the [writer](Names::writer).
    pub(crate) fn knows(&self, sender: &Sender) -> bool {
        sender.credentials.is_none() || self.name(sender).is_some()
    }

    /// A user whose name is unknown gets a number instead.
    pub(crate) fn writer(&self, sender: &Sender) -> Writer {
        let name = self.name(sender).map(|name| String::from_utf8_lossy(name).into_owned());
        Writer {
            is_named: name.is_some(),
            user: name.or_else(|| Some(format!("#{:016x}", sender.credentials?.user.0))),
            proxy: sender.credentials.and_then(|credentials| credentials.grant).map(Grant::proxy),
        }
    }

    fn name<'a>(&'a self, sender: &'a Sender) -> Option<&'a [u8]> {
        // The author comes first, because another shard forwards a function change as `default`.
        sender.author.as_deref().or_else(|| match sender.credentials?.user {
            user if user == Principal::default() => Some(b"default"),
            user => self.names.get(&user).map(|name| &name[..]),
        })
    }
}

/// Writes `  by USER  proxy ID`, or as much of it as is known.
impl fmt::Display for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "  by {}", user.escape_debug())?;
        }
        self.proxy.map_or(Ok(()), |proxy| write!(f, "  proxy {proxy}"))
    }
}

impl FilterArgs {
    /// Whether `--entry` selects any of the entries from `first` to `last`.
    pub(crate) fn has_entries(&self, first: Moment, last: Moment) -> bool {
        self.entry.is_none_or(|entry| (first.index.0..=last.index.0).contains(&entry.number))
    }

    pub(crate) fn has_writer(&self, writer: &Writer) -> bool {
        self.has_user(writer) && self.has_proxy(writer)
    }

    /// Whether a writer fails `--user`, although it may be one of those users.
    pub(crate) fn may_miss_writer(&self, writer: &Writer) -> bool {
        !writer.is_named && !self.has_user(writer) && self.has_proxy(writer)
    }

    fn has_user(&self, writer: &Writer) -> bool {
        self.users.is_empty() || writer.user.as_ref().is_some_and(|user| self.users.contains(user))
    }

    fn has_proxy(&self, writer: &Writer) -> bool {
        self.proxies.is_empty() || writer.proxy.is_some_and(|proxy| self.proxies.contains(&proxy))
    }

    /// Whether `--command` selects a command, which may be a part of an undo.
    pub(crate) fn has_command(&self, name: &str, is_undo: bool) -> bool {
        self.command.is_empty()
            || self.command.iter().any(|wanted| wanted == name || is_undo && wanted == UNDO_COMMAND)
    }

    pub(crate) fn has_database(&self, database: Database) -> bool {
        self.databases.is_empty() || self.databases.contains(&database)
    }

    pub(crate) fn has_key(&self, database: Database, key: &[u8]) -> bool {
        self.has_database(database)
            && self.key.as_ref().is_none_or(|pattern| glob::matches(pattern.as_bytes(), key))
    }

    /// Visits the selected keys of a database until `visit` returns false.
    pub(crate) fn scan(
        &self,
        database: Database,
        read: impl Fn(&[Bytes]) -> Result<Reply, Failure>,
        mut visit: impl FnMut(Bytes) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let mut cursor = self.has_database(database).then(|| Bytes::from("0"));
        while let Some(from) = cursor.take() {
            let reply = read(&["SCAN".into(), from, "COUNT".into(), "100".into()])?;
            let unexpected = || Failure::new(format_args!("cannot list the archived keys: {reply:?}"));
            let Reply::Array(parts) = &reply else { return Err(unexpected()) };
            let [Reply::Bytes(next), Reply::Array(keys)] = &parts[..] else { return Err(unexpected()) };
            for key in keys {
                let Reply::Bytes(key) = key else { return Err(unexpected()) };
                if self.has_key(database, key) && !visit(key.clone())? {
                    return Ok(());
                }
            }
            cursor = (next != "0").then(|| next.clone());
        }
        Ok(())
    }
}

/// Executes a read on the state within an entry.
pub(crate) fn read_past(past: &Past, database: Database, words: &[Bytes]) -> Result<Reply, Failure> {
    past.read(&Command::parse(database, words).expect("it's a valid command")).map_err(not_applied)
}

/// Decodes an entry's proposals, with their senders. Raft's internal entries have none.
pub(crate) fn proposals(entry: &Entry) -> Vec<(Proposal, Sender)> {
    let (_, proposals) = Proposals::decode_with_users(entry.data.clone()).unwrap_or_default();
    let with_sender = |(proposal, user)| {
        let sender = Sender::of(&proposal, user);
        (proposal, sender)
    };
    proposals.into_iter().map(with_sender).collect()
}

/// Whether a server has sent a command on its own behalf, so that it's no user's work.
pub(super) fn is_from_server(command: &Command) -> bool {
    command.is_eviction() || command.is_subscription_report()
}

/// Returns the command with which `pontoon undo` labels its write of `key` in the log. It says that
/// the key returns to its state before the request at the place `origin`.
///
/// No revision is negative, so this read does nothing. It needs no other key or permission.
pub(crate) fn label(key: &Bytes, origin: u64) -> Vec<Bytes> {
    vec!["UNCHANGED".into(), key.clone(), format!("-{origin}").into()]
}

/// Returns the keys and origins of a request's [labels](label).
pub(crate) fn labels(request: &Command) -> impl Iterator<Item = (&Bytes, u64)> {
    request.parts().iter().filter(|part| part.name() == "unchanged").filter_map(|part| {
        let [key, revision] = part.args() else { return None };
        Some((key, parse_integer(revision).filter(|revision| *revision < 0)?.unsigned_abs()))
    })
}
