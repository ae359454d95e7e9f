//! Reduces a command to its effect on the imported keys.

use bytes::Bytes;
use pontoon_kv::registry;
use pontoon_resp::parse_integer;

use super::{Words, has_one_key, mixed, other_database, unfit, unsigned};
use crate::{filter::Filter, import::input::Fault};

/// Returns a command without excluded keys, or `None` if it changes no imported one. Fails if an
/// imported key depends on excluded data. A source sends a move only if it has taken effect.
pub(super) fn remove(
    filter: &Filter,
    database: u64,
    name: &[u8],
    words: Words,
) -> Result<Option<Words>, Fault> {
    let args = &words[1..];
    let on_key = |command: &'static str, key: &Bytes, rest: &[Bytes]| {
        Ok(Some([&[command.into(), key.clone()], rest].concat()))
    };
    let is_left_out = filter.skips_database(database);
    if other_database(name, args)?.is_some_and(|number| filter.skips_database(number) != is_left_out) {
        return match name {
            _ if is_left_out => Err(mixed(&words)),
            b"move" => on_key("DEL", &args[0], &[]),
            _ => Ok(None),
        };
    }
    if is_left_out && registry::find(name).is_none() && !args.iter().any(may_be_key) {
        let reason = "this unknown command may concern every database, as a renamed FLUSHALL or SWAPDB does";
        return Err(unfit(&words, reason));
    }
    if is_left_out || !filter.has_patterns() {
        return Ok((!is_left_out).then_some(words));
    }
    let keys: Vec<_> =
        match registry::find(name).and_then(|spec| registry::CommandTree::resolve(spec, args).ok()) {
            Some(spec) => spec.named_keys(args).collect(),
            None if has_one_key(name) => args.iter().take(1).collect(),
            None => Vec::new(),
        };
    let is_skipped = |key: &Bytes| filter.skips(database, key);
    let skipped = keys.iter().filter(|key| is_skipped(key)).count();
    if skipped > 0 && (skipped == keys.len() || destination(name, &keys).is_some_and(is_skipped)) {
        return Ok(None);
    }
    // The patterns of `SORT` name further keys.
    let may_name_skipped = |pattern: &Bytes| {
        pattern.iter().position(|byte| *byte == b'*').is_some_and(|end| filter.may_skip_some(&pattern[..end]))
    };
    if name == b"sort" && args.iter().skip(1).any(may_name_skipped) {
        return Err(mixed(&words));
    }
    let imported = |args: &[Bytes], width: usize| -> Words {
        args.chunks(width).filter(|group| !is_skipped(&group[0])).flatten().cloned().collect()
    };
    match (name, args) {
        _ if skipped == 0 => Ok(Some(words)),
        (b"del" | b"unlink", _) => Ok(Some([&words[..1], &imported(args, 1)].concat())),
        (b"mset" | b"msetnx", _) => Ok(Some([&words[..1], &imported(args, 2)].concat())),
        (b"json.mset", _) => Ok(Some([&words[..1], &imported(args, 3)].concat())),
        (b"msetex", [count, rest @ ..]) => {
            let (pairs, options) = rest.split_at(2 * unsigned(count)? as usize);
            let head = [words[0].clone(), (keys.len() - skipped).to_string().into()];
            Ok(Some([&head, &imported(pairs, 2)[..], options].concat()))
        }
        (b"smove", [from, to, member @ ..]) if is_skipped(from) => on_key("SADD", to, member),
        (_, [from, ..]) if is_skipped(from) => Err(mixed(&words)),
        (b"smove", [from, _, member @ ..]) => on_key("SREM", from, member),
        (b"rename" | b"renamenx", [from, _]) => on_key("DEL", from, &[]),
        (b"lmove", [from, _, side, _]) if side.eq_ignore_ascii_case(b"left") => on_key("LPOP", from, &[]),
        (b"lmove" | b"rpoplpush", [from, ..]) => on_key("RPOP", from, &[]),
        _ => Err(mixed(&words)),
    }
}

/// Returns the one key that a command changes, if it only reads the others.
fn destination<'a>(name: &[u8], keys: &[&'a Bytes]) -> Option<&'a Bytes> {
    let at = match name {
        b"bitop" | b"pfmerge" | b"geosearchstore" | b"sdiffstore" | b"sinterstore" | b"sunionstore"
        | b"zdiffstore" | b"zinterstore" | b"zunionstore" | b"zrangestore" => 0,
        b"copy" | b"sort" | b"georadius" | b"georadiusbymember" => 1,
        _ => return None,
    };
    keys.get(at).copied()
}

/// Whether an argument is neither a database's number nor an option of a flush.
fn may_be_key(word: &Bytes) -> bool {
    parse_integer(word).is_none()
        && !word.eq_ignore_ascii_case(b"async")
        && !word.eq_ignore_ascii_case(b"sync")
}
