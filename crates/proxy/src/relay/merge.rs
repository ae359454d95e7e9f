//! Splits commands by slots, and makes one reply out of those of several slots or shards. Replies
//! stay encoded, so that they keep the client's protocol.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use pontoon_resp::{
    ErrorCode, FrameParser,
    cluster::{ShardId, Slot},
    parse_integer,
};

use super::place::is_word;

/// The way in which the replies of all shards become one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Merge {
    /// One shard answers. At its end, the cursor leads to the next one.
    Scan,
    Sum,
    Max,
    Concatenate,
    /// One of the replies that aren't null.
    Random,
    /// Each flag is 1 if it's 1 in all shards.
    AllFlags,
    /// All shards must execute the command, or none.
    Change,
    /// The first shard's confirmations stand for all.
    Subscription,
}

/// The reply of one shard, or to one part of a command.
#[derive(Debug)]
pub(super) struct Piece {
    pub(super) shard: ShardId,
    pub(super) reply: Bytes,
    /// Whether the reply is the proxy's own error, because it got none.
    pub(super) is_own: bool,
}

/// The commands that the proxy may split, each with its number of words for one key.
const SPLIT_COMMANDS: [(&str, usize); 6] =
    [("mget", 1), ("mset", 2), ("del", 1), ("unlink", 1), ("exists", 1), ("touch", 1)];

impl Merge {
    /// Finds the merge for a command that names no keys. `None`: any shard can answer.
    pub(super) fn of(name: &str) -> Option<Merge> {
        Some(match name {
            "scan" => Merge::Scan,
            "dbsize" => Merge::Sum,
            "keys" => Merge::Concatenate,
            "randomkey" => Merge::Random,
            "script|exists" => Merge::AllFlags,
            "flushall" | "flushdb" | "script|load" | "script|flush" => Merge::Change,
            "function|load" | "function|delete" | "function|flush" | "function|restore" => Merge::Change,
            _ => return None,
        })
    }

    /// Combines the replies of the shards, of which there is at least one. `seed` is any number.
    pub(super) fn apply(self, pieces: &[Piece], seed: usize) -> Bytes {
        let replies = || pieces.iter().map(|piece| &piece.reply);
        if let Some(failed) = pieces.iter().find(|piece| is_error(&piece.reply)) {
            let is_partial = self == Merge::Change && may_have_changed(pieces);
            return if is_partial { partial_change(failed) } else { failed.reply.clone() };
        }
        match self {
            Merge::Scan => pieces[pieces.len() - 1].reply.clone(),
            Merge::Subscription => pieces[0].reply.clone(),
            // `ACL DELUSER` finds no user in a shard that has inherited the deletion.
            Merge::Change | Merge::Max => {
                replies().max_by_key(|reply| integer(reply)).expect("there is a reply").clone()
            }
            Merge::Sum => number(replies().filter_map(|reply| integer(reply)).sum()),
            Merge::Concatenate => array(&replies().flat_map(|reply| elements(reply)).collect::<Vec<_>>()),
            Merge::Random => {
                let keys: Vec<_> =
                    replies().filter(|reply| !matches!(&reply[..], b"_\r\n" | b"$-1\r\n")).collect();
                keys.get(seed % keys.len().max(1)).copied().unwrap_or(&pieces[0].reply).clone()
            }
            Merge::AllFlags => {
                let and = |one: Vec<Bytes>, other: Vec<Bytes>| {
                    one.into_iter().zip(other).map(|(one, other)| one.min(other)).collect()
                };
                array(&replies().map(|reply| elements(reply)).reduce(and).unwrap_or_default())
            }
        }
    }
}

/// Separates the reply to a request in `PROXY RANGE` from the last slot of its shard. A server's
/// own error has no slot.
pub(super) fn open_range(reply: &Bytes) -> (Bytes, Option<Slot>) {
    const START: &[u8] = b"*2\r\n";
    match reply.iter().rposition(|byte| *byte == b':') {
        Some(end) if reply.starts_with(START) => {
            (reply.slice(START.len()..end), integer(&reply[end..]).and_then(Slot::new))
        }
        _ => (reply.clone(), None),
    }
}

/// The slot at which a `SCAN` goes on.
pub(super) fn slot_of_scan(words: &[Bytes]) -> Slot {
    let cursor = str::from_utf8(words[1].trim_ascii_start()).ok().and_then(|text| text.parse().ok());
    Slot::of_cursor(cursor.unwrap_or(0)).unwrap_or(Slot::LAST)
}

/// Lets a `SCAN` that has ended in one shard go on at this slot.
pub(super) fn continue_scan(reply: Bytes, next: Slot) -> Bytes {
    let Some(keys) = reply.strip_prefix(b"*2\r\n$1\r\n0\r\n") else { return reply };
    let cursor = next.first_cursor().to_string();
    [format!("*2\r\n${}\r\n{cursor}\r\n", cursor.len()).as_bytes(), keys].concat().into()
}

