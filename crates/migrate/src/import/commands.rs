//! Translates commands from a replication stream or append-only file into operations.
//!
//! Redis has already made these commands deterministic, for example by replacing `SPOP` with `SREM`
//! and a script with its effects, so most pass through unchanged. `docs/internals/formats.md` lists
//! the exceptions.

mod excluded;

use std::mem;

use bytes::{Buf, Bytes, BytesMut};
use pontoon_kv::{
    Database, Encoding,
    rdb::{Malformed, StreamPart},
    registry,
};
use pontoon_resp::{Reply, ReplyLimits, ReplyParser, parse_integer};

use super::{
    Filter, bloom,
    doubts::Doubt,
    input::Fault,
    values::{self, Key, PIECE_BYTES, PIECE_WEIGHT},
    writer::{Emit, Operation, shown},
};
use crate::pages::streams::StreamId;

pub(crate) type Words = Vec<Bytes>;

const NO_COMMAND: Malformed = Malformed::Bytes("expected a command");

/// Unsupported write commands whose only key is their first argument. `--skip` can't exclude other
/// unknown commands, because their keys can't be determined.
const FOREIGN_WITH_ONE_KEY: &str = "ardel ardelrange arinsert armset arring arseek arset vadd vrem vsetattr \
    cf.add cf.addnx cf.compact cf.del cf.insert cf.insertnx cf.loadchunk cf.reserve cms.incrby cms.initbydim \
    cms.initbyprob ft.sugadd ft.sugdel tdigest.add tdigest.create tdigest.reset topk.add topk.incrby \
    topk.reserve ts.add ts.alter ts.create ts.decrby ts.del ts.incrby";
/// The other write commands that only touch keys of unsupported types.
const FOREIGN_WITH_SEVERAL_KEYS: &str = "cms.merge tdigest.merge ts.createrule ts.deleterule ts.madd";

/// The names under which RediSearch replicates changes to indexes, and their public names.
const INDEX_COMMANDS: [(&str, &str); 6] = [
    ("ft._createifnx", "FT.CREATE"),
    ("ft._alterifnx", "FT.ALTER"),
    ("ft._dropindexifx", "FT.DROPINDEX"),
    ("ft._dropifx", "FT.DROP"),
    ("ft._aliasaddifnx", "FT.ALIASADD"),
    ("ft._aliasdelifx", "FT.ALIASDEL"),
];

/// An incremental parser for records, each of which is a command or a transaction.
pub(crate) struct CommandReader {
    parser: ReplyParser,
    buffer: BytesMut,
    /// Offset after the buffer.
    end: u64,
    /// Whether the parser has a part of a command.
    is_in_command: bool,
    transaction: Option<Vec<Words>>,
}

impl CommandReader {
    pub(crate) fn new(offset: u64) -> CommandReader {
        let limits = ReplyLimits {
            bulk_bytes_max: u32::MAX as usize,
            reply_bytes_max: u32::MAX as usize,
            elements_max: u32::MAX as usize,
            ..ReplyLimits::default()
        };
        let parser = ReplyParser::new(limits);
        CommandReader {
            parser,
            buffer: BytesMut::new(),
            end: offset,
            is_in_command: false,
            transaction: None,
        }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
        self.end += bytes.len() as u64;
    }

    /// Offset after the bytes that have been parsed.
    pub(crate) fn offset(&self) -> u64 {
        self.end - self.buffer.len() as u64
    }

    /// Whether all bytes so far belong to whole records.
    pub(crate) fn is_at_end(&self) -> bool {
        self.buffer.is_empty() && !self.is_in_command && self.transaction.is_none()
    }

