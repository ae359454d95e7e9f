//! Copies a source key by key into a command file, for servers that don't allow replicas.
//! `pontoon copy` uses the same scanner.
//!
//! Keys are read at different times, so the copy is only consistent if the source receives no
//! writes.

mod indexes;
mod json;
mod streams;
mod writes;

use std::{collections::BTreeMap, fmt::Display, io::Write, slice::Chunks};

use bytes::{Bytes, BytesMut};
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::{
    EXPIRY_STREAM, ValueType,
    rdb::{self, Input, Malformed},
};
use pontoon_resp::{Reply, encode_request};

use self::writes::Evidence;
use crate::{
    args::{Loss, Losses},
    filter::{Filter, Unsupported},
    pages::{self, Part, Step},
    reader::{Head, Reader, ReportedType, Words, on_key, quoted, words},
    source::Source,
    timers::{self, Mark},
};

/// A key is copied with `DUMP` if it has at most this many elements, or bytes in a string.
const DUMP_ELEMENTS_MAX: i64 = 1000;
const DUMP_TEXT_BYTES_MAX: i64 = 64 << 10;
/// A longer payload is dropped, and its key is read in pages.
const PAYLOAD_BYTES_MAX: usize = 1 << 20;

/// The RDB types that the parser lacks, but whose values ordinary commands read whole: Redis 8.12's
/// sets whose members expire.
const HARMLESS_TYPES: [u8; 2] = [34, 35];

/// Target size of a command, leaving room for one more element within the request limit.
const COMMAND_BYTES: usize = 512 << 10;

/// A sink for the commands that recreate keys. Implementations must preserve their order.
pub(crate) trait Commands {
    fn put(&mut self, request: Words) -> Result<(), Failure>;

    /// Whether the payload of a `RESTORE` may have any size, because an import will split it.
    fn splits_payloads(&self) -> bool {
        false
    }
}

/// Reads keys of the source's selected database.
pub(crate) struct Scanner<'a> {
    pub(crate) reader: Reader,
    progress: &'a Progress,
    /// If not set, all keys are read with ordinary commands.
    trusts_dump: bool,
    pub(crate) losses: Losses,
}

struct CommandFile<'a> {
    out: &'a mut dyn Write,
    encoded: BytesMut,
}

impl Commands for CommandFile<'_> {
    fn put(&mut self, request: Words) -> Result<(), Failure> {
        self.encoded.clear();
        encode_request(&request, &mut self.encoded);
        self.out.write_all(&self.encoded).map_err(cannot_write)
    }

    fn splits_payloads(&self) -> bool {
        true
    }
}

fn cannot_write(error: std::io::Error) -> Failure {
    Failure::new(format_args!("cannot write the copy of the source: {error}; choose another --spool"))
}

