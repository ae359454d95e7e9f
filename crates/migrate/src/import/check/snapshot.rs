//! Checks the records of an RDB snapshot.

use bytes::Bytes;
use pontoon_kv::{
    Database, EXPIRY_STREAM, LimitExceeded, ValueType,
    rdb::{self, Input, ModuleData, Record, Version},
};

use super::{
    BITMAP, Checker, INDEX_DEFINITIONS, KEY_OVERHEAD_BYTES,
    checked::type_label,
    fit::{self, Inspection},
    key_hash,
};
use crate::{
    args::Loss,
    import::{
        commands::Words,
        input::{Fault, FileInput},
        values,
    },
    reader::quoted,
};

/// Maximum number of keys tracked for duplicate detection. Beyond this, duplicates are only caught
/// by the cluster.
const REMEMBERED_KEYS_MAX: usize = 3 << 20;

/// Auxiliary RDB fields that describe the file or server and carry no application data.
const NOTES: &str = "redis-ver valkey-ver redis-bits ctime used-mem repl-id repl-offset repl-stream-db \
    repl-masters aof-preamble aof-base lp-backlen-fixed mvcc-tstamp cluster-asm-task";
/// Maximum number of distinct unknown fields to warn about.
const NAMED_FIELDS_MAX: usize = 100;

/// Parser state carried between the records of a snapshot.
#[derive(Default)]
struct Snapshot {
    /// The previous key, or `None` if it is excluded or has already been warned about.
    last_key: Option<Bytes>,
    /// Whether the snapshot says that it's the beginning of an append-only file.
    is_preamble: bool,
    indexes: Vec<Words>,
}

