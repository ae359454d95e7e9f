//! JSON commands, documented for users in `docs/json.md`.
//!
//! A command loads an excerpt, which is the text of the document or of the entries that its path
//! can reach, and finds the matches in it with [`crate::exec::json`]. A write then builds a new
//! text with [`rewrite`], and only the changed entries are stored.
//!
//! A `$` path returns one result per match. With a legacy path, a read reports on the first match
//! and a write on the last match of the right type.

mod patch;
mod reads;
mod rewrite;
mod updates;
mod writes;

pub(super) use self::writes::append_entries;
use self::{reads::*, updates::*, writes::*};
use super::subcommands::help;
use crate::{
    CommandError,
    exec::spec::*,
    redis::argv::{has_any, is_one},
};

const INSPECTS: Class = class(&[READONLY]).of(Categories::JSON);
const READS: Class = INSPECTS.and(RETURNS_VALUES);
const CHANGES: Class = class(&[WRITE]).of(Categories::JSON);
const STORES: Class = CHANGES.and(DENYOOM);

const ALL_BUT_LAST: Keys = Keys::Range { first: 1, last: -2, step: 1 };
const TRIPLES: Keys = Keys::Range { first: 1, last: -1, step: 3 };

pub(crate) const SPECS: &[Spec] = &[
    spec(336, "json.get", -2, READS, FIRST, Reads, get)
        .takes("<key> [INDENT <text>] [NEWLINE <text>] [SPACE <text>] [<path>...]")
        .summary("Returns values of a document as JSON"),
    spec(337, "json.mget", -3, READS, ALL_BUT_LAST, Reads, mget)
        .takes("<key>... <path>")
        .summary("Returns the values at one path of several documents"),
    spec(338, "json.resp", -2, READS, FIRST, Reads, resp)
        .takes("<key> [<path>]")
        .summary("Returns values as nested replies"),
    spec(339, "json.type", -2, INSPECTS, FIRST, Reads, type_of)
        .takes("<key> [<path>]")
        .summary("Returns the types of values"),
    spec(340, "json.strlen", -2, INSPECTS, FIRST, Reads, strlen)
        .takes("<key> [<path>]")
        .summary("Counts the bytes of strings"),
    spec(341, "json.arrlen", -2, INSPECTS, FIRST, Reads, arrlen)
        .takes("<key> [<path>]")
        .summary("Counts the elements of arrays"),
    spec(342, "json.arrindex", -4, INSPECTS, FIRST, Reads, arrindex)
        .takes("<key> <path> <json> [<start> [<stop>]]")
        .summary("Finds a value in arrays"),
    spec(343, "json.objlen", -2, INSPECTS, FIRST, Reads, objlen)
        .takes("<key> [<path>]")
        .summary("Counts the members of objects"),
    spec(344, "json.objkeys", -2, READS, FIRST, Reads, objkeys)
        .takes("<key> [<path>]")
        .summary("Returns the names in objects"),
    container(345, "json.debug", INSPECTS, DEBUG).summary("Describes a document"),
    spec(346, "json.set", -4, STORES, FIRST, Writes("json.set"), set)
        .conditional(|args| has_any(&args[3..], &["nx", "xx"]))
        .takes("<key> <path> <json> [NX|XX] [FPHA <type>]")
        .summary("Sets a document, or values in it"),
    spec(347, "json.mset", -4, STORES, TRIPLES, Writes("json.mset"), mset)
        .takes("{<key> <path> <json>}...")
        .summary("Sets values in several documents"),
    spec(348, "json.merge", -4, STORES, FIRST, Writes("json.merge"), merge)
        .takes("<key> <path> <json>")
        .summary("Applies a merge patch to values"),
    spec(349, "json.del", -2, CHANGES, FIRST, Writes("json.del"), del)
        .changes(DELETES)
        .takes("<key> [<path>]")
        .summary("Removes a document, or values in it"),
    spec(350, "json.forget", -2, CHANGES, FIRST, Writes("json.del"), del)
        .changes(DELETES)
        .takes("<key> [<path>]")
        .summary("Works like JSON.DEL"),
    spec(351, "json.clear", -2, CHANGES, FIRST, Writes("json.clear"), clear)
        .takes("<key> [<path>]")
        .summary("Empties arrays and objects, and sets numbers to 0"),
    spec(352, "json.toggle", 3, CHANGES, FIRST, Updates("json.toggle"), toggle)
        .takes("<key> <path>")
        .summary("Negates booleans"),
    spec(353, "json.numincrby", 4, CHANGES, FIRST, Updates("json.numincrby"), numincrby)
        .counts(|args| is_one(&args[2]))
        .takes("<key> <path> <number>")
        .summary("Adds to numbers"),
    spec(354, "json.nummultby", 4, CHANGES, FIRST, Updates("json.nummultby"), nummultby)
        .takes("<key> <path> <number>")
        .summary("Multiplies numbers"),
    spec(355, "json.numpowby", 4, CHANGES, FIRST, Updates("json.numpowby"), numpowby)
        .takes("<key> <path> <number>")
        .summary("Raises numbers to a power"),
    spec(356, "json.strappend", -3, STORES, FIRST, Writes("json.strappend"), strappend)
        .changes(INSERTS)
        .takes("<key> [<path>] <json>")
        .summary("Appends to strings"),
    spec(357, "json.arrappend", -4, STORES, FIRST, Writes("json.arrappend"), arrappend)
        .changes(INSERTS)
        .takes("<key> <path> <json>...")
        .summary("Appends values to arrays"),
    spec(358, "json.arrinsert", -5, STORES, FIRST, Writes("json.arrinsert"), arrinsert)
        .changes(INSERTS)
        .takes("<key> <path> <index> <json>...")
        .summary("Inserts values into arrays"),
    spec(359, "json.arrpop", -2, CHANGES.and(RETURNS_VALUES), FIRST, Updates("json.arrpop"), arrpop)
        .changes(DELETES)
        .takes("<key> [<path> [<index>]]")
        .summary("Removes and returns an element of arrays"),
    spec(360, "json.arrtrim", 5, CHANGES, FIRST, Writes("json.arrtrim"), arrtrim)
        .changes(DELETES)
        .takes("<key> <path> <start> <stop>")
        .summary("Keeps only a range of arrays"),
];

const DEBUG: &[Spec] = &[
    help(345, "json.debug|help", INSPECTS),
    spec(345, "json.debug|memory", -3, INSPECTS, SECOND, Reads, memory)
        .takes("<key> [<path>]")
        .summary("Returns the lengths of values as JSON, in bytes"),
];

const NO_KEY: CommandError =
    CommandError::new("ERR could not perform this operation on a key that doesn't exist");
const NO_ARRAY: CommandError = CommandError::new("ERR Path does not exist or not an array");
const EXPECTED_STRING: CommandError =
    CommandError::new("WRONGTYPE wrong type of path value - expected string");