    /// Returns the next record's commands without `MULTI` and `EXEC`, or `None` if more input is
    /// needed.
    pub(crate) fn next_record(&mut self) -> Result<Option<Vec<Words>>, Fault> {
        while let Some(words) = self.next_command()? {
            match &mut self.transaction {
                None if words[0].eq_ignore_ascii_case(b"multi") => self.transaction = Some(Vec::new()),
                None => return Ok(Some(vec![words])),
                Some(_) if words[0].eq_ignore_ascii_case(b"exec") => return Ok(self.transaction.take()),
                Some(commands) => commands.push(words),
            }
        }
        Ok(None)
    }

    fn next_command(&mut self) -> Result<Option<Words>, Fault> {
        while !self.is_in_command {
            match (self.buffer.first(), self.buffer.iter().take(1024).position(|byte| *byte == b'\n')) {
                (Some(b'*'), _) => self.is_in_command = true,
                // An append-only file may have lines such as `#TS:1700000000`.
                (Some(b'#'), Some(end)) => self.buffer.advance(end + 1),
                (None | Some(b'#'), None) if self.buffer.len() < 1024 => return Ok(None),
                _ => return Err(NO_COMMAND.into()),
            }
        }
        let Some(value) = self.parser.parse(&mut self.buffer).map_err(|_| NO_COMMAND)? else {
            return Ok(None);
        };
        self.is_in_command = false;
        let word = |value| if let Reply::Bytes(word) = value { Ok(word) } else { Err(NO_COMMAND.into()) };
        match value {
            Reply::Array(words) if !words.is_empty() => {
                words.into_iter().map(word).collect::<Result<_, _>>().map(Some)
            }
            _ => Err(NO_COMMAND.into()),
        }
    }
}

/// Rewrites the commands of one source, in order.
pub(crate) struct Translator<'a> {
    pub(crate) filter: &'a Filter,
    /// The selected database.
    pub(crate) database: u64,
    /// Unix time at which the command arrived, in milliseconds. Redis 6.2 sends relative times.
    pub(crate) arrival_ms: u64,
    pub(super) bloom_defaults: bloom::Defaults,
}