/// Writes commands that create the source's functions, indexes and wanted keys, like an append-only
/// file. They may create a key twice. `out` should be buffered. Returns what the copy lacks.
pub(crate) fn copy(source: &Source, filter: &Filter, out: &mut impl Write) -> Result<Losses, Failure> {
    let mut reader = Reader::of_source(source)?;
    if reader.is_shard()? {
        return Err(Failure::new(match reader.is_pontoon()? {
            true => {
                format!("{source} is sharded: run its own build's `pontoon export`, and import that file")
            }
            false => format!(
                "{source} is part of a Redis Cluster: import the RDB files of all its shards together"
            ),
        }));
    }
    if reader.info("replication")?.get("master_link_status").is_some_and(|link| link == "down") {
        return Err(Failure::new(format_args!(
            "{source} is a replica that has lost its master: scan the master"
        )));
    }
    let databases = reader.databases(&filter.sources())?;
    let progress =
        Progress::new("scanning", Some(databases.values().sum()).filter(|keys| *keys > 0), Unit::Items);
    let recording = timers::recording_databases(&mut reader)?;
    let before = Evidence::read(&mut reader, filter)?;
    let mut commands = CommandFile { out, encoded: BytesMut::new() };
    let mut copied = 0;
    let mut unsupported = Unsupported::default();
    let mut scanner = Scanner::new(reader, &progress)?;
    match scanner.reader.libraries() {
        Ok(libraries) => {
            for code in libraries.into_values() {
                commands.put([words(&["FUNCTION", "LOAD", "REPLACE"]), vec![code]].concat())?;
            }
        }
        Err(_) if filter.skips_functions => {}
        Err(failure) => scanner.lose(Loss::Functions, format_args!("functions are skipped: {failure}")),
    }
    if scanner.reader.info("keydb").is_ok_and(|fields| fields.contains_key("mvcc_depth")) {
        scanner.lose(
            Loss::Ttls,
            "a scan can't read TTLs set by KeyDB's EXPIREMEMBER, so those members never expire",
        );
    }
    indexes::copy(&mut scanner, filter, &mut commands)?;
    for database in databases.into_keys().filter(|database| !filter.skips_database(*database)) {
        scanner.reader.select(database)?;
        commands.put(words(&["SELECT", &database.to_string()]))?;
        let mark =
            recording.contains(&database).then(|| scanner.mark_timers(filter, database)).transpose()?;
        let mut cursor = Some("0".to_string());
        while cursor.is_some() {
            let mut keys = scanner.reader.scan(&mut cursor)?;
            copied += keys.len() as u64;
            keys.retain(|key| !filter.skips(database, key));
            let mut found = scanner.find(keys)?;
            found.retain(|(_, head)| match &head.kind {
                ReportedType::Foreign(name) if filter.skips_unsupported => {
                    unsupported.add(&format!("a value of the type {name}"));
                    false
                }
                _ => true,
            });
            copy_keys(&mut scanner, &mut commands, database, found)?;
            progress.set(copied);
        }
        if let Some(mark) = mark {
            scanner.report_timers(mark, filter, database)?;
        }
    }
    if !unsupported.is_empty() {
        progress.println(&format!("warning: {unsupported}"));
    }
    filter.warn_of_unused_patterns();
    let doubt = match Evidence::read(&mut scanner.reader, filter)?.shows_writes_since(&before) {
        Some(false) => None,
        Some(true) => Some("may have received writes during the scan, so the copy may be incomplete"),
        None => {
            Some("doesn't show COMMAND or INFO commandstats, so writes during the scan can't be ruled out")
        }
    };
    if let Some(doubt) = doubt {
        scanner.lose(Loss::Writes, format_args!("{source} {doubt}: stop all writers"));
    }
    commands.out.flush().map_err(cannot_write)?;
    Ok(scanner.losses)
}

/// Copies some keys of the selected database.
fn copy_keys(
    scanner: &mut Scanner,
    commands: &mut CommandFile,
    database: u64,
    found: Vec<(Bytes, Head)>,
) -> Result<(), Failure> {
    let others =
        scanner.dump_small(found, |restore| commands.put([restore, words(&["REPLACE"])].concat()))?;
    let keys: Vec<Bytes> = others.iter().map(|(key, _)| key.clone()).collect();
    keys.iter().try_for_each(|key| commands.put(on_key("DEL", key, &[])))?;
    let failures = scanner.read_pages(&others, &keys, commands)?;
    // Set the expiry last, or the key could expire midway and be partially recreated.
    for (key, expiry) in others.iter().filter_map(|(key, head)| Some((key, head.expiry?))) {
        commands.put(on_key("PEXPIREAT", key, &[expiry.to_string().as_bytes()]))?;
    }
    for (index, reason) in failures {
        if !scanner.is_gone(&keys[index])? {
            return Err(Failure::new(format_args!(
                "cannot copy the key {} of database {database} ({reason}): stop all writes to the \
                 source, or exclude the key with --skip",
                quoted(&keys[index]),
            )));
        }
        commands.put(on_key("DEL", &keys[index], &[]))?;
    }
    Ok(())
}