/// Whether the proxy can split a command, and its keys have different slots.
pub(super) fn has_several_slots(words: &[Bytes]) -> bool {
    let mut slots = keys(words).map(|words| Slot::of(&words[0]));
    slots.next().is_some_and(|first| slots.any(|slot| slot != first))
}

/// Returns one command for each slot, in the order of the slots. Also returns the positions of
/// their keys in the whole command.
pub(super) fn split(words: &[Bytes]) -> (Vec<Vec<Bytes>>, Vec<usize>) {
    let mut parts: BTreeMap<Slot, (Vec<Bytes>, Vec<usize>)> = BTreeMap::new();
    for (at, own) in keys(words).enumerate() {
        let (part, positions) =
            parts.entry(Slot::of(&own[0])).or_insert_with(|| (vec![words[0].clone()], Vec::new()));
        part.extend_from_slice(own);
        positions.push(at);
    }
    let (parts, positions): (_, Vec<_>) = parts.into_values().unzip();
    (parts, positions.concat())
}

/// Combines the replies to the parts of a command. `positions` are those of [`split`].
pub(super) fn join(pieces: &[Piece], positions: &[usize], writes: bool) -> Bytes {
    const PARTIAL: Bytes = Bytes::from_static(
        b"-UNKNOWN the proxy has split the command by slots, and only some parts may have been executed: \
          look at the data, or repeat the command\r\n",
    );
    if let Some(failed) = pieces.iter().find(|piece| is_error(&piece.reply)) {
        return if writes && may_have_changed(pieces) { PARTIAL } else { failed.reply.clone() };
    }
    match pieces[0].reply[0] {
        b':' => Merge::Sum.apply(pieces, 0),
        b'*' => {
            let values = pieces.iter().flat_map(|piece| elements(&piece.reply));
            let ordered: BTreeMap<_, _> = positions.iter().zip(values).collect();
            array(&ordered.into_values().collect::<Vec<_>>())
        }
        _ => pieces[0].reply.clone(),
    }
}

/// Adds the proxy's flag to the error of a command that it could split.
pub(super) fn advise_split(reply: &Bytes, words: &[Bytes]) -> Option<Bytes> {
    const ADVICE: &[u8] =
        b"; or start the proxy with --split-commands, if this command needn't be atomic\r\n";
    let is_meant = code(reply) == Some(ErrorCode::CrossSlot) && has_several_slots(words);
    is_meant.then(|| [reply.trim_ascii_end(), ADVICE].concat().into())
}

pub(super) fn is_error(reply: &[u8]) -> bool {
    reply[0] == b'-'
}

/// The words for each key of a command that the proxy can split. Other commands have none.
fn keys(words: &[Bytes]) -> impl Iterator<Item = &[Bytes]> {
    match SPLIT_COMMANDS.iter().find(|(name, _)| is_word(words, 0, name)) {
        Some(&(_, width)) if words[1..].len().is_multiple_of(width) => words[1..].chunks(width),
        _ => words[..0].chunks(1),
    }
}

fn may_have_changed(pieces: &[Piece]) -> bool {
    pieces.iter().any(|piece| !is_error(&piece.reply) || code(&piece.reply) == Some(ErrorCode::Unknown))
}

/// The proxy's own error isn't quoted, because some clients repeat a request at its words.
fn partial_change(failed: &Piece) -> Bytes {
    let what = match failed.is_own {
        true => "gave no result".to_string(),
        false => format!("answered \"{}\"", String::from_utf8_lossy(&failed.reply[1..]).trim_end()),
    };
    let shard = failed.shard;
    Bytes::from(format!(
        "-UNKNOWN only some shards may have executed the command, because shard {shard} {what}; once `pontoon \
         status` shows that all shards work, repeat it with `pontoon each`\r\n"
    ))
}

fn code(reply: &[u8]) -> Option<ErrorCode> {
    ErrorCode::of(&String::from_utf8_lossy(reply.strip_prefix(b"-")?))
}

fn integer(reply: &[u8]) -> Option<i64> {
    parse_integer(reply.strip_prefix(b":")?.trim_ascii_end())
}

fn number(value: i64) -> Bytes {
    format!(":{value}\r\n").into()
}

/// The elements of an array. Other replies have none.
fn elements(reply: &[u8]) -> Vec<Bytes> {
    let Some((b'*', rest)) = reply.split_first() else { return Vec::new() };
    let start = rest.iter().position(|byte| *byte == b'\n').map_or(rest.len(), |end| end + 1);
    let (mut parser, mut rest) = (FrameParser::default(), BytesMut::from(&rest[start..]));
    std::iter::from_fn(|| parser.parse(&mut rest).ok()?).collect()
}

fn array(elements: &[Bytes]) -> Bytes {
    let mut reply = BytesMut::from(format!("*{}\r\n", elements.len()).as_bytes());
    for element in elements {
        reply.extend_from_slice(element);
    }
    reply.freeze()
}
