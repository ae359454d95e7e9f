//! Command registry: the single description of every command that the state machine executes.
//!
//! A command's [`Spec`] sits next to its function, in one of the files of `commands/`. Everything
//! else derives from it: arity errors, `COMMAND`, ACL categories, the order of a connection's
//! requests, ReadIndex for reads, and the command's log encoding.
//!
//! # Adding a command
//!
//! Change one file of `commands/`: add a line to its `SPECS`, and write the function below it. (A
//! new file needs two more lines: `mod` in `commands.rs`, and its `SPECS` in `TABLES`.)
//!
//! ```text
//!     //   number, name, arity, class, keys, effect, function
//!     spec(12, "getset", 3, WRITES.and(FAST).and(RETURNS_VALUES), FIRST, Updates("set"), getset)
//!         .takes("<key> <value>")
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
//! - **Number**: identifies the command in the log, so it is never changed or reused. Take the
//!   lowest free number of the file's range: strings 1, bits 32, keys 48, expiry 80, transactions
//!   96, scripts 104, pub/sub 120, hashes 128, lists 160, sets 192, sorted sets 224, streams 272,
//!   geo 304, HyperLogLog 320, JSON 336, search 368, Bloom filters 400.
//! - **Arity, [`Class`] and [`Keys`]**: as Redis shows them in `COMMAND INFO`. Arity counts
//!   the command's name, and a negative arity is a minimum. An arity must never become stricter,
//!   because replicas would refuse old log entries. `READONLY` commands are executed without a log
//!   entry. Commands whose replies contain stored values also have the flag `RETURNS_VALUES`.
//!   If a write's arguments determine how many, add `.returns(function)`.
//! - **[`Effect`]**: the permissions that a user needs on the keys, and the name of the keyspace
//!   event. A write that only adds, removes or replaces says so with `.changes(INSERTS)` or the
//!   like, for its [`KeySpec`].
//! - **Undo**: `pontoon undo` derives its rules from the spec. A write that increments a number
//!   needs `.counts(function)`, and one with a condition may have `.conditional(function)`. Add
//!   each new write to `cli/tests/archive/undo/commands.rs`.
//! - **Syntax and summary**: `pontoon cli` shows them as hints, and in its `help`.
//! - **[`RequestPolicy`]**: a command without keys needs a row in `exec/spec/routing.rs`.
//! - **Subcommands**: a `container` lists their specs: see [`CommandTree`].
//! - **Feature level**: a command that is new since the last release has `.since(level)`.
//!   [`crate::store::feature_level`] explains which level to use.
//! - **Function**: parses the arguments and executes the command. `call.args()` returns the
//!   arguments without the name, after the arity check. The same function serves reads on
//!   a view of the state and commands in the log. [`Call`](crate::Call) provides the helpers:
//!   `string` or `load` to look up a key, `value` to reply with a string, `open` and then `write`,
//!   `patch` or `remove` to change a key, `overwrite` to set a key whatever its old value is,
//!   `options` to parse `NX`, `EX 5` and the like. Commands that differ in a parameter share a
//!   function: `|call| push(call, End::Left, true)`.
//! - **Reading ahead**: the keys that a command names and its walks over trees are read ahead
//!   automatically. Any other loop of lookups iterates with `Upcoming`, as `HMGET` does. If scripts
//!   may take ids from the reply, add the flag `LISTS_ELEMENTS`, or `.pops(function)` for a queue.
//! - **Errors**: return an error with `?` or `Err(CommandError::SYNTAX.into())`, at any point. All
//!   changes of the command are then undone. For a new message, use
//!   `CommandError::new("ERR no such key")`.
//! - **Determinism**: the reply and the changes depend only on the state, the arguments, and the
//!   entry's clock and index. No local clock, no randomness, no iteration over a `HashMap`.
//! - **Test**: add the command to a transcript in `tests/transcripts/`, in the format of
//!   `redis-cli`, and its syntax to `commands.txt` in the crate `swarm`. With that line, it gets
//!   random tests, its permissions are compared with Redis, and its time per step is bounded.
//!   Also add a case to `tests/complexity/`, which checks how its cost grows with the value, and
//!   how often it waits for the disk.
//!
//! If a command needs special treatment, give it a flag. Don't compare its name.

