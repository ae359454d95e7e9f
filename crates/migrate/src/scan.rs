//! Copies a source that accepts no replicas, key by key, to a file of commands.
//!
//! The keys are read at different moments, so the copy is right only while nobody writes.

mod streams;

use std::{collections::BTreeMap, io::Write};

use bytes::{Bytes, BytesMut};
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_resp::{Reply, encode_request};

use crate::{
    filter::Filter,
    pages::{self, Part, Step},
    reader::{Head, Reader, Words, on_key, quoted, words},
    source::Source,
};

/// A key is copied with `DUMP` if it has at most this many elements, or bytes in a string.
const DUMP_ELEMENTS_MAX: i64 = 1000;
const DUMP_TEXT_BYTES_MAX: i64 = 64 << 10;
/// A longer payload is dropped, and its key is read in pages.
const PAYLOAD_BYTES_MAX: usize = 1 << 20;

/// Fields with versions in the `INFO` of Redis, Valkey and Pontoon. Other products add their own.
const KNOWN_VERSIONS: [&str; 4] = ["redis_version", "valkey_version", "pontoon_version", "gcc_version"];

/// The file of commands.
struct Commands<'a> {
    out: &'a mut dyn Write,
    encoded: BytesMut,
}

impl Commands<'_> {
    fn put(&mut self, request: Words) -> Result<(), Failure> {
        self.encoded.clear();
        encode_request(&request, &mut self.encoded);
        self.out.write_all(&self.encoded).map_err(cannot_write)
    }

    /// Writes a command with all these arguments after the key, unless there are none.
    fn put_all(&mut self, command: &'static str, key: &Bytes, rest: Vec<Bytes>) -> Result<(), Failure> {
        if rest.is_empty() { Ok(()) } else { self.put([on_key(command, key, &[]), rest].concat()) }
    }
}

fn cannot_write(error: std::io::Error) -> Failure {
    Failure::new(format_args!("cannot write the copy of the source: {error}; choose another --spool"))
}

/// Writes commands that create the functions and the wanted keys of the source, like an append-only
/// file. They may create a key twice. `out` should be buffered.
pub(crate) fn copy(source: &Source, filter: &Filter, out: &mut impl Write) -> Result<(), Failure> {
    let mut reader = Reader::of_source(source)?;
    if reader.is_shard()? {
        let advice = "import the RDB files of all its shards together";
        return Err(Failure::new(format_args!("{source} is a part of a Redis Cluster: {advice}")));
    }
    let changes = |reader: &mut Reader| -> Result<_, Failure> {
        Ok(reader.info("persistence")?.remove("rdb_changes_since_last_save"))
    };
    let (databases, changes_before) = (reader.databases()?, changes(&mut reader)?);
    let progress =
        Progress::new("scanning", Some(databases.values().sum()).filter(|keys| *keys > 0), Unit::Items);
    let trusts_dump = is_known_product(reader.info("server")?.keys());
    if reader.info("keydb").is_ok_and(|fields| fields.contains_key("mvcc_depth")) {
        progress.println(
            "warning: a scan can't find the deadlines of KeyDB's EXPIREMEMBER, so such members stay",
        );
    }
    let (mut commands, mut copied) = (Commands { out, encoded: BytesMut::new() }, 0);
    for code in reader.libraries()?.into_values() {
        commands.put([words(&["FUNCTION", "LOAD", "REPLACE"]), vec![code]].concat())?;
    }
    for database in databases.into_keys().filter(|database| !filter.skips_database(*database)) {
        reader.select(database)?;
        commands.put(words(&["SELECT", &database.to_string()]))?;
        let mut cursor = Some("0".to_string());
        while cursor.is_some() {
            let mut keys = reader.scan(&mut cursor)?;
            let mut batch = Batch {
                reader: &mut reader,
                commands: &mut commands,
                progress: &progress,
                database,
                trusts_dump,
            };
            copied += keys.len() as u64;
            keys.retain(|key| !filter.skips(database, key));
            batch.copy(keys)?;
            progress.set(copied);
        }
    }
    if changes(&mut reader)? != changes_before {
        progress.println(&format!(
            "warning: {source} may have taken writes during the scan, and the copy may lack them: check it with `pontoon compare`"
        ));
    }
    commands.out.flush().map_err(cannot_write)
}

/// Whether the fields of `INFO server` are those of a product whose `DUMP` is exact. That of
/// Kvrocks 2.14 turns the string `007` into the number 7.
fn is_known_product(fields: impl IntoIterator<Item = impl AsRef<str>>) -> bool {
    fields
        .into_iter()
        .all(|name| !name.as_ref().ends_with("_version") || KNOWN_VERSIONS.contains(&name.as_ref()))
}

/// Copies some keys of the selected database.
struct Batch<'a, 'c> {
    reader: &'a mut Reader,
    commands: &'a mut Commands<'c>,
    progress: &'a Progress,
    database: u64,
    /// If not set, all keys are read with ordinary commands.
    trusts_dump: bool,
}