impl Translator<'_> {
    /// Emits the operations of a command, which has at least a name. If `--skip-unsupported` leaves
    /// it out, returns a description for the report.
    pub(crate) fn translate(&mut self, words: Words, emit: Emit) -> Result<Option<String>, Fault> {
        let filter = self.filter;
        match self.rewrite(words, &mut |operation| emit(renumbered(operation, filter))) {
            Err(Fault::Foreign(description)) => Ok(Some(description)),
            result => result.map(|()| None),
        }
    }

    /// Like [`Translator::translate`], but returns [`Fault::Foreign`] for a command to leave out.
    fn rewrite(&mut self, mut words: Words, emit: Emit) -> Result<(), Fault> {
        use_public_name(&mut words);
        let name = words[0].to_ascii_lowercase();
        match (&name[..], &words[1..]) {
            (b"ping" | b"replconf" | b"publish" | b"spublish" | b"pfdebug", _) => return Ok(()),
            (b"select", [number]) => return unsigned(number).map(|number| self.database = number),
            (b"function", _) if self.filter.skips_functions => return Ok(()),
            // These concern no single database.
            (b"flushall" | b"function" | b"script", _) => return Ok(emit(Operation::new(0, words))?),
            (b"swapdb", [first, second]) => {
                let is_skipped = |number| unsigned(number).map(|number| self.filter.skips_database(number));
                return match (is_skipped(first)?, is_skipped(second)?) {
                    (true, true) => Ok(()),
                    (false, false) => Ok(emit(Operation::new(0, words))?),
                    _ => Err(mixed(&words)),
                };
            }
            (b"restore-asking", _) => words[0] = "RESTORE".into(),
            _ => {}
        }
        remove_redundant_options(&name, &mut words);
        let Some(mut words) = excluded::remove(self.filter, self.database, &name, words)? else {
            return Ok(());
        };
        let name = words[0].to_ascii_lowercase();
        if self.filter.target(self.database) >= Database::COUNT.into() {
            return Err(unfit(
                &words,
                "Pontoon supports only databases 0 to 15: select from those with --databases",
            ));
        }
        if self.filter.skips_unsupported {
            if is_foreign(&name) {
                return Err(Fault::Foreign(format!("the command {}", shown(&words[..1]))));
            }
            if let Some(operations) = self.despite_skipped_keys(&name, &mut words)? {
                return Ok(operations.into_iter().try_for_each(emit)?);
            }
        }
        match &name[..] {
            b"restore" => return self.restore(&words, emit),
            b"bf.add" | b"bf.madd" | b"bf.insert" => {
                return Ok(bloom::add(self.database, words, self.bloom_defaults, emit)?);
            }
            b"bf.reserve" => return Ok(emit(bloom::reserve(self.database, words, self.bloom_defaults))?),
            b"bf.loadchunk" => return Ok(emit(bloom::load_chunk(self.database, words))?),
            b"xadd" | b"xtrim" => {
                // The source names the id of each entry that it adds. Redis 8.8 also sends an XADD
                // that it has recognized as a duplicate, and that one still has its `*`.
                let id = remove_limit(&mut words);
                let is_idempotent = |word: &Bytes| word.to_ascii_lowercase().starts_with(b"idmp");
                if words.get(id).is_some_and(|id| id == "*") && words[2..id].iter().any(is_idempotent) {
                    return Ok(());
                }
            }
            // Valkey 9.2 has `REPLACE`, and sends the command only if the key has moved.
            b"move" if words.len() == 4 && words[3].eq_ignore_ascii_case(b"replace") => {
                words.pop();
                emit(Operation::new(unsigned(&words[2])?, vec!["DEL".into(), words[1].clone()]))?;
            }
            b"xidmprecord" => words = remembered(&words).ok_or(NO_COMMAND)?,
            b"set" | b"setex" | b"psetex" | b"expire" | b"pexpire" => self.make_absolute(&name, &mut words),
            // A script would see a different time and random numbers here. Redis 5.0 and later
            // replicate its effects instead.
            b"eval" | b"evalsha" => {
                return Err(unfit(
                    &words[..1],
                    "a script can't be replayed deterministically: set lua-replicate-commands yes, or \
                     use an RDB file",
                ));
            }
            // The source sends it only if the condition has held.
            b"msetnx" => words[0] = "MSET".into(),
            _ if registry::find(&name).is_none() => {
                let advice = if has_one_key(&name) {
                    "exclude its key with --skip, or use --skip-unsupported"
                } else if is_foreign(&name) {
                    "its keys are unknown, so use --skip-unsupported"
                } else {
                    "its keys are unknown, so stop sending it, or import an RDB file"
                };
                return Err(unfit(&words, &format!("Pontoon doesn't support this command: {advice}")));
            }
            _ => {}
        }
        let doubt = (self.filter.skips_unsupported && keeps_ttl(&name, &words)).then_some(Doubt::SkippedTtl);
        split(&name, words)
            .try_for_each(|words| Ok(emit(Operation { doubt, ..Operation::new(self.database, words) })?))
    }

    /// Adapts a command whose effect depends on a key that exists in the source, but may have been
    /// skipped because of its type. Returns its operations, unless it's enough to change `words`.
    ///
    /// This doesn't look at which keys were skipped, because a resumed import wouldn't know them.
    /// It relies on the source replicating these commands only if they have taken effect.
    fn despite_skipped_keys(&self, name: &[u8], words: &mut Words) -> Result<Option<Vec<Operation>>, Fault> {
        let delete = |database, key: &Bytes| Operation::new(database, vec!["DEL".into(), key.clone()]);
        let options = match (name, &words[1..]) {
            (b"rename" | b"renamenx", [from, to]) if from == to => return Ok(Some(Vec::new())),
            (b"rename" | b"renamenx", [_, to]) => {
                let rename = Operation { may_fail: true, ..Operation::new(self.database, words.clone()) };
                return Ok(Some(vec![delete(self.database, to), rename]));
            }
            (b"copy", args @ [_, to, ..]) => {
                let database = other_database(name, args)?.unwrap_or(self.database);
                return Ok(Some(vec![delete(database, to), Operation::new(self.database, words.clone())]));
            }
            (b"set", _) => 3,
            (b"msetex", [count, ..]) => (unsigned(count)? as usize).saturating_mul(2).saturating_add(2),
            _ => return Ok(None),
        };
        if let Some(at) = words.iter().skip(options).position(|word| word.eq_ignore_ascii_case(b"xx")) {
            // After `IFEQ` or `IFNE`, it's a value.
            if at == 0 || !words[options + at - 1].to_ascii_lowercase().starts_with(b"if") {
                words.remove(options + at);
            }
        }
        Ok(None)
    }

    /// Translates `RESTORE` like a snapshot key, because the payload may be too large for one
    /// command.
    fn restore(&self, words: &Words, emit: Emit) -> Result<(), Fault> {
        let [_, name, ttl, payload, options @ ..] = &words[..] else { return Err(NO_COMMAND.into()) };
        let (mut input, value_type, version) = values::open_payload(payload)?;
        let is_absolute = options.iter().any(|option| option.eq_ignore_ascii_case(b"absttl"));
        let base_ms = if is_absolute { 0 } else { self.arrival_ms };
        let expiry_ms = Some(unsigned(ttl)?).filter(|ttl| *ttl > 0).map(|ttl| ttl.saturating_add(base_ms));
        let database = self.database;
        let name = name.clone();
        let key = Key { database, name, value_type, version, expiry_ms, replaces: true };
        match values::operations(&mut input, &key, emit).map_err(|fault| fault.in_version(version)) {
            Err(fault @ Fault::Foreign(_)) if self.filter.skips_unsupported => {
                // The value may have replaced one that was imported.
                emit(Operation::new(database, vec!["DEL".into(), key.name]))?;
                Err(fault)
            }
            Err(fault @ (Fault::Foreign(_) | Fault::Unfit(_))) => Err(unfit(words, &fault.to_string())),
            result => result,
        }
    }

    /// Converts a relative TTL to an absolute expiry time. The TTL counts from the command's
    /// arrival, because the cluster may apply it much later.
    fn make_absolute(&self, name: &[u8], words: &mut Words) {
        if let (b"setex" | b"psetex", [_, key, ttl, value]) = (name, &words[..]) {
            let unit = if name == b"setex" { "EX" } else { "PX" };
            *words = vec!["SET".into(), key.clone(), value.clone(), unit.into(), ttl.clone()];
        }
        // The index of the word to replace, the index of the TTL, and the replacement word.
        let (at, time, absolute) = match name {
            b"expire" | b"pexpire" => (0, 2, "PEXPIREAT"),
            _ if words.len() == 5 => (3, 4, "PXAT"),
            _ => return,
        };
        let scale = match &words[at].to_ascii_lowercase()[..] {
            b"ex" | b"expire" => 1000,
            b"px" | b"pexpire" => 1,
            _ => return,
        };
        if let Some(ttl) = words.get(time).and_then(|ttl| parse_integer(ttl)) {
            let expiry_ms = ttl.saturating_mul(scale).saturating_add_unsigned(self.arrival_ms);
            words[at] = absolute.into();
            words[time] = expiry_ms.to_string().into();
        }
    }
}

