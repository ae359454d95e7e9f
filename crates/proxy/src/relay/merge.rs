//! Splits commands by slots, and makes one reply out of those of several slots or shards. Replies
//! stay encoded, so that they keep the client's protocol.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use pontoon_connection::protocol::PROXY_CLIENT_IDS;
use pontoon_kv::registry::{self, ResponsePolicy, Spec};
use pontoon_resp::{
    ErrorCode, FrameParser,
    cluster::{ShardId, Slot},
    parse_integer,
};

use super::place::is_word;

/// The title of the last section of `INFO`.
const KEYSPACE: &str = "# Keyspace\r\n";

/// The reply of one shard, or to one part of a command.
#[derive(Debug)]
pub(super) struct Piece {
    pub(super) shard: ShardId,
    pub(super) reply: Bytes,
    /// Whether the reply is the proxy's own error, because it got none.
    pub(super) is_own: bool,
}

/// Combines the replies of at least one shard to a request. `seed` is any number.
pub(super) fn combine(policy: ResponsePolicy, pieces: &[Piece], words: &[Bytes], seed: usize) -> Bytes {
    use ResponsePolicy::*;
    let replies = || pieces.iter().map(|piece| &piece.reply);
    if let Some(failed) = pieces.iter().rfind(|piece| is_error(&piece.reply)) {
        return match policy {
            AllSucceeded if may_have_changed(pieces) => partial_change(failed),
            // Without a number, `CLIENT KILL` names an address, which only one shard has.
            OneSucceeded | Killed if !failed.is_own => {
                replies().find(|reply| reply[0] == b'+').unwrap_or(&failed.reply).clone()
            }
            _ => failed.reply.clone(),
        };
    }
    let (first, all) = (&pieces[0].reply, || replies().flat_map(|reply| elements(reply)));
    let reduce = |choose: fn(Bytes, Bytes) -> Bytes| {
        let each = |one: Vec<Bytes>, other| one.into_iter().zip(other).map(|(a, b)| choose(a, b)).collect();
        array(&replies().map(|reply| elements(reply)).reduce(each).unwrap_or_default())
    };
    let larger = |one, other| std::cmp::max_by_key(one, other, |reply: &Bytes| integer(reply));
    // The client with this id may have a link in several shards.
    let names_client = || (2..words.len()).step_by(2).any(|at| is_word(words, at, "id"));
    match if policy == Killed && names_client() { AggMax } else { policy } {
        Concatenate | Killed if first[0] == b'+' => first.clone(),
        AllSucceeded | OneSucceeded | Subscription => first.clone(),
        Cursor => pieces[pieces.len() - 1].reply.clone(),
        AggSum | Killed => number(replies().filter_map(|reply| integer(reply)).sum()),
        AggMax if first[0] == b'*' => reduce(larger),
        AggMax => replies().cloned().fold(first.clone(), larger),
        AggLogicalAnd => reduce(Ord::min),
        Concatenate => array(&all().collect::<Vec<_>>()),
        Union => array(&Vec::from_iter(all().collect::<BTreeSet<_>>())),
        Random => {
            let keys: Vec<_> =
                replies().filter(|reply| !matches!(&reply[..], b"_\r\n" | b"$-1\r\n")).collect();
            keys.get(seed % keys.len().max(1)).copied().unwrap_or(first).clone()
        }
        Info => with_text(first, &add_keyspaces(&replies().map(|reply| text(reply)).collect::<Vec<_>>())),
        Clients => {
            with_text(first, &distinct_clients(&replies().map(|reply| text(reply)).collect::<String>()))
        }
    }
}

/// Whether a reply to `INFO` counts keys.
pub(super) fn has_keyspace(reply: &[u8]) -> bool {
    !is_error(reply) && text(reply).contains(KEYSPACE)
}

/// Names the shards whose keys a reply to `INFO` lacks, in front of the counts.
pub(super) fn name_missing_shards(reply: &Bytes, missing: &[Piece]) -> Bytes {
    let section = format!("# Proxy\r\nkeyspace_missing_shards:{}\r\n\r\n{KEYSPACE}", shard_names(missing));
    with_text(reply, &text(reply).replace(KEYSPACE, &section))
}

pub(super) fn shard_names(pieces: &[Piece]) -> String {
    pieces.iter().map(|piece| piece.shard.to_string()).collect::<Vec<_>>().join(" ")
}