impl Checker<'_> {
    pub(super) fn snapshot(&mut self, input: &mut FileInput, version: Version) -> Result<(), Fault> {
        if !version.is_known() {
            self.warn(format_args!("{version} is unknown; continuing, because most files use no new types"));
        }
        let start = input.offset;
        let mut snapshot = Snapshot::default();
        loop {
            self.place.offset = input.offset;
            self.place.key = None;
            match rdb::read_record(input, version)? {
                Record::Key { key, value_type } => {
                    self.coverage.add(&key);
                    snapshot.last_key = (!self.filter.skips(self.place.database, &key)).then(|| key.clone());
                    self.key(input, key, value_type, version)?
                }
                Record::Expiry(_) => {}
                Record::Slot(_) => self.coverage.is_of_cluster = true,
                Record::Template(id, fields) => input.define(id, fields)?,
                Record::Database(number) => self.place.database = number,
                Record::Library(_) if self.filter.skips_functions => {}
                Record::Library(text) => {
                    self.checked.libraries += 1;
                    if let Err(error) = self.dry_run.execute(0, &values::load_library(text)) {
                        self.refuse(format_args!(
                            "a library failed to load: {error}. Delete it in the source"
                        ));
                    }
                }
                Record::Aux(name, value) => self.field(&mut snapshot, &name, &value),
                Record::ModuleData(data) => self.module_data(&mut snapshot, &data, input),
                Record::End { checksum } => {
                    let actual = self.checksum(input, 0..self.place.offset + 1)?;
                    if checksum.is_some_and(|checksum| checksum != actual) {
                        return Err(rdb::Malformed::Bytes("the file's checksum doesn't match").into());
                    }
                    self.add_section(input, start..self.place.offset, Some(version), snapshot.indexes);
                    return if snapshot.is_preamble { Ok(()) } else { self.trailer(input) };
                }
            }
        }
    }

    fn module_data(&mut self, snapshot: &mut Snapshot, data: &ModuleData, input: &mut FileInput) {
        match (&*data.name(), &data.first_string) {
            // RediSearch writes these even when it has no indexes or dictionaries.
            (INDEX_DEFINITIONS | "scdtype00", None) => {}
            (INDEX_DEFINITIONS, _) => snapshot.indexes = self.indexes(input),
            (name, _) => {
                self.lose(Loss::Modules, format_args!("the auxiliary data of module {name} is skipped"))
            }
        }
    }

    /// Reads an auxiliary field. Other products keep data in them, which Redis ignores.
    fn field(&mut self, snapshot: &mut Snapshot, name: &[u8], value: &[u8]) {
        match name {
            b"repl-stream-db" => {
                let number = str::from_utf8(value).ok().and_then(|number| number.parse().ok());
                self.checked.stream_database = number.unwrap_or(0);
            }
            b"slot-info" => self.coverage.is_of_cluster = true,
            b"aof-preamble" => snapshot.is_preamble = value == b"1",
            // These follow the key, once for each member that has an expiry.
            b"keydb-subexpire-key" | b"keydb-subexpire-when" => {
                self.place.key = snapshot.last_key.take();
                if self.place.key.is_some() {
                    self.lose(
                        Loss::Ttls,
                        "TTLs set by KeyDB's EXPIREMEMBER are skipped, so these members will never expire",
                    );
                }
            }
            _ if NOTES.split(' ').any(|note| note.as_bytes() == name) => {}
            _ if self.fields.len() >= NAMED_FIELDS_MAX || !self.fields.insert(name.to_vec()) => {}
            b"lua" => self.omit("cached scripts are skipped: clients must reload them"),
            _ => self.omit(format_args!("the auxiliary field {} is unknown and is skipped", quoted(name))),
        }
    }

    /// Skips the bytes after a snapshot as Redis does, unless they are commands.
    fn trailer(&mut self, input: &mut FileInput) -> Result<(), Fault> {
        let start = input.offset;
        let len = input.len - input.offset;
        let first = input.take(len.min(6))?;
        self.place.offset = start;
        input.offset = match first[..] {
            [] | [b'*' | b'#', ..] => start,
            _ if first.starts_with(b"REDIS") || first.starts_with(b"VALKEY") => {
                return Err(Fault::Unfit("a second RDB file follows: pass each file separately".into()));
            }
            _ => {
                self.omit(format_args!(
                    "{len} bytes follow the end of the snapshot and are skipped as in Redis"
                ));
                input.len
            }
        };
        Ok(())
    }

    fn key(
        &mut self,
        input: &mut FileInput,
        key: Bytes,
        value_type: u8,
        version: Version,
    ) -> Result<(), Fault> {
        let database = self.place.database;
        let start = input.offset;
        let mut value = Inspection::default();
        self.place.key = Some(key.clone());
        rdb::read_value(input, value_type, version, &mut |input, part| {
            value.add(&part);
            if value.measure.weight.is_multiple_of(4096) {
                self.progress.set(self.done + input.offset);
            }
            Ok(())
        })?;
        self.progress.set(self.done + input.offset);
        if self.filter.skips(database, &key) {
            self.checked.skipped += 1;
            return Ok(());
        }
        if key == EXPIRY_STREAM && value.measure.value_type == Some(ValueType::Stream) {
            self.checked.expiry_streams.insert(database);
        }
        let database = self.filter.target(database);
        let measure = &value.measure;
        if let Some(description) = measure.foreign.as_ref().filter(|_| self.filter.skips_unsupported) {
            self.skip_unsupported(description);
            return Ok(());
        }
        if measure.weight == 0 {
            self.warn("the collection is empty and is skipped as in Redis");
            return Ok(());
        }
        *self.checked.keys.entry(measure.value_type.map_or("other", type_label)).or_default() += 1;
        *self.checked.sizes.entry(database).or_default() +=
            KEY_OVERHEAD_BYTES + key.len() as u64 + measure.bytes;
        if measure.is_miscounted {
            self.warn("the stream's length is wrong in the file, and will be recalculated");
        }
        let max = self.limits.key_bytes_max;
        if let Some(problem) = value.problem(self.limits) {
            self.refuse(problem);
        } else if database >= Database::COUNT.into() {
            self.refuse("Pontoon supports only databases 0 to 15: select from those with --databases");
        } else if key.len() > max as usize {
            self.refuse(fit::advice(LimitExceeded::Key { bytes: key.len(), max }));
        } else if value.is_bitmap() {
            self.warn(BITMAP);
        } else {
            let name = key.clone();
            let key = values::Key { database, name, value_type, version, expiry_ms: None, replaces: false };
            self.document_in_snapshot(input, start, &key, measure)?;
        }
        let hash = key_hash(database, &key);
        if self.keys.contains(&hash) {
            self.refuse(match self.shards {
                1 => {
                    "the file contains this key twice: have Redis save it again, or exclude the key with \
                     --skip"
                }
                _ => {
                    "an earlier file also contains this key: pass one file per shard, and none from \
                     replicas"
                }
            });
        } else if self.keys.len() < REMEMBERED_KEYS_MAX {
            self.keys.insert(hash);
        }
        Ok(())
    }
}
