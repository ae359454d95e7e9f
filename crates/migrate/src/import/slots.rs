//! Divides operations among the shards of a cluster.

use bytes::Bytes;
use pontoon_kv::{Command, Database};
use pontoon_resp::cluster::{Slot, SlotRange};

use super::writer::{Operation, shown};

/// Returns the part of an operation that concerns these slots. One without keys concerns all.
/// The operation must have passed [`problem`].
pub(crate) fn part_for(slots: SlotRange, mut operation: Operation) -> Option<Operation> {
    let is_own = |key: &Bytes| slots.contains(Slot::of(key));
    match words_per_key(&operation.words) {
        Some(step) => {
            let own = operation.words[1..].chunks(step).filter(|words| is_own(&words[0]));
            let words = [&operation.words[..1]].into_iter().chain(own).flatten().cloned().collect();
            operation.words = words;
            (operation.words.len() > 1).then_some(operation)
        }
        None => keys(&operation.words).first().is_none_or(is_own).then_some(operation),
    }
}

/// Returns the reason why a cluster with several shards can't execute an operation.
pub(crate) fn problem(words: &[Bytes]) -> Option<String> {
    let is = |name: &str| words[0].eq_ignore_ascii_case(name.as_bytes());
    let slots: Vec<Slot> = keys(words).iter().map(|key| Slot::of(key)).collect();
    let has_patterns = is("sort") && words.iter().skip(2).any(|word| word.contains(&b'*'));
    let spans = words_per_key(words).is_none() && slots.iter().any(|slot| *slot != slots[0]);
    (spans || has_patterns || is("swapdb")).then(|| {
        format!("{}: it uses several slots, and the cluster has shards: import an RDB file", shown(words))
    })
}

/// For a command that treats each of its keys separately: the number of words for each.
fn words_per_key(words: &[Bytes]) -> Option<usize> {
    match &words.first()?.to_ascii_lowercase()[..] {
        b"del" | b"unlink" => Some(1),
        b"mset" => Some(2),
        b"json.mset" => Some(3),
        _ => None,
    }
}

fn keys(words: &[Bytes]) -> Vec<Bytes> {
    let command = Command::parse(Database::FIRST, words);
    command.map(|command| command.keys().cloned().collect()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &'static str) -> Vec<Bytes> {
        text.split(' ').map(Bytes::from).collect()
    }

    #[test]
    fn a_shard_gets_its_own_keys_and_all_functions() {
        // The slot of `b` is 3300, and that of `a` is 15495.
        let lower = "0-8191".parse().unwrap();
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
            assert_eq!(problem(&words(text)), None, "{text}");
            let found = part_for(lower, Operation::new(0, words(text)));
            assert_eq!(found.map(|operation| operation.words), part.map(words), "{text}");
        }
    }

    #[test]
    fn a_command_that_joins_slots_is_a_problem() {
        for text in ["RENAME a b", "SWAPDB 0 1", "SORT a BY w* STORE {a}2"] {
            assert!(problem(&words(text)).is_some(), "{text}");
        }
        assert_eq!(problem(&words("RENAME a {a}2")), None);
    }
}