/// Returns the first text, with the sums of lines such as
/// `db0:keys=2,expires=1,avg_ttl=9,subexpiry=0`.
fn add_keyspaces(texts: &[String]) -> String {
    let Some((start, _)) = texts[0].split_once(KEYSPACE) else { return texts[0].clone() };
    let mut sums: BTreeMap<u128, [u128; 4]> = BTreeMap::new();
    for line in texts.iter().filter_map(|text| text.split_once(KEYSPACE)).flat_map(|(_, rest)| rest.lines()) {
        let numbers = line.split(|c: char| !c.is_ascii_digit()).flat_map(str::parse::<u64>).map(u128::from);
        if let [database, keys, expires, ttl, hashes] = numbers.collect::<Vec<_>>()[..] {
            for (sum, own) in
                sums.entry(database).or_default().iter_mut().zip([keys, expires, expires * ttl, hashes])
            {
                *sum = sum.saturating_add(own);
            }
        }
    }
    let line = |(database, [keys, expires, ttls, hashes]): (u128, [u128; 4])| {
        format!(
            "db{database}:keys={keys},expires={expires},avg_ttl={},subexpiry={hashes}\r\n",
            ttls / expires.max(1)
        )
    };
    format!("{start}{KEYSPACE}{}", sums.into_iter().map(line).collect::<String>())
}

/// Keeps the first line of each proxy's client. Direct clients of two shards may share an id.
fn distinct_clients(lines: &str) -> String {
    let mut seen = BTreeSet::new();
    let id = |line: &str| line.strip_prefix("id=")?.split(' ').next()?.parse::<u64>().ok();
    let is_new = |line: &&str| id(line).is_none_or(|id| !PROXY_CLIENT_IDS.contains(&id) || seen.insert(id));
    lines.split_inclusive('\n').filter(is_new).collect()
}

/// The text of a bulk string, or of a verbatim string.
fn text(reply: &[u8]) -> String {
    let reply = String::from_utf8_lossy(reply);
    let text = reply.split_once("\r\n").and_then(|(_, rest)| rest.strip_suffix("\r\n")).unwrap_or_default();
    text.strip_prefix("txt:").unwrap_or(text).to_string()
}

/// A string of the same type as `model`.
fn with_text(model: &[u8], text: &str) -> Bytes {
    match model[0] {
        b'=' => format!("={}\r\ntxt:{text}\r\n", text.len() + 4).into(),
        _ => format!("${}\r\n{text}\r\n", text.len()).into(),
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
    let common = &words[1 + keys(words).map(<[_]>::len).sum::<usize>()..];
    parts.values_mut().for_each(|(part, _)| part.extend_from_slice(common));
    let (parts, positions): (_, Vec<_>) = parts.into_values().unzip();
    (parts, positions.concat())
}

/// Combines the replies to the parts of a command. `positions` are those of [`split`].
pub(super) fn join(policy: ResponsePolicy, pieces: &[Piece], positions: &[usize], writes: bool) -> Bytes {
    const PARTIAL: Bytes = Bytes::from_static(
        b"-UNKNOWN the proxy has split the command by slots, and only some parts may have been executed: \
          look at the data, or retry the command\r\n",
    );
    if let Some(failed) = pieces.iter().find(|piece| is_error(&piece.reply)) {
        return if writes && may_have_changed(pieces) { PARTIAL } else { failed.reply.clone() };
    }
    if policy != ResponsePolicy::Concatenate {
        return combine(policy, pieces, &[], 0);
    }
    let values = pieces.iter().flat_map(|piece| elements(&piece.reply));
    let ordered: BTreeMap<_, _> = positions.iter().zip(values).collect();
    array(&ordered.into_values().collect::<Vec<_>>())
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
    let spec = registry::find(&words[0]);
    let width = spec.and_then(Spec::arguments_per_key);
    let end = spec.zip(width).map(|(spec, width)| 1 + spec.keys_of(&words[1..]).count() * width);
    end.and_then(|end| words.get(1..end)).unwrap_or_default().chunks(width.unwrap_or(1))
}

fn may_have_changed(pieces: &[Piece]) -> bool {
    pieces.iter().any(|piece| !is_error(&piece.reply) || code(&piece.reply) == Some(ErrorCode::Unknown))
}

/// The proxy's own error isn't quoted, because some clients retry a request at its words.
fn partial_change(failed: &Piece) -> Bytes {
    let what = match failed.is_own {
        true => "gave no result".to_string(),
        false => format!("answered \"{}\"", String::from_utf8_lossy(&failed.reply[1..]).trim_end()),
    };
    let shard = failed.shard;
    Bytes::from(format!(
        "-UNKNOWN only some shards may have executed the command, because shard {shard} {what}; once `pontoon \
         status` shows that all shards work, retry it\r\n"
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