/// Rewrites one of RediSearch's internal commands, whose names begin with `_` in Redis 8.
fn use_public_name(words: &mut Words) {
    let name = words[0].strip_prefix(b"_").unwrap_or(&words[0]);
    match INDEX_COMMANDS.iter().find(|(internal, _)| name.eq_ignore_ascii_case(internal.as_bytes())) {
        // The source replicates the deletion of each document separately.
        Some(_) if words.len() == 3 && words[2] == "_FORCEKEEPDOCS" => {
            *words = vec!["FT.DROPINDEX".into(), words[1].clone()]
        }
        Some((_, public)) => words[0] = Bytes::from(*public),
        None if words[0].starts_with(b"_FT.") => words[0].advance(1),
        None => {}
    }
}

/// Removes the options that only Redis 8.8 accepts and replicates: `XX` next to a comparison in
/// `SET`, and an expiry time of `MSETEX` that a later one overrides.
fn remove_redundant_options(name: &[u8], words: &mut Words) {
    let first = match (name, words.get(1).and_then(|count| unsigned(count).ok())) {
        (b"set", _) if words.len() > 5 => 3,
        (b"msetex", Some(count)) => (count as usize).saturating_mul(2).saturating_add(2).min(words.len()),
        _ => return,
    };
    let is_among =
        |word: &Bytes, names: &str| names.split(' ').any(|name| word.eq_ignore_ascii_case(name.as_bytes()));
    let (comparisons, times) = ("ifeq ifne ifdeq ifdne", "ex px exat pxat");
    let mut options = Vec::new();
    let mut rest = words.split_off(first).into_iter();
    while let Some(option) = rest.next() {
        let has_value = is_among(&option, comparisons) || is_among(&option, times);
        options.push((option, has_value.then(|| rest.next()).flatten()));
    }
    let compares = options.iter().any(|(option, _)| is_among(option, comparisons));
    let last_time = options.iter().rposition(|(option, _)| is_among(option, times));
    for (at, (option, value)) in options.into_iter().enumerate() {
        let is_overridden = is_among(&option, times) && Some(at) != last_time;
        // The source sends the command only if its conditions have held.
        let is_implied = compares && is_among(&option, "nx xx");
        if !is_overridden && !is_implied {
            words.extend([option].into_iter().chain(value));
        }
    }
}

