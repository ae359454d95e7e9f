//! Specs: the description of a command, with its arity, flags and keys.
//! [`crate::commands::registry`] has the specs of all commands.

mod categories;
mod key_arguments;

use std::fmt;

use bytes::Bytes;

pub(crate) use self::key_arguments::{Access, option_of_read};
pub use self::{
    categories::{CATEGORIES, Category},
    key_arguments::{ALL, FIRST, FIRST_TWO, Keys, NO_KEYS, PAIRS, SECOND},
};
use super::{blocking::BlockingCall, call::Call};
use crate::{Command, CommandError, Failure, FeatureLevel, Reply};

/// The command changes data, so it needs a log entry.
pub const WRITE: u32 = 1 << 0;
/// The command never changes data, so it needs only a read index, and no log entry.
pub const READONLY: u32 = 1 << 1;
/// The command may store more data than before. Servers check the limits on keys and values only
/// for commands with this flag.
pub const DENYOOM: u32 = 1 << 2;
pub const ADMIN: u32 = 1 << 3;
/// Scripts can't call the command.
pub const NOSCRIPT: u32 = 1 << 4;
/// Redis allows the command while it loads data. Pontoon only shows this flag in `COMMAND`.
pub const LOADING: u32 = 1 << 5;
/// Redis allows the command on a stale replica. Pontoon only shows this flag in `COMMAND`.
pub const STALE: u32 = 1 << 6;
/// The command takes constant or logarithmic time.
pub const FAST: u32 = 1 << 7;
/// Clients can use the command before they authenticate.
pub const NO_AUTH: u32 = 1 << 8;
/// Redis allows the command during a slow script. Pontoon only shows this flag in `COMMAND`.
pub const ALLOW_BUSY: u32 = 1 << 9;
/// The positions of the keys depend on the arguments.
pub const MOVABLEKEYS: u32 = 1 << 10;
/// The command may wait for data.
pub const BLOCKING: u32 = 1 << 11;
/// The command is about messages and their subscribers. This flag is also an ACL category.
pub const PUBSUB: u32 = 1 << 12;

/// The command runs a script, with the rights of the user that the log entry names.
pub const RUNS_SCRIPT: u32 = 1 << 13;

// The flags from here to `STREAM` are only ACL categories.
pub const STRING: u32 = 1 << 16;
/// Commands on keys of any type.
pub const KEYSPACE: u32 = 1 << 17;
pub const TRANSACTION: u32 = 1 << 18;
pub const CONNECTION: u32 = 1 << 19;
pub const SCRIPTING: u32 = 1 << 22;
pub const BITMAP: u32 = 1 << 21;
/// Commands that can slow down the server, or reveal much data.
pub const DANGEROUS: u32 = 1 << 20;

pub const HASH: u32 = 1 << 23;
pub const LIST: u32 = 1 << 24;
pub const SET: u32 = 1 << 25;
pub const SORTED_SET: u32 = 1 << 26;
pub const GEO: u32 = 1 << 29;
pub const HYPERLOGLOG: u32 = 1 << 28;
pub const STREAM: u32 = 1 << 27;

/// The arguments of the command are commands, as in `BATCH`.
pub(crate) const COMMANDS: u32 = 1 << 30;
/// The reply contains stored values. If the values are large, a connection can have fewer such
/// requests in flight.
pub(crate) const RETURNS_VALUES: u32 = 1 << 31;

const FLAG_NAMES: [(u32, &str); 13] = [
    (WRITE, "write"),
    (READONLY, "readonly"),
    (DENYOOM, "denyoom"),
    (ADMIN, "admin"),
    (NOSCRIPT, "noscript"),
    (LOADING, "loading"),
    (STALE, "stale"),
    (FAST, "fast"),
    (NO_AUTH, "no_auth"),
    (ALLOW_BUSY, "allow_busy"),
    (MOVABLEKEYS, "movablekeys"),
    (BLOCKING, "blocking"),
    (PUBSUB, "pubsub"),
];

/// Function that executes a command. If it returns an error, all changes of the command are undone.
pub(crate) type Function = fn(&mut Call) -> Result<Reply, Failure>;

/// Function that returns the blocking call of a command. `None`: these arguments don't let the
/// command wait.
type BlockFunction = fn(&Command) -> Result<Option<BlockingCall>, CommandError>;

/// Description of a command.
#[derive(Clone, Copy)]
pub struct Spec {
    /// Number in the log, never reused. 0: a server answers the command without the state machine.
    pub number: u16,
    /// Name in lower case.
    pub name: &'static str,
    /// Number of arguments including the name. A negative number is a minimum.
    pub arity: i32,
    /// Flags and ACL categories: [`WRITE`], [`FAST`], [`STRING`]...
    pub flags: u32,
    pub keys: Keys,
    /// The feature level that introduced the command. Below this level, the command doesn't exist.
    pub since: FeatureLevel,
    /// Description for `COMMAND DOCS`, in one sentence.
    pub summary: &'static str,
    pub(crate) function: Function,
    pub(crate) block: Option<BlockFunction>,
}

