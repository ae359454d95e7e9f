//! Formats the output of `pontoon history`. It includes values only on request, and never passwords.

use bytes::Bytes;
use pontoon_archive_rules::{Moment, Timeline, time};
use pontoon_kv::{Change, Command, Database, Entry, Proposal, acl::UserChange, registry::RUNS_SCRIPT};
use pontoon_resp::parse_integer;
use serde_json::{Value, json};
use sha1::{Digest, Sha1};

use crate::{
    archive::Archive,
    args::{EVICTION_COMMAND, FilterArgs, HistoryArgs, USERS_COMMAND},
    history::writer::{Sender, Writer, is_from_server, labels, proposals},
};

/// Limits on the number of keys per line and on the displayed length of each key.
const KEYS_MAX: usize = 8;
const KEY_BYTES_MAX: usize = 256;

/// A change in a log entry.
pub(super) struct Write {
    action: Action,
    pub(super) sender: Sender,
    /// Whether `pontoon undo` has sent it.
    is_undo: bool,
}

pub(super) enum Action {
    /// A command, plus any matching keys that it changed without naming them as arguments.
    Command(Command, Vec<Bytes>),
    Users(UserChange),
    /// A key has expired, or some of its fields have.
    Expiry(Database, Bytes),
    /// The matching keys that an eviction removed. Its command names too many others to show them.
    Eviction(Database, Vec<Bytes>),
}

/// A write's position in an archive.
pub(super) struct Place<'a> {
    pub(super) archive: &'a Archive,
    pub(super) moment: Moment,
    /// `None` if the shard has only one timeline.
    pub(super) timeline: Option<Timeline>,
}

/// The parts of a write that both output formats show.
#[derive(Default)]
struct Fields<'a> {
    database: Option<Database>,
    command: String,
    script: Option<String>,
    /// Keys, or the names of users.
    keys: Vec<&'a Bytes>,
    /// Set only with `--values`.
    arguments: Option<&'a [Bytes]>,
    changes: &'a [Bytes],
}

impl Write {
    pub(super) fn anonymous(action: Action) -> Write {
        Write { action, sender: Sender::default(), is_undo: false }
    }

    pub(super) fn of_request(request: &Command, sender: &Sender, actions: Vec<Action>) -> Vec<Write> {
        let is_undo = labels(request).next().is_some();
        actions.into_iter().map(|action| Write { action, sender: sender.clone(), is_undo }).collect()
    }

    /// Returns every write requested in an entry, whether or not it had any effect. `is_wanted`
    /// gets the position of each request.
    pub(super) fn all_of(entry: &Entry, is_wanted: impl Fn(usize) -> bool) -> Vec<Write> {
        let mut writes = Vec::new();
        for (_, (proposal, sender)) in
            proposals(entry).into_iter().enumerate().filter(|(at, _)| is_wanted(*at))
        {
            match proposal {
                Proposal::Server { command, .. } => {
                    let parts = command.parts().iter().filter(|part| !part.is_read());
                    let actions = parts.map(|part| Action::Command(part.clone(), Vec::new())).collect();
                    writes.extend(Write::of_request(&command, &sender, actions));
                }
                Proposal::Admin { change: Change::Users { change, .. }, .. } => {
                    writes.push(Write { action: Action::Users(change), sender, is_undo: false });
                }
                _ => {}
            }
        }
        writes
    }

    /// Whether a client has asked for the write, unlike an expiry or an eviction.
    pub(super) fn is_from_client(&self) -> bool {
        match &self.action {
            Action::Command(command, _) => !is_from_server(command),
            Action::Users(_) => true,
            Action::Expiry(..) | Action::Eviction(..) => false,
        }
    }

    /// Whether a requested write passes `--command` and `--database`.
    pub(super) fn matches(&self, filter: &FilterArgs) -> bool {
        let has_database = match &self.action {
            Action::Command(command, _) => databases(command).into_iter().any(|one| filter.has_database(one)),
            Action::Expiry(database, _) | Action::Eviction(database, _) => filter.has_database(*database),
            Action::Users(_) => filter.databases.is_empty(),
        };
        has_database && self.has_command(filter)
    }

    pub(super) fn has_command(&self, filter: &FilterArgs) -> bool {
        let name = match &self.action {
            Action::Command(command, _) => command.name(),
            Action::Users(_) => USERS_COMMAND,
            Action::Eviction(..) => EVICTION_COMMAND,
            Action::Expiry(..) => return filter.command.is_empty(),
        };
        filter.has_command(name, self.is_undo)
    }

    pub(super) fn format(&self, place: &Place, writer: &Writer, args: &HistoryArgs) -> String {
        let fields = self.fields(args.values);
        if args.json { self.json(place, writer, &fields) } else { self.text(place, writer, &fields) }
    }