impl Scanner<'_> {
    pub(crate) fn new(mut reader: Reader, progress: &Progress) -> Result<Scanner<'_>, Failure> {
        let trusts_dump = reader.product()?.has_exact_dumps();
        Ok(Scanner { reader, progress, trusts_dump, losses: Losses::new() })
    }

    /// Like [`Scanner::new`], for a reader that is known to be Pontoon's.
    pub(crate) fn of_pontoon(reader: Reader, progress: &Progress) -> Scanner<'_> {
        Scanner { reader, progress, trusts_dump: true, losses: Losses::new() }
    }

    fn lose(&mut self, loss: Loss, text: impl Display) {
        self.losses.insert(loss);
        self.progress.println(&format!("warning: {text}"));
    }

    /// Like [`Scanner::lose`], for something that many keys may have.
    fn lose_once(&mut self, loss: Loss, key: &[u8], text: &str) {
        if !self.losses.contains(&loss) {
            self.lose(loss, format_args!("the key {}, and all others like it: {text}", quoted(key)));
        }
    }

    /// Waits for overdue timers, and returns the point after which a scan may miss their records.
    fn mark_timers(&mut self, filter: &Filter, database: u64) -> Result<Mark, Failure> {
        let before = Mark::at_end(&mut self.reader)?;
        timers::await_backlog(&mut self.reader, self.progress)?;
        if filter.skips(database, EXPIRY_STREAM.as_bytes()) {
            Ok(before)
        } else {
            Mark::at_end(&mut self.reader)
        }
    }

    fn report_timers(&mut self, mark: Mark, filter: &Filter, database: u64) -> Result<(), Failure> {
        timers::await_backlog(&mut self.reader, self.progress)?;
        let mut fired = 0;
        mark.visit_later(&mut self.reader, |key| fired += u64::from(!filter.skips(database, key)))?;
        if fired > 0 {
            let advice = "may never fire in the cluster: `pontoon export` keeps every timer";
            self.lose(
                Loss::Timers,
                format_args!("{fired} timers of database {database} fired during the scan, and {advice}"),
            );
        }
        Ok(())
    }

    /// Emits commands that recreate the `found` keys under `names`, without expiry times. Returns
    /// the index and error for each key that couldn't be read.
    pub(crate) fn read_pages(
        &mut self,
        found: &[(Bytes, Head)],
        names: &[Bytes],
        commands: &mut dyn Commands,
    ) -> Result<BTreeMap<usize, String>, Failure> {
        let mut steps = Vec::new();
        let mut failures = BTreeMap::new();
        for (index, (key, head)) in found.iter().enumerate() {
            let failure = match head.kind.value_type() {
                None => Some(format!("unsupported type {}", head.kind.name())),
                Some(ValueType::Stream) => streams::copy(self, key, &names[index], commands)?,
                Some(
                    ValueType::String
                    | ValueType::Hash
                    | ValueType::List
                    | ValueType::Set
                    | ValueType::SortedSet
                    | ValueType::Json
                    | ValueType::Bloom,
                ) => {
                    steps.extend(Step::first(&head.kind).into_iter().map(|step| (index, step)));
                    None
                }
            };
            failures.extend(failure.map(|reason| (index, reason)));
        }
        let keys: Vec<Bytes> = found.iter().map(|(key, _)| key.clone()).collect();
        let mut with_expiring_members = None;
        pages::read(&mut self.reader, &keys, steps, |index, part| match part {
            Part::MemberExpiries => {
                with_expiring_members.get_or_insert(&keys[index]);
                Ok(())
            }
            Part::Failed(reason) => {
                failures.insert(index, reason);
                Ok(())
            }
            part => put_part(commands, &names[index], &found[index].1.kind, part),
        })?;
        if let Some(key) = with_expiring_members {
            self.lose_once(Loss::Ttls, key, "Pontoon has no TTLs for members, so they never expire");
        }
        Ok(failures)
    }

    /// Returns the keys that still exist, with their heads.
    pub(crate) fn find(&mut self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Head)>, Failure> {
        let heads = self.reader.heads(&keys)?;
        Ok(keys.into_iter().zip(heads).filter_map(|(key, head)| Some((key, head?))).collect())
    }

    /// Visits the `RESTORE` of each small key whose `DUMP` works. Returns the other keys.
    pub(crate) fn dump_small(
        &mut self,
        keys: Vec<(Bytes, Head)>,
        mut visit: impl FnMut(Words) -> Result<(), Failure>,
    ) -> Result<Vec<(Bytes, Head)>, Failure> {
        if !self.trusts_dump {
            return Ok(keys);
        }
        let size = |head: &Head| match head.kind {
            ReportedType::Native(value_type) => match value_type {
                ValueType::String => ("STRLEN", DUMP_TEXT_BYTES_MAX),
                ValueType::Hash => ("HLEN", DUMP_ELEMENTS_MAX),
                ValueType::List => ("LLEN", DUMP_ELEMENTS_MAX),
                ValueType::Set => ("SCARD", DUMP_ELEMENTS_MAX),
                ValueType::SortedSet => ("ZCARD", DUMP_ELEMENTS_MAX),
                ValueType::Stream => ("XLEN", DUMP_ELEMENTS_MAX),
                // The text of `JSON.GET` is the same in all versions, unlike the dump.
                ValueType::Json => ("EXISTS", 0),
                // Even an empty filter can have gigabytes.
                ValueType::Bloom => ("EXISTS", 0),
            },
            // Dump other types, so that the import can report them by name.
            ReportedType::Bitmap | ReportedType::Foreign(_) => ("EXISTS", 1),
        };
        let sizes = self.reader.replies(keys.iter().map(|(key, head)| on_key(size(head).0, key, &[])))?;
        let mut small = Vec::new();
        let mut others = Vec::new();
        for ((key, head), found) in keys.into_iter().zip(sizes) {
            let is_small = matches!(found, Reply::Integer(found) if found <= size(&head).1);
            if is_small { &mut small } else { &mut others }.push((key, head));
        }
        let mut with_unknown_type = None;
        self.reader.pipeline(small.iter().map(|(key, _)| on_key("DUMP", key, &[])), |index, reply| {
            let (key, head) = &small[index];
            match reply {
                Reply::Bytes(payload)
                    if payload.len() <= PAYLOAD_BYTES_MAX && is_readable(&payload)
                        || matches!(head.kind, ReportedType::Foreign(_)) =>
                {
                    let expiry = head.expiry.unwrap_or(0).to_string();
                    visit(on_key("RESTORE", key, &[expiry.as_bytes(), &payload, b"ABSTTL"]))
                }
                Reply::Nil => Ok(()),
                reply => {
                    if matches!(reply, Reply::Bytes(payload) if has_unknown_type(&payload)) {
                        with_unknown_type.get_or_insert(key);
                    }
                    others.push((key.clone(), head.clone()));
                    Ok(())
                }
            }
        })?;
        if let Some(key) = with_unknown_type {
            let text = "its encoding is unknown, so it may have data that ordinary commands don't show";
            self.lose_once(Loss::Encodings, key, text);
        }
        Ok(others)
    }

    /// Whether a key has expired since it was found.
    pub(crate) fn is_gone(&mut self, key: &Bytes) -> Result<bool, Failure> {
        Ok(self.reader.heads(std::slice::from_ref(key))?[0].is_none())
    }
}

