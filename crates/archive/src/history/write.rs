//! Formats the output of `pontoon history`, which never includes values or passwords.

use std::fmt;

use bytes::Bytes;
use pontoon_kv::{
    Change, Command, Database, Entry, Proposal, Proposals, acl::UserChange, registry::RUNS_SCRIPT,
};
use sha1::{Digest, Sha1};

use crate::args::{EVICTION_COMMAND, USERS_COMMAND};

/// Limits on the number of keys per line and on the displayed length of each key.
const KEYS_MAX: usize = 8;
const KEY_BYTES_MAX: usize = 256;

/// A change in a log entry.
pub(super) enum Write {
    /// A command, plus any matching keys that it changed without naming them as arguments.
    Command(Command, Vec<Bytes>),
    Users(UserChange),
    /// A key has expired, or some of its fields have.
    Expiry(Bytes),
    /// The matching keys that an eviction removed. Its command names too many others to show them.
    Eviction(Database, Vec<Bytes>),
}

impl Write {
    /// Returns every write requested in an entry, whether or not it had any effect.
    pub(super) fn all_of(entry: &Entry) -> Vec<Write> {
        let mut writes = Vec::new();
        for proposal in proposals(entry) {
            match proposal {
                Proposal::Server { command, .. } => {
                    let parts = command.parts().iter().filter(|part| !part.is_read());
                    writes.extend(parts.map(|part| Write::Command(part.clone(), Vec::new())));
                }
                Proposal::Admin { change: Change::Users { change, .. }, .. } => {
                    writes.push(Write::Users(change))
                }
                _ => {}
            }
        }
        writes
    }

    /// The name for `--command`.
    pub(super) fn command(&self) -> Option<&str> {
        match self {
            Write::Command(command, _) => Some(command.name()),
            Write::Users(_) => Some(USERS_COMMAND),
            Write::Eviction(..) => Some(EVICTION_COMMAND),
            Write::Expiry(_) => None,
        }
    }
}

/// Decodes an entry's proposals. Raft's internal entries have none.
pub(super) fn proposals(entry: &Entry) -> Vec<Proposal> {
    Proposals::decode(entry.data.clone()).unwrap_or_default()
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (command, changed) = match self {
            Write::Command(command, changed) => (command, changed),
            Write::Users(UserChange::Set { name, .. } | UserChange::Create { name, .. }) => {
                return list(f, "ACL SETUSER", [name]);
            }
            Write::Users(UserChange::Delete { names }) => return list(f, "ACL DELUSER", names),
            Write::Eviction(database, keys) => return list(f, &format!("db {database}  EVICT"), keys),
            Write::Expiry(key) => return list(f, "expiry of", [key]),
        };
        write!(
            f,
            "db {}  {}",
            command.database(),
            command.spec().name.replace('|', " ").to_ascii_uppercase()
        )?;
        if let Some(script) = command.args().first().filter(|_| command.spec().has(RUNS_SCRIPT)) {
            write!(f, " {}", script_name(script))?;
        }
        list(f, "", command.keys())?;
        if !changed.is_empty() {
            list(f, "  changes", changed)?;
        }
        command.author().map_or(Ok(()), |user| write!(f, "  by {}", user.escape_ascii()))
    }
}

fn list<'a>(
    f: &mut fmt::Formatter<'_>,
    title: &str,
    names: impl IntoIterator<Item = &'a Bytes>,
) -> fmt::Result {
    f.write_str(title)?;
    let mut names = names.into_iter();
    names.by_ref().take(KEYS_MAX).try_for_each(|name| write!(f, " \"{}\"", shortened(name)))?;
    names.next().map_or(Ok(()), |_| f.write_str(" and more"))
}

/// Returns a function name or script hash as is. Script source is hashed, because it may contain
/// values.
fn script_name(script: &[u8]) -> String {
    if script.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return shortened(script).to_string();
    }
    Sha1::digest(script).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn shortened(name: &[u8]) -> impl fmt::Display {
    name[..name.len().min(KEY_BYTES_MAX)].escape_ascii()
}