impl Batch<'_, '_> {
    fn copy(&mut self, keys: Vec<Bytes>) -> Result<(), Failure> {
        let heads = self.reader.heads(&keys)?;
        let found: Vec<(Bytes, Head)> =
            keys.into_iter().zip(heads).filter_map(|(key, head)| Some((key, head?))).collect();
        let others = if self.trusts_dump { self.dump_small(found)? } else { found };
        let (keys, heads): (Vec<Bytes>, Vec<Head>) = others.into_iter().unzip();
        keys.iter().try_for_each(|key| self.commands.put(on_key("DEL", key, &[])))?;
        let (mut steps, mut failures) = (Vec::new(), BTreeMap::new());
        for (index, (key, head)) in keys.iter().zip(&heads).enumerate() {
            let failure = match Step::first(&head.kind) {
                first if first.is_empty() => Some(format!("no command reads its type, {}", head.kind)),
                _ if head.kind == "stream" => streams::copy(self, key)?,
                first => {
                    steps.extend(first.into_iter().map(|step| (index, step)));
                    None
                }
            };
            failures.extend(failure.map(|reason| (index, reason)));
        }
        pages::read(self.reader, &keys, steps, |index, part| match part {
            Part::Failed(reason) => {
                failures.insert(index, reason);
                Ok(())
            }
            part => put_part(self.commands, &keys[index], &heads[index].kind, part),
        })?;
        // The deadline comes last. Otherwise, the key could expire and come back as a part.
        for (key, deadline) in keys.iter().zip(&heads).filter_map(|(key, head)| Some((key, head.deadline?))) {
            self.commands.put(on_key("PEXPIREAT", key, &[deadline.to_string().as_bytes()]))?;
        }
        failures.into_iter().try_for_each(|(index, reason)| self.on_failure(&keys[index], &reason))
    }

    /// Copies the small keys whose `DUMP` works, and returns the others.
    fn dump_small(&mut self, keys: Vec<(Bytes, Head)>) -> Result<Vec<(Bytes, Head)>, Failure> {
        let size = |head: &Head| match &*head.kind {
            "string" => ("STRLEN", DUMP_TEXT_BYTES_MAX),
            "list" => ("LLEN", DUMP_ELEMENTS_MAX),
            "set" => ("SCARD", DUMP_ELEMENTS_MAX),
            "zset" => ("ZCARD", DUMP_ELEMENTS_MAX),
            "hash" => ("HLEN", DUMP_ELEMENTS_MAX),
            "stream" => ("XLEN", DUMP_ELEMENTS_MAX),
            // The import names a type that Pontoon lacks.
            _ => ("EXISTS", 1),
        };
        let sizes = self.reader.replies(keys.iter().map(|(key, head)| on_key(size(head).0, key, &[])))?;
        let (mut small, mut others) = (Vec::new(), Vec::new());
        for ((key, head), found) in keys.into_iter().zip(sizes) {
            let is_small = matches!(found, Reply::Integer(found) if found <= size(&head).1);
            if is_small { &mut small } else { &mut others }.push((key, head));
        }
        self.reader.pipeline(small.iter().map(|(key, _)| on_key("DUMP", key, &[])), |index, reply| {
            let (key, head) = &small[index];
            match reply {
                Reply::Bytes(payload)
                    if payload.len() <= PAYLOAD_BYTES_MAX || Step::first(&head.kind).is_empty() =>
                {
                    let deadline = head.deadline.unwrap_or(0).to_string();
                    self.commands.put(on_key(
                        "RESTORE",
                        key,
                        &[deadline.as_bytes(), &payload, b"ABSTTL", b"REPLACE"],
                    ))
                }
                Reply::Nil => Ok(()),
                _ => {
                    others.push((key.clone(), head.clone()));
                    Ok(())
                }
            }
        })?;
        Ok(others)
    }

    /// Fails, unless the key couldn't be read because it has expired.
    fn on_failure(&mut self, key: &Bytes, reason: &str) -> Result<(), Failure> {
        if self.reader.heads(std::slice::from_ref(key))?[0].is_none() {
            return self.commands.put(on_key("DEL", key, &[]));
        }
        Err(Failure::new(format_args!(
            "cannot copy the key {} of database {} ({reason}): stop all writes to the source, or leave the key out with --skip",
            quoted(key),
            self.database
        )))
    }
}

/// Writes the commands that add a part to any value but a stream.
fn put_part(commands: &mut Commands, key: &Bytes, kind: &str, part: Part) -> Result<(), Failure> {
    match (part, kind) {
        (Part::Text(0, bytes), _) => commands.put_all("SET", key, vec![bytes]),
        (Part::Text(offset, bytes), _) => {
            commands.put_all("SETRANGE", key, vec![offset.to_string().into(), bytes])
        }
        (Part::Elements(elements), "list") => commands.put_all("RPUSH", key, elements),
        (Part::Elements(members), "set") => commands.put_all("SADD", key, members),
        (Part::Elements(mut pairs), "zset") => {
            pairs.chunks_exact_mut(2).for_each(|pair| pair.swap(0, 1));
            commands.put_all("ZADD", key, pairs)
        }
        (Part::Elements(pairs), _) => commands.put_all("HSET", key, pairs),
        (Part::FieldDeadlines(fields), _) => fields.iter().try_for_each(|(field, ms)| {
            commands.put(on_key("HPEXPIREAT", key, &[ms.to_string().as_bytes(), b"FIELDS", b"1", field]))
        }),
        (part, _) => unreachable!("only a stream has {part:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_product_with_a_version_of_its_own_is_unknown() {
        assert!(is_known_product(["redis_version", "valkey_version", "gcc_version", "os"]));
        assert!(!is_known_product(["redis_version", "kvrocks_version"]));
    }
}