/// Whether the RDB parser understands a payload. A newer Redis may add encodings for existing
/// types.
fn is_readable(payload: &Bytes) -> bool {
    rdb::unseal(payload).is_some_and(|(mut input, version)| {
        let read = input.byte().and_then(|value_type| {
            rdb::read_value(&mut input, value_type, version, &mut |_, part| match part {
                rdb::Part::Unusable(..) | rdb::Part::Foreign(_) => Err(Malformed::Type(value_type, version)),
                _ => Ok(()),
            })
        });
        read.is_ok() && input.is_empty()
    })
}

fn has_unknown_type(payload: &Bytes) -> bool {
    rdb::unseal(payload).is_some_and(|(mut input, version)| {
        let read =
            input.byte().and_then(|kind| rdb::read_value(&mut input, kind, version, &mut |_, _| Ok(())));
        matches!(read, Err(Malformed::Type(kind, _)) if !HARMLESS_TYPES.contains(&kind))
    })
}

/// Writes the commands that add a part to any value but a stream.
fn put_part(
    commands: &mut dyn Commands,
    key: &Bytes,
    kind: &ReportedType,
    part: Part,
) -> Result<(), Failure> {
    match part {
        Part::Text(0, bytes) => commands.put(on_key("SET", key, &[&bytes])),
        Part::Text(offset, bytes) => extend_text(commands, key, offset, &bytes),
        Part::Json(start, text) => json::put(commands, key, start, &text),
        Part::BloomHeader(header) => commands.put(pages::bloom::create(key, &header)),
        Part::BloomBits(offset, bytes) => {
            pages::bloom::load(key, offset, &bytes).try_for_each(|words| commands.put(words))
        }
        Part::Elements(mut elements) => match kind.value_type() {
            Some(ValueType::Hash) => put_all(commands, "HSET", key, elements.chunks(2)),
            Some(ValueType::List) => put_all(commands, "RPUSH", key, elements.chunks(1)),
            Some(ValueType::Set) => put_all(commands, "SADD", key, elements.chunks(1)),
            Some(ValueType::SortedSet) => {
                elements.as_chunks_mut::<2>().0.iter_mut().for_each(|pair| pair.swap(0, 1));
                put_all(commands, "ZADD", key, elements.chunks(2))
            }
            Some(ValueType::String | ValueType::Stream | ValueType::Json | ValueType::Bloom) | None => {
                unreachable!("{kind:?} isn't read as elements")
            }
        },
        Part::FieldExpiries { fields, gone } => {
            put_all(commands, "HDEL", key, gone.chunks(1))?;
            fields.iter().try_for_each(|(field, ms)| {
                commands.put(on_key("HPEXPIREAT", key, &[ms.to_string().as_bytes(), b"FIELDS", b"1", field]))
            })
        }
        Part::Entries(_) | Part::Facts(_) | Part::Groups(_) | Part::Consumers(..) | Part::Pending(..) => {
            unreachable!("only a stream has {part:?}")
        }
        Part::MemberExpiries | Part::Failed(_) => unreachable!("the caller handles {part:?}"),
    }
}