fn has_one_key(name: &[u8]) -> bool {
    FOREIGN_WITH_ONE_KEY.split(' ').any(|known| known.as_bytes() == name)
}

/// Whether the command only changes keys of unsupported types.
fn is_foreign(name: &[u8]) -> bool {
    has_one_key(name) || FOREIGN_WITH_SEVERAL_KEYS.split(' ').any(|known| known.as_bytes() == name)
}

/// Whether the command can replace a value of any type, but keep its TTL.
fn keeps_ttl(name: &[u8], words: &[Bytes]) -> bool {
    matches!(name, b"set" | b"msetex")
        && words.iter().skip(3).any(|word| word.eq_ignore_ascii_case(b"keepttl"))
}

/// Returns the database that a `MOVE` or `COPY` names.
fn other_database(name: &[u8], args: &[Bytes]) -> Result<Option<u64>, Fault> {
    database_arguments(name, args).last().map(|at| unsigned(&args[*at])).transpose()
}

/// Returns the positions of the arguments that are database numbers.
fn database_arguments(name: &[u8], args: &[Bytes]) -> Vec<usize> {
    let is = |other: &str| name.eq_ignore_ascii_case(other.as_bytes());
    match args.len() {
        2 if is("swapdb") => vec![0, 1],
        2 | 3 if is("move") => vec![1],
        len if is("copy") => (3..len).filter(|at| args[at - 1].eq_ignore_ascii_case(b"db")).collect(),
        _ => Vec::new(),
    }
}

/// Replaces the source's database numbers with the cluster's.
fn renumbered(mut operation: Operation, filter: &Filter) -> Operation {
    operation.database = filter.target(operation.database);
    if let [name, args @ ..] = &mut operation.words[..] {
        for at in database_arguments(name, args) {
            if let Ok(number) = unsigned(&args[at]) {
                args[at] = filter.target(number).to_string().into();
            }
        }
    }
    operation
}

