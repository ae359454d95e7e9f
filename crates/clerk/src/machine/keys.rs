//! Finds a command's first key, which determines its shard.
//!
//! For most commands, the key is the first argument, and a wrong guess costs only a `MOVED`
//! redirect. Keyless commands may go to any shard, so they are routed the same way, which sends all
//! messages for one channel to the same shard.

use bytes::Bytes;

use crate::command::SCRIPTS;

/// Commands whose first key follows a subcommand or a number.
const SECOND: &str = "bitop json.debug lmpop msetex object sdiffcard sintercard sunioncard xgroup xinfo \
    zdiff zinter zintercard zmpop zunion";

pub(super) fn first(words: &[Bytes]) -> Option<&Bytes> {
    let name = words.first()?;
    let is_one_of = |names: &str| names.split(' ').any(|known| name.eq_ignore_ascii_case(known.as_bytes()));
    if is_one_of("batch") {
        first_of_batch(words.get(2..)?)
    } else if is_one_of(SCRIPTS) {
        if words.get(2)? == "0" { None } else { words.get(3) }
    } else if is_one_of("xread xreadgroup") {
        words.iter().skip_while(|word| !word.eq_ignore_ascii_case(b"streams")).nth(1)
    } else if is_one_of(SECOND) {
        words.get(2)
    } else {
        words.get(1)
    }
}

/// Finds the first key in a batch, where each command is prefixed with its word count.
fn first_of_batch(mut words: &[Bytes]) -> Option<&Bytes> {
    loop {
        let (len, rest) = words.split_first()?;
        let (command, rest) = rest.split_at_checked(std::str::from_utf8(len).ok()?.parse().ok()?)?;
        // Batches don't nest.
        if !command.first()?.eq_ignore_ascii_case(b"batch")
            && let Some(key) = first(command)
        {
            return Some(key);
        }
        words = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_key_is_found_at_any_position() {
        for (command, has_key) in [
            ("SET key value", true),
            ("zunion 2 key other", true),
            ("EVAL script 1 key argument", true),
            ("XREAD COUNT 1 STREAMS key 0", true),
            ("BATCH 2 1 TIME 4 FCALL f 1 key", true),
            ("EVAL script 0 key", false),
            ("TIME", false),
            ("BATCH 1 9 GET key", false),
        ] {
            let words: Vec<Bytes> = command.split(' ').map(Bytes::from).collect();
            assert_eq!(first(&words), has_key.then_some(&Bytes::from("key")), "{command}");
        }
    }
}
