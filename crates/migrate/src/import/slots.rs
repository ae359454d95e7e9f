//! Routes import operations to shards.

use bytes::Bytes;
use pontoon_cli_support::remote::shards::Shard;
use pontoon_kv::{Command, Database};
use pontoon_resp::{
    cluster::{Pins, Slot},
    parse_integer,
};

use super::writer::{Operation, shown};

/// Returns the part of an operation that belongs to `shard`. Keyless operations go to every shard.
/// The operation must have passed [`problem`].
pub(crate) fn part_for(shard: &Shard, mut operation: Operation) -> Option<Operation> {
    let is_own = |key: &Bytes| shard.owns(operation.database, key);
    match words_per_key(&operation.words) {
        Some(step) => {
            let own = operation.words[1..].chunks(step).filter(|words| is_own(&words[0]));
            let words = [&operation.words[..1]].into_iter().chain(own).flatten().cloned().collect();
            operation.words = words;
            (operation.words.len() > 1).then_some(operation)
        }
        // Only a pinned database can have indexes, and all its keys are in one shard.
        None if operation.is_on_index() => is_own(&Bytes::new()).then_some(operation),
        None => {
            let slot = parse(&operation).and_then(|command| command.slot_with(&shard.pins));
            slot.is_none_or(|slot| shard.slots.contains(slot)).then_some(operation)
        }
    }
}

/// Returns the reason why a cluster with several shards can't execute an operation.
pub(crate) fn problem(operation: &Operation, pins: Pins) -> Option<String> {
    let command = parse(operation)?;
    let words = &operation.words;
    let is = |name: &str| words[0].eq_ignore_ascii_case(name.as_bytes());
    let is_spread = pins.get(command.database().number()).is_none();
    let has_patterns = is("sort") && words.iter().skip(2).any(|word| word.contains(&b'*'));
    let spans = words_per_key(words).is_none() && command.names_several_slots(&pins);
    let leaves = slot_of_target(words, pins).is_some_and(|slot| Some(slot) != command.slot_with(&pins));
    (spans || leaves || (has_patterns && is_spread) || is("swapdb")).then(|| {
        format!(
            "{}: it spans several slots, which a sharded cluster doesn't allow: import an RDB file",
            shown(words)
        )
    })
}

/// Returns the number of arguments per key, if the command can be split by key.
fn words_per_key(words: &[Bytes]) -> Option<usize> {
    pontoon_kv::registry::find(words.first()?)?.arguments_per_key()
}

fn parse(operation: &Operation) -> Option<Command> {
    Command::parse(Database::new(operation.database.try_into().ok()?)?, &operation.words).ok()
}

/// The slot of the key that `MOVE` or `COPY` writes in another database.
fn slot_of_target(words: &[Bytes], pins: Pins) -> Option<Slot> {
    let (key, database) = match (&words[0].to_ascii_lowercase()[..], &words[1..]) {
        (b"move", [key, database]) => (key, database),
        (b"copy", [_, key, options @ ..]) => {
            (key, &options.windows(2).rfind(|pair| pair[0].eq_ignore_ascii_case(b"db"))?[1])
        }
        _ => return None,
    };
    Some(pins.slot_of(parse_integer(database)?.try_into().ok()?, key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &'static str) -> Vec<Bytes> {
        text.split(' ').map(Bytes::from).collect()
    }

    fn lower() -> Shard {
        let slots = "0-8191".parse().unwrap();
        let pins = "1:0,2:9000".parse().unwrap();
        Shard { slots, pins, ..Shard::unsharded(Vec::new(), Default::default()) }
    }

    fn is_problem(database: u64, text: &'static str) -> bool {
        problem(&Operation::new(database, words(text)), lower().pins).is_some()
    }

    #[test]
    fn a_pinned_database_goes_to_one_shard_as_a_whole() {
        for text in ["MSET a 1 b 2", "RENAME a b", "SORT b BY w* STORE a"] {
            let part =
                |database| part_for(&lower(), Operation::new(database, words(text))).map(|part| part.words);
            assert_eq!((is_problem(1, text), part(1), part(2)), (false, Some(words(text)), None));
        }
    }

    #[test]
    fn a_shard_gets_its_own_keys_and_all_functions() {
        // `b` hashes to slot 3300, and `a` to 15495.
        for (text, part) in [
            ("SET b 1", Some("SET b 1")),
            ("SET a 1", None),
            ("IMPORT STREAM a part", None),
            ("MSET a 1 b 2", Some("MSET b 2")),
            ("JSON.MSET a $ 1 b $ 2", Some("JSON.MSET b $ 2")),
            ("DEL b a", Some("DEL b")),
            ("UNLINK a", None),
            ("FUNCTION FLUSH", Some("FUNCTION FLUSH")),
            ("FLUSHDB", Some("FLUSHDB")),
        ] {
            assert!(!is_problem(0, text), "{text}");
            let found = part_for(&lower(), Operation::new(0, words(text)));
            assert_eq!(found.map(|operation| operation.words), part.map(words), "{text}");
        }
    }

    #[test]
    fn a_cross_slot_command_is_reported_as_a_problem() {
        for text in ["RENAME a b", "SWAPDB 0 1", "MOVE a 1", "COPY a a DB 2", "SORT a BY w* STORE {a}2"] {
            assert!(is_problem(0, text), "{text}");
        }
        assert!(!is_problem(0, "RENAME a {a}2"));
    }
}
