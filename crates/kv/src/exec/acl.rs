//! Users and permissions, compatible with Redis ACLs.
//!
//! Users are part of the replicated state, and a server checks each request on arrival
//! ([`User::permit`]). A script's commands are known only at run time, so its log entry carries the
//! user and every replica checks them. The same applies to the key prefixes of a search index.
//! Replicas also recheck the author of an ACL change, because the proposing server may not yet have
//! seen a revocation.

mod databases;
mod rules;
mod users;

use std::fmt;

use bytes::Bytes;
use sha2::{Digest, Sha256};

#[cfg(feature = "fuzz")]
pub(crate) use self::users::UserRecord;
use self::{databases::Databases, rules::CommandRule};
pub use self::{
    rules::{RuleError, hash_passwords, rule_level},
    users::{UserChange, Users},
};
use super::spec::{Access, BATCH, Effect, KEY_PATTERNS, KeyFlags, NO_AUTH, Spec};
use crate::{
    Command, CommandError, Database, FixedLimit, Index,
    redis::glob::{is_open_ended, matches, matches_counting},
};

/// Name of the user whose permissions a client has until it authenticates.
pub const DEFAULT_USER: &[u8] = b"default";

/// Maximum number of character comparisons with a user's patterns, for a request or a script. They
/// take about a tenth of a second.
const COMPARED_MAX: u64 = 1 << 26;

/// A user and its permissions. [`User::rules`] lists the ACL rules that recreate the user.
#[derive(Clone, PartialEq, Eq)]
pub struct User {
    name: Bytes,
    created: Index,
    /// Whether clients can authenticate as this user.
    is_on: bool,
    needs_no_password: bool,
    passwords: Vec<PasswordHash>,
    keys: Vec<KeyPattern>,
    channels: Vec<Bytes>,
    databases: Databases,
    /// Rules that permit or forbid commands. The last rule that matches a command decides. The
    /// first rule matches all commands.
    commands: Vec<CommandRule>,
}

/// Identifies a user in the log, distinguishing it from deleted users with the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserId {
    /// The username.
    pub name: Bytes,
    /// The log entry that created the user. See [`User::created`].
    pub created: Index,
}

/// SHA-256 of a password. A slow hash would only help against weak passwords, and would delay each
/// new connection.
pub type PasswordHash = [u8; 32];

#[derive(Debug, Clone, PartialEq, Eq)]
struct KeyPattern {
    pattern: Bytes,
    access: Access,
}

/// The reason why a user may not run a request. The error message is sent as the reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The user may not run the command.
    #[error("NOPERM User {} has no permissions to run the '{command}' command", String::from_utf8_lossy(.user))]
    Command {
        /// The username.
        user: Bytes,
        /// The spec name, such as `get`.
        command: &'static str,
    },
    /// The user may not access this key.
    #[error("NOPERM No permissions to access a key")]
    Key(Bytes),
    /// The user may not access this channel or channel pattern.
    #[error("NOPERM No permissions to access a channel")]
    Channel(Bytes),
    /// The user may not access a database. Contains its number if the request names it, and
    /// otherwise the command's name.
    #[error("NOPERM No permissions to access database")]
    Database(Bytes),
    /// A `BY` or `GET` pattern of `SORT`, which may read keys that the arguments don't name.
    #[error("ERR {0} option of SORT denied due to insufficient ACL permissions.")]
    SortOption(&'static str),
    /// Matching the request against the user's patterns exceeded the work limit.
    #[error("NOPERM not executed: the permission check takes too long; use fewer or shorter keys")]
    TooLong,
}

impl Denied {
    /// The error to use when the denied command was called from a script.
    pub(crate) fn error_for_script(&self) -> CommandError {
        let text = self.to_string();
        let text = match text.strip_prefix("NOPERM ") {
            Some(reason) => format!("ERR ACL failure in script: {reason}"),
            None => text,
        };
        if *self == Denied::TooLong { FixedLimit::PermissionWork.error_from(text) } else { text.into() }
    }
}