/// Returns the payload, if the command is a `RESTORE`.
pub(crate) fn payload_of(words: &[Bytes]) -> Option<&Bytes> {
    let restores =
        [&b"restore"[..], b"restore-asking"].iter().any(|name| words[0].eq_ignore_ascii_case(name));
    words.get(3).filter(|_| restores)
}

/// Returns the fields and values of the new entry, if the translated command is an `XADD`.
pub(crate) fn entry_of(words: &[Bytes]) -> Option<&[Bytes]> {
    let id = words[0].eq_ignore_ascii_case(b"xadd").then(|| remove_limit(&mut words.to_vec()))?;
    words.get(id + 1..)
}

/// Redis replaces `MAXLEN ~ n` by the exact length, but keeps a `LIMIT`, which it accepts only from
/// its master. Returns the index of the first word after the options.
fn remove_limit(words: &mut Words) -> usize {
    let mut at = 2;
    let mut is_exact = true;
    while let [option, value, ..] = &words[at.min(words.len())..] {
        at += match &option.to_ascii_lowercase()[..] {
            b"nomkstream" | b"keepref" | b"delref" | b"acked" => 1,
            b"maxlen" | b"minid" => {
                is_exact = value != "~";
                if value == "~" || value == "=" { 3 } else { 2 }
            }
            b"idmpauto" => 2,
            b"idmp" => 3,
            b"limit" if is_exact => words.drain(at..at + 2).count() - 2,
            b"limit" => 2,
            _ => break,
        };
    }
    at
}

/// Converts `XIDMPRECORD key producer name id`, with which a rewritten append-only file restores an
/// idempotent id.
fn remembered(words: &Words) -> Option<Words> {
    let [_, key, producer, name, id] = &words[..] else { return None };
    let StreamId(id) = StreamId::from_text(id)?;
    let part = StreamPart::Remembered { producer: producer.clone(), name: name.clone(), id };
    Some(vec!["IMPORT".into(), "STREAM".into(), key.clone(), part.encode()])
}

/// Splits a long variadic command into several shorter ones.
fn split(name: &[u8], mut words: Words) -> impl Iterator<Item = Words> + use<> {
    let is_option = |word: &&Bytes| {
        [b"nx", b"xx", b"gt", b"lt", b"ch"].iter().any(|option| word.eq_ignore_ascii_case(*option))
    };
    // The length of the prefix that every command repeats, and the size of an argument group.
    let (head, width) = match name {
        b"del" | b"unlink" => (1, 1),
        b"mset" | b"msetnx" => (1, 2),
        b"json.mset" => (1, 3),
        b"sadd" | b"srem" | b"hdel" | b"zrem" | b"pfadd" | b"xdel" => (2, 1),
        b"lpush" | b"rpush" | b"lpushx" | b"rpushx" => (2, 1),
        b"hset" | b"hmset" => (2, 2),
        b"zadd" if words.len() > 16 => (2 + words.iter().skip(2).take_while(is_option).count(), 2),
        b"xack" => (3, 1),
        _ => (words.len(), 1),
    };
    let rest = words.split_off(head.min(words.len()));
    let mut commands = Vec::new();
    let mut command = words.clone();
    let mut bytes = 0;
    for group in rest.chunks(width) {
        if command.len() >= PIECE_WEIGHT as usize + head || bytes >= PIECE_BYTES {
            commands.push(mem::replace(&mut command, words.clone()));
            bytes = 0;
        }
        bytes += group.iter().map(Bytes::len).sum::<usize>();
        command.extend_from_slice(group);
    }
    commands.into_iter().chain([command])
}

fn unsigned(text: &[u8]) -> Result<u64, Fault> {
    Ok(parse_integer(text).and_then(|number| number.try_into().ok()).ok_or(NO_COMMAND)?)
}

fn mixed(words: &Words) -> Fault {
    unfit(words, "it touches both imported and excluded data: change --skip or --databases")
}

fn unfit(words: &[Bytes], reason: &str) -> Fault {
    Fault::Unfit(format!("{}: {reason}", shown(words)))
}
