//! Command registry: the single description of every command that the state machine executes.
//!
//! A command's [`Spec`] stands next to its function, in one of the files of `commands/`. Everything
//! else derives from it: arity errors, `COMMAND`, ACL categories, the order of a connection's
//! requests, ReadIndex for reads, and the command's form in the log.
//!
//! # Adding a command
//!
//! Change one file of `commands/`: add a line to its `SPECS`, and write the function below it. (A
//! new file needs two more lines: `mod` in `commands.rs`, and its `SPECS` in `TABLES`.)
//!
//! ```text
//!     //   number, name, arity, flags and ACL categories, keys, function
//!     spec(12, "getset", 3, WRITE | DENYOOM | FAST | STRING | RETURNS_VALUES, FIRST, getset)
//!         .summary("Sets a value and returns the old one"),
//!
//! fn getset(call: &mut Call) -> Result<Reply, Failure> {
//!     let args = call.args();
//!     let opened = call.open(&args[0])?;
//!     let old = call.value(opened.string()?.cloned())?;
//!     call.write(opened, &args[1])?;
//!     Ok(old)
//! }
//! ```
//!
//! - **Number**: names the command in the log, so it is never changed or reused. Take the lowest
//!   free number of the file's range: strings 1, bits 32, keys 48, expiry 80, transactions 96,
//!   scripts 104, pub/sub 120, hashes 128, lists 160, sets 192, sorted sets 224, streams 272, geo
//!   304, HyperLogLog 320.
//! - **Arity, flags, categories, keys**: as `COMMAND INFO` of Redis 7.0.15 shows them. Arity counts
//!   the command's name, and a negative arity is a minimum. An arity must never become stricter,
//!   because replicas would refuse old log entries. `READONLY` commands are executed without a log
//!   entry. Commands whose replies contain stored values also have the flag `RETURNS_VALUES`.
//! - **Feature level**: a command that is new since the last release has `.since(level)`.
//!   [`crate::feature_level`] says which level.
//! - **Function**: parses the arguments and executes the command. `call.args()` returns the
//!   arguments without the name, after their number was checked. The same function serves reads on
//!   a view of the state and commands of the log. [`Call`] has the tools: `string` or `load` to
//!   look up a key, `value` to reply with a string, `open` and then `write`, `patch` or `remove` to
//!   change a key, `overwrite` to set a key without reading the old value, `options` to parse `NX`,
//!   `EX 5` and the like. Commands that differ in a parameter share a function:
//!   `|call| push(call, End::Left, true)`.
//! - **Errors**: return an error with `?` or `Err(CommandError::SYNTAX.into())`, at any point. All
//!   changes of the command are then undone. For a new text, use
//!   `CommandError::new("ERR no such key")`.
//! - **Determinism**: the reply and the changes depend only on the state, the arguments, and the
//!   entry's clock and index. No local clock, no randomness, no iteration over a `HashMap`.
//! - **Test**: add the command to a transcript in `tests/transcripts/`, in the format of
//!   `redis-cli`, and its syntax to `commands.txt` in the crate `swarm`.

mod categories;
mod key_arguments;

use std::fmt;

use bytes::Bytes;

pub(crate) use self::key_arguments::{Access, option_of_read};
pub use self::{
    categories::{CATEGORIES, Category},
    key_arguments::{ALL, FIRST, FIRST_TWO, Keys, NO_KEYS, PAIRS, SECOND},
};
use crate::{
    Command, CommandError, Failure, FeatureLevel, Reply,
    blocking::BlockingCall,
    call::Call,
    commands::{
        bits, blocking, dump, expiry, functions, geo, hashes, hyperloglog, keys, lists, pubsub, scripts,
        sets, sort, sorted_sets, streams, strings, transactions,
    },
};

const TABLES: [&[Spec]; 20] = [
    strings::SPECS,
    bits::SPECS,
    keys::SPECS,
    sort::SPECS,
    expiry::SPECS,
    transactions::SPECS,
    scripts::SPECS,
    functions::SPECS,
    dump::SPECS,
    hashes::SPECS,
    lists::SPECS,
    sets::SPECS,
    sorted_sets::SPECS,
    sorted_sets::ranges::SPECS,
    sorted_sets::unions::SPECS,
    blocking::SPECS,
    pubsub::SPECS,
    geo::SPECS,
    hyperloglog::SPECS,
    streams::SPECS,
];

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