/// Adds bytes at the end of a string, whose length is `offset`. A bitmap may be longer than
/// `value-bytes-max`. Only `SETBIT` grows it, and its zeros take no space.
fn extend_text(commands: &mut dyn Commands, key: &Bytes, offset: usize, bytes: &[u8]) -> Result<(), Failure> {
    if !bytes.is_empty() {
        let last_bit = (offset + bytes.len()) * 8 - 1;
        commands.put(on_key("SETBIT", key, &[last_bit.to_string().as_bytes(), b"0"]))?;
    }
    if bytes.iter().any(|byte| *byte != 0) {
        commands.put(on_key("SETRANGE", key, &[offset.to_string().as_bytes(), bytes]))?;
    }
    Ok(())
}

/// Writes as many commands as these elements need. Each element is one or two arguments.
fn put_all(
    commands: &mut dyn Commands,
    name: &'static str,
    key: &Bytes,
    mut elements: Chunks<Bytes>,
) -> Result<(), Failure> {
    while elements.len() > 0 {
        let mut request = on_key(name, key, &[]);
        let mut bytes = 0;
        while bytes < COMMAND_BYTES
            && let Some(element) = elements.next()
        {
            bytes += element.iter().map(Bytes::len).sum::<usize>();
            request.extend_from_slice(element);
        }
        commands.put(request)?;
    }
    Ok(())
}