/// SHA-256 of the password, without a salt, as in Redis.
pub fn hash_password(password: &[u8]) -> PasswordHash {
    Sha256::digest(password).into()
}

impl User {
    /// Creates a user without any permissions. No client can authenticate as this user yet.
    pub fn new(name: Bytes) -> User {
        User {
            name,
            created: Index(0),
            is_on: false,
            needs_no_password: false,
            passwords: Vec::new(),
            keys: Vec::new(),
            channels: Vec::new(),
            databases: Databases::ALL,
            commands: vec![CommandRule::for_all(false)],
        }
    }

    /// The username.
    pub fn name(&self) -> &Bytes {
        &self.name
    }

    /// The log entry that created the user, which distinguishes it from a deleted user of the same
    /// name. 0 if the user has existed since the cluster was bootstrapped.
    pub fn created(&self) -> Index {
        self.created
    }

    /// The identity under which log entries refer to this user.
    pub fn id(&self) -> UserId {
        UserId { name: Bytes::copy_from_slice(&self.name), created: self.created }
    }

    /// Whether the user is enabled (the `on` rule), so that clients can authenticate as it.
    pub fn is_on(&self) -> bool {
        self.is_on
    }

    /// Whether any password is accepted (the `nopass` rule).
    pub fn needs_no_password(&self) -> bool {
        self.needs_no_password
    }

    /// Whether any client can act as this user without a password.
    pub fn is_open(&self) -> bool {
        self.is_on && self.needs_no_password
    }

    /// Whether a client with this password can authenticate as this user. The comparison doesn't
    /// need constant time: it takes hashes, so its timing doesn't reveal the password.
    pub fn accepts(&self, password: &PasswordHash) -> bool {
        self.is_on && (self.needs_no_password || self.passwords.contains(password))
    }

    /// Authorizes a command. The returned command carries the user, so that scripts run with its
    /// permissions and an [`Audit`](crate::Audit) can name it.
    ///
    /// # Errors
    ///
    /// Returns an error if the user may not use the command, or one of its databases, keys or
    /// channels.
    pub fn permit(&self, command: Command) -> Result<Command, Denied> {
        if self.is_unrestricted() {
            return Ok(command.run_by(self));
        }
        if command.spec().has(BATCH) && !self.may_run(command.spec(), &[]) {
            return Err(Denied::Command { user: self.name.clone(), command: command.spec().name });
        }
        let mut compared = 0;
        for part in command.parts() {
            self.check_counting(part.spec(), part.database(), part.args(), &mut compared)?;
        }
        Ok(command.run_by(self))
    }

    /// Checks the user's permissions for a request. `args` are all arguments after the command's
    /// name, including a subcommand, and `database` is the one that the client has selected.
    ///
    /// # Errors
    ///
    /// Like [`User::permit`].
    pub fn check(&self, spec: &Spec, database: Database, args: &[Bytes]) -> Result<(), Denied> {
        self.check_counting(spec, database, args, &mut 0)
    }

    /// Like [`User::check`], and adds the number of character comparisons to `compared`.
    pub(crate) fn check_counting(
        &self,
        spec: &Spec,
        database: Database,
        args: &[Bytes],
        compared: &mut u64,
    ) -> Result<(), Denied> {
        if self.is_unrestricted() {
            return Ok(());
        }
        self.databases.check(spec, database, args)?;
        if !self.may_run(spec, args) {
            return Err(Denied::Command { user: self.name.clone(), command: spec.name });
        }
        let [first, others] = spec.key_flags(args).map(KeyFlags::permissions);
        for (number, key) in spec.named_keys(args).enumerate() {
            let needed = if number == 0 { first } else { others };
            let usable = self.keys.iter().filter(|own| own.access.contains(needed));
            if !any_matches(usable.map(|own| &own.pattern), key, compared)? {
                return Err(Denied::Key(key.clone()));
            }
        }
        self.check_sort(spec, args)?;
        let (channels, are_patterns) = match spec.effect {
            Effect::Publishes => (&args[..1], false),
            Effect::Subscribes => (args, false),
            Effect::SubscribesToPatterns => (args, true),
            _ => (&[][..], false),
        };
        for channel in channels {
            let may_use = match are_patterns {
                true => self.may_use_channel(channel, true),
                false => any_matches(self.channels.iter(), channel, compared)?,
            };
            if !may_use {
                return Err(Denied::Channel(channel.clone()));
            }
        }
        Ok(())
    }