/// All commands of the state machine.
pub fn specs() -> impl Iterator<Item = &'static Spec> {
    TABLES.into_iter().flatten()
}

/// Finds a command by its name, in upper or lower case.
pub fn find(name: &[u8]) -> Option<&'static Spec> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }
    let mut slot = slot(name);
    loop {
        let spec = by_number(BY_NAME[slot])?;
        if spec.name.as_bytes().eq_ignore_ascii_case(name) {
            return Some(spec);
        }
        slot = (slot + 1) % SLOTS;
    }
}

/// Finds a command by its number in the log.
pub(crate) fn by_number(number: u16) -> Option<&'static Spec> {
    *BY_NUMBER.get(usize::from(number))?
}

const NUMBERS: usize = 512;
const NAME_BYTES_MAX: usize = 24;

/// Size of the hash table of names, a power of two. Most slots are free, so that few names collide.
const SLOTS: usize = 2048;

static BY_NUMBER: [Option<&'static Spec>; NUMBERS] = {
    let mut found = [None; NUMBERS];
    let mut table = 0;
    while table < TABLES.len() {
        let mut at = 0;
        while at < TABLES[table].len() {
            let spec = &TABLES[table][at];
            assert!(spec.number > 0, "the number 0 is reserved");
            assert!(found[spec.number as usize].is_none(), "two commands have the same number");
            assert!(spec.name.len() <= NAME_BYTES_MAX, "a command's name is too long");
            found[spec.number as usize] = Some(spec);
            at += 1;
        }
        table += 1;
    }
    found
};

/// Hash table with linear probing: the numbers of commands by the hashes of their names. 0 marks a
/// free slot.
static BY_NAME: [u16; SLOTS] = {
    let mut numbers = [0; SLOTS];
    let mut table = 0;
    while table < TABLES.len() {
        let mut at = 0;
        while at < TABLES[table].len() {
            let mut slot = slot(TABLES[table][at].name.as_bytes());
            while numbers[slot] != 0 {
                slot = (slot + 1) % SLOTS;
            }
            numbers[slot] = TABLES[table][at].number;
            at += 1;
        }
        table += 1;
    }
    numbers
};

/// FNV-1a of the name in lower case.
const fn slot(name: &[u8]) -> usize {
    let mut hash = 0x811c_9dc5_u32;
    let mut at = 0;
    while at < name.len() {
        hash = (hash ^ name[at].to_ascii_lowercase() as u32).wrapping_mul(0x0100_0193);
        at += 1;
    }
    (hash >> 16 ^ hash) as usize % SLOTS
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_command_is_found_by_its_name_in_any_case() {
        for spec in specs() {
            assert_eq!(find(spec.name.as_bytes()), Some(spec));
            assert_eq!(find(spec.name.to_uppercase().as_bytes()), Some(spec));
            assert_eq!(by_number(spec.number), Some(spec));
        }
        for name in ["", "ge", "gett", "ping", "a name that is longer than any command's"] {
            assert_eq!(find(name.as_bytes()), None, "{name}");
        }
    }

    #[test]
    fn every_command_is_described() {
        let mut names = BTreeSet::new();
        for spec in specs() {
            assert!(names.insert(spec.name), "{} is there twice", spec.name);
            assert_eq!(spec.name, spec.name.to_lowercase());
            assert!(!spec.summary.is_empty(), "{} has no summary", spec.name);
            assert!(!(spec.has(READONLY) && spec.has(WRITE)), "{} reads and writes", spec.name);
        }
    }

    /// Numbers of released commands. Log entries and snapshots contain them.
    #[test]
    fn a_released_command_keeps_its_number() {
        let released = [
            (1, "get"),
            (2, "set"),
            (3, "append"),
            (4, "strlen"),
            (5, "mget"),
            (6, "mset"),
            (7, "incr"),
            (8, "decr"),
            (9, "incrby"),
            (10, "decrby"),
            (48, "del"),
            (49, "exists"),
            (96, "batch"),
        ];
        for (number, name) in released {
            assert_eq!(by_number(number).map(|spec| spec.name), Some(name));
        }
    }
}