/// Describes a command of the state machine.
pub(crate) const fn spec(
    number: u16,
    name: &'static str,
    arity: i32,
    flags: u32,
    keys: Keys,
    function: Function,
) -> Spec {
    let since = FeatureLevel::FIRST;
    Spec { number, name, arity, flags, keys, since, summary: "", function, block: None }
}

impl Spec {
    /// Describes a command that a server answers without the state machine, such as `PING`.
    pub const fn of_server(name: &'static str, arity: i32, flags: u32) -> Spec {
        fn refuse(_: &mut Call) -> Result<Reply, Failure> {
            Err(CommandError::NOT_ON_DATA.into())
        }
        spec(0, name, arity, flags, NO_KEYS, refuse)
    }

    /// Adds the sentence for `COMMAND DOCS`.
    pub const fn summary(self, summary: &'static str) -> Spec {
        Spec { summary, ..self }
    }

    /// Names the feature level that introduced the command, if that isn't the first level.
    pub const fn since(self, since: FeatureLevel) -> Spec {
        Spec { since, ..self }
    }

    pub const fn on_keys(self, keys: Keys) -> Spec {
        Spec { keys, ..self }
    }

    /// Lets a server wait until there's data for the command.
    pub(crate) const fn blocks(self, block: BlockFunction) -> Spec {
        Spec { block: Some(block), ..self }
    }

    pub const fn has(&self, flag: u32) -> bool {
        self.flags & flag != 0
    }

    /// Refuses a wrong number of arguments. `args` counts them without the name.
    pub fn check_arity(&self, args: usize) -> Result<(), CommandError> {
        let (count, arity) = (args + 1, self.arity.unsigned_abs() as usize);
        if count == arity || self.arity < 0 && count > arity { Ok(()) } else { Err(self.arity_error()) }
    }

    pub fn arity_error(&self) -> CommandError {
        CommandError::from(format!("ERR wrong number of arguments for '{}' command", self.name))
    }

    /// Keys among the arguments of a request. `args` don't include the command's name.
    pub fn keys_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        self.keys.positions(args).map(|at| &args[at])
    }

    /// Names of the command's flags in the reply to `COMMAND`.
    pub fn flag_names(&self) -> impl Iterator<Item = &'static str> {
        FLAG_NAMES.iter().filter(|(flag, _)| self.has(*flag)).map(|(_, name)| *name)
    }
}

impl PartialEq for Spec {
    fn eq(&self, other: &Spec) -> bool {
        (self.number, self.name) == (other.number, other.name)
    }
}

impl Eq for Spec {}

impl fmt::Debug for Spec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.number)
    }
}

/// Commands that a server answers without the state machine, in alphabetical order. Scripts can
/// call only `ECHO`, `PING` and `SELECT`.
pub const OF_SERVER: [&str; 39] = [
    "acl",
    "asking",
    "auth",
    "client",
    "cluster",
    "command",
    "config",
    "debug",
    "discard",
    "echo",
    "exec",
    "hello",
    "info",
    "latency",
    "multi",
    "once",
    "ping",
    "pontoon",
    "psubscribe",
    "pubsub",
    "punsubscribe",
    "quit",
    "readonly",
    "readwrite",
    "reset",
    "role",
    "select",
    "sentinel",
    "session",
    "shutdown",
    "slowlog",
    "ssubscribe",
    "subscribe",
    "sunsubscribe",
    "unsubscribe",
    "unwatch",
    "wait",
    "waitaof",
    "watch",
];

// Commands that a server answers, but that the state machine also needs to know. Scripts can call
// the first three. At least one user must always have the right to call the last one.
pub const ECHO: Spec =
    Spec::of_server("echo", 2, LOADING | STALE | FAST | CONNECTION).summary("Returns its argument");
pub const PING: Spec =
    Spec::of_server("ping", -1, FAST | CONNECTION).summary("Returns PONG, or its argument");
pub const SELECT: Spec = Spec::of_server("select", 2, LOADING | STALE | FAST | CONNECTION)
    .summary("Selects a database, from 0 to 15");
pub const ACL_SETUSER: Spec =
    Spec::of_server("acl|setuser", -3, ADMIN | DANGEROUS | NOSCRIPT | LOADING | STALE)
        .summary("Creates a user, or changes its rights");

pub const ACL_DELUSER: Spec =
    Spec::of_server("acl|deluser", -3, ADMIN | DANGEROUS | NOSCRIPT | LOADING | STALE)
        .summary("Removes users, and closes their connections");

/// Whether a server answers this command itself, without the state machine. Ignores case.
pub(crate) fn is_of_server(name: &[u8]) -> bool {
    OF_SERVER.iter().any(|own| own.as_bytes().eq_ignore_ascii_case(name))
}