    /// Whether the user's `db=` rule, if any, includes this database.
    pub fn may_use_database(&self, database: Database) -> bool {
        self.databases.contains(database)
    }

    /// Whether `FT._LIST` would show the user an index on these key prefixes.
    pub fn may_see_index(&self, database: Database, prefixes: &[Bytes]) -> bool {
        self.databases.contains(database)
            && prefixes.iter().all(|prefix| self.may_access_prefix(prefix, Access::READ, &mut 0))
    }

    /// Whether a single pattern gives the user this access to every key that starts with `prefix`.
    /// Adds the number of character comparisons to `compared`.
    pub(crate) fn may_access_prefix(&self, prefix: &[u8], access: Access, compared: &mut u64) -> bool {
        self.keys.iter().filter(|own| own.access.contains(access)).any(|own| {
            *compared += 1 + own.pattern.len() as u64;
            is_open_ended(&own.pattern) && matches_counting(&own.pattern, prefix, compared)
        })
    }

    /// Number of the user's passwords, patterns and rules for commands.
    pub(crate) fn rule_count(&self) -> usize {
        self.passwords.len() + self.keys.len() + self.channels.len() + self.commands.len()
    }

    fn may_run(&self, spec: &Spec, args: &[Bytes]) -> bool {
        let decides = |rule: &&CommandRule| rule.concerns(spec, args);
        spec.has(NO_AUTH) || self.commands.iter().rev().find(decides).is_some_and(|rule| rule.permits)
    }

    fn check_sort(&self, spec: &Spec, args: &[Bytes]) -> Result<(), Denied> {
        if !spec.has(KEY_PATTERNS) || self.keys.iter().any(KeyPattern::permits_all_reads) {
            return Ok(());
        }
        match args[1..].windows(2).find_map(|pair| pattern_option_of_sort(&pair[0], &pair[1])) {
            Some(option) => Err(Denied::SortOption(option)),
            None => Ok(()),
        }
    }

    /// Whether the user may use a channel, or subscribe to a pattern. A pattern must be literally
    /// one of the user's own patterns, unless the user may use all channels.
    pub fn may_use_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.channels.iter().any(|own| match is_pattern {
            true => own == channel || own == "*",
            false => matches(own, channel),
        })
    }
}

/// Whether any of the patterns matches a key or channel. Fails after too many comparisons.
fn any_matches<'p>(
    patterns: impl Iterator<Item = &'p Bytes>,
    name: &[u8],
    compared: &mut u64,
) -> Result<bool, Denied> {
    for pattern in patterns {
        if *compared > COMPARED_MAX {
            return Err(Denied::TooLong);
        }
        if matches_counting(pattern, name, compared) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the name of an option of `SORT` if its pattern may read other keys.
fn pattern_option_of_sort(option: &[u8], pattern: &[u8]) -> Option<&'static str> {
    match option {
        _ if option.eq_ignore_ascii_case(b"get") => Some("GET"),
        _ if option.eq_ignore_ascii_case(b"by") && pattern.contains(&b'*') => Some("BY"),
        _ => None,
    }
}

impl KeyPattern {
    fn permits_all_reads(&self) -> bool {
        self.pattern == "*" && self.access.contains(Access::READ)
    }
}

/// Leaves out the hashes of the passwords.
impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("name", &self.name).finish_non_exhaustive()
    }
}