    fn fields(&self, shows_values: bool) -> Fields<'_> {
        let simple = |database, command: &str, keys| Fields {
            database,
            command: command.to_string(),
            keys,
            ..Fields::default()
        };
        match &self.action {
            Action::Command(command, changes) => {
                let name = command.spec().name;
                let script = command.args().first().filter(|_| command.spec().has(RUNS_SCRIPT));
                Fields {
                    database: Some(command.database()),
                    command: name.replace('|', " ").to_ascii_uppercase(),
                    script: script.map(|script| script_name(script)),
                    keys: command.keys().collect(),
                    // A subcommand is both a part of the name and the first argument.
                    arguments: shows_values.then(|| &command.args()[usize::from(name.contains('|'))..]),
                    changes,
                }
            }
            Action::Users(UserChange::Set { name, .. } | UserChange::Create { name, .. }) => {
                simple(None, "ACL SETUSER", vec![name])
            }
            Action::Users(UserChange::Delete { names }) => {
                simple(None, "ACL DELUSER", names.iter().collect())
            }
            Action::Eviction(database, keys) => simple(Some(*database), "EVICT", keys.iter().collect()),
            Action::Expiry(database, key) => simple(Some(*database), "expiry", vec![key]),
        }
    }

    fn text(&self, Place { archive, moment, timeline }: &Place, writer: &Writer, fields: &Fields) -> String {
        let mut line = format!("{}  entry {}", time(moment.unix_ms), archive.qualify(moment.index));
        line.extend(timeline.map(|timeline| format!("  timeline {}", archive.qualify(timeline))));
        line.extend(fields.database.map(|database| format!("  db {database}")));
        line += &format!("  {}", fields.command);
        line.extend(matches!(self.action, Action::Expiry(..)).then_some(" of"));
        match fields.arguments {
            Some(arguments) => {
                line.extend(arguments.iter().map(|word| format!(" \"{}\"", word.escape_ascii())))
            }
            None => {
                line.extend(fields.script.as_ref().map(|script| format!(" {script}")));
                line += &list(fields.keys.iter().copied());
            }
        }
        if !fields.changes.is_empty() {
            line += &format!("  changes{}", list(fields.changes.iter()));
        }
        line.extend(self.is_undo.then_some("  (undo)"));
        line + &writer.to_string()
    }

    fn json(&self, Place { archive, moment, timeline }: &Place, writer: &Writer, fields: &Fields) -> String {
        let mut object = json!({
            "time": time(moment.unix_ms).to_string(),
            "shard": archive.shard.id.0.number(),
            "entry": moment.index.0,
            "timeline": timeline.map(|timeline| timeline.0),
            "database": fields.database.map(Database::number),
            "command": fields.command,
            "script": fields.script,
            "keys": strings(fields.keys.iter().copied()),
            "changes": strings(fields.changes.iter()),
            "is_undo": self.is_undo,
            "user": writer.user,
            "proxy": writer.proxy.map(|proxy| proxy.to_string()),
        });
        if let Some(arguments) = fields.arguments {
            object["arguments"] = strings(arguments.iter());
        }
        object.to_string()
    }
}

/// The databases that a command may change, unless it's a script that selects another.
fn databases(command: &Command) -> Vec<Database> {
    let named = |first: usize| {
        let number = |word: &Bytes| Database::new(parse_integer(word)?.try_into().ok()?);
        command.args().iter().skip(first).filter_map(number)
    };
    match command.name() {
        "flushall" => Database::all().collect(),
        "swapdb" => named(0).collect(),
        "move" => named(1).chain([command.database()]).collect(),
        "copy" => named(2).chain([command.database()]).collect(),
        _ => vec![command.database()],
    }
}

fn list<'a>(mut names: impl Iterator<Item = &'a Bytes>) -> String {
    let mut text: String =
        names.by_ref().take(KEYS_MAX).map(|name| format!(" \"{}\"", shortened(name))).collect();
    text.extend(names.next().map(|_| " and more"));
    text
}

/// Returns a JSON array. A word that isn't UTF-8 becomes `{"hex": "..."}`.
fn strings<'a>(words: impl Iterator<Item = &'a Bytes>) -> Value {
    words
        .map(|word| str::from_utf8(word).map_or_else(|_| json!({ "hex": hex::encode(word) }), Value::from))
        .collect()
}

/// Returns a function name or script hash as is. Script source is hashed, because it may contain
/// values.
fn script_name(script: &[u8]) -> String {
    if script.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return shortened(script);
    }
    hex::encode(Sha1::digest(script))
}

fn shortened(name: &[u8]) -> String {
    name[..name.len().min(KEY_BYTES_MAX)].escape_ascii().to_string()
}