use super::{
    bits, blocking, bloom, dump, eviction, expiry, functions, geo, hashes, hyperloglog, import, json, keys,
    lists, pubsub, scripts, search, sets, sort, sorted_sets, streams, strings, transactions, turns,
};
pub use crate::exec::spec::*;

const TABLES: [&[Spec]; 29] = [
    strings::SPECS,
    bits::SPECS,
    keys::SPECS,
    eviction::SPECS,
    sort::SPECS,
    expiry::SPECS,
    transactions::SPECS,
    scripts::SPECS,
    functions::SPECS,
    dump::SPECS,
    import::SPECS,
    hashes::SPECS,
    hashes::expiry::SPECS,
    lists::SPECS,
    lists::batches::SPECS,
    sets::SPECS,
    sets::counts::SPECS,
    sorted_sets::SPECS,
    sorted_sets::ranges::SPECS,
    sorted_sets::unions::SPECS,
    blocking::SPECS,
    turns::SPECS,
    pubsub::SPECS,
    geo::SPECS,
    hyperloglog::SPECS,
    streams::SPECS,
    json::SPECS,
    search::SPECS,
    bloom::SPECS,
];

/// All commands of the state machine that clients can send, without their subcommands.
pub fn specs() -> impl Iterator<Item = &'static Spec> {
    TABLES.into_iter().flatten().filter(|spec| !spec.has(INTERNAL))
}

/// Finds one of the [`specs`] by its name, in upper or lower case.
pub fn find(name: &[u8]) -> Option<&'static Spec> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }
    let mut slot = slot(name);
    loop {
        let spec = by_number(BY_NAME[slot])?;
        if spec.name.len() == name.len()
            && spec.name.bytes().zip(name).all(|(own, byte)| own == byte.to_ascii_lowercase())
        {
            return (!spec.has(INTERNAL)).then_some(spec);
        }
        slot = (slot + 1) % SLOTS;
    }
}

/// Finds a command by its number in the log, even an internal one.
pub fn by_number(number: u16) -> Option<&'static Spec> {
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
            spec.assert_routed();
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

/// FNV-1a of the name, without the bit that tells the case of a letter.
const fn slot(name: &[u8]) -> usize {
    let mut hash = 0x811c_9dc5_u32;
    let mut at = 0;
    while at < name.len() {
        hash = (hash ^ (name[at] | 0x20) as u32).wrapping_mul(0x0100_0193);
        at += 1;
    }
    (hash >> 16 ^ hash) as usize % SLOTS
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn command_lookup_is_case_insensitive() {
        for spec in specs() {
            assert_eq!(find(spec.name.as_bytes()), Some(spec));
            assert_eq!(find(spec.name.to_uppercase().as_bytes()), Some(spec));
            assert_eq!(by_number(spec.number), Some(spec));
        }
        for name in ["", "ge", "gett", "ping", "xlastid", "a name that is longer than any command's"] {
            assert_eq!(find(name.as_bytes()), None, "{name}");
        }
    }

    #[test]
    fn every_command_is_described() {
        let mut names = BTreeSet::new();
        for spec in specs().flat_map(|spec| [spec].into_iter().chain(spec.subcommands())) {
            assert_eq!(by_number(spec.number).map(|command| command.name), Some(spec.names().0));
            assert!(names.insert(spec.name), "{} is there twice", spec.name);
            assert_eq!(spec.name, spec.name.to_lowercase());
            assert!(!spec.summary.is_empty(), "{} has no summary", spec.name);
            assert!(!(spec.has(READONLY) && spec.has(WRITE)), "{} reads and writes", spec.name);
        }
    }
}
