//! Validates all input before the first write, reporting corrupt, unsupported and oversized data.

mod definitions;
mod documents;
mod dry_run;
mod fit;
mod indexes;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fmt,
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use indicatif::HumanCount;
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::{
    Database, EXPIRY_STREAM, LimitExceeded, Limits, ValueType,
    rdb::{self, CRC64, Input, ModuleData, Record, Version},
    registry::{self, CommandTree},
};
use pontoon_resp::{cluster::Pins, parse_integer};

use self::fit::Inspection;
pub(crate) use self::{dry_run::DryRun, indexes::INDEX_DEFINITIONS};
use super::{
    Filter, bloom,
    commands::{CommandReader, Translator, Words, payload_of},
    doubts::Doubts,
    files::Shard,
    input::{Fault, FileInput, Templates},
    slots, values,
    writer::{OnFailure, Operation, shown},
};
use crate::{
    args::{Loss, Losses},
    filter::Unsupported,
    reader::{Libraries, quoted},
};

/// Maximum number of keys tracked for duplicate detection. Beyond this, duplicates are only caught
/// by the cluster.
const REMEMBERED_KEYS_MAX: usize = 3 << 20;

/// Auxiliary RDB fields that describe the file or server and carry no application data.
const NOTES: &str = "redis-ver valkey-ver redis-bits ctime used-mem repl-id repl-offset repl-stream-db \
    repl-masters aof-preamble aof-base slot-info mvcc-tstamp cluster-asm-task";
/// Maximum number of distinct unknown fields to warn about.
const NAMED_FIELDS_MAX: usize = 100;

/// What a key adds to its database's size, besides its name and value.
const KEY_OVERHEAD_BYTES: u64 = 64;

const BITMAP: &str = "the string is too long to be read or set at once, and is stored as a bitmap";

/// A part of a file. Before Redis 7.0, an append-only file has a snapshot and then commands.
#[derive(Debug)]
pub(crate) struct Section {
    pub(crate) path: PathBuf,
    /// The records, without a snapshot's header and end.
    pub(crate) range: Range<u64>,
    /// The RDB version, or `None` if the section contains commands.
    pub(crate) version: Option<Version>,
    /// The commands that create a snapshot's search indexes and their aliases.
    pub(crate) indexes: Vec<Words>,
    /// A resumed import starts after the records that define these.
    pub(crate) templates: Templates,
}

/// The input files after successful validation.
#[derive(Debug, Default)]
pub(crate) struct Checked {
    pub(crate) sections: Vec<Section>,
    /// Hash of the contents and the filter.
    pub(crate) fingerprint: u64,
    /// The database in which the replication stream continues after the snapshot.
    pub(crate) stream_database: u64,
    /// How to handle a command in these files that fails.
    pub(crate) on_failure: OnFailure,
    /// With `--databases`, the function libraries as of the end of the input.
    pub(crate) final_libraries: Libraries,
    keys: BTreeMap<&'static str, u64>,
    libraries: u64,
    indexes: u64,
    pub(crate) commands: u64,
    skipped: u64,
    unsupported: Unsupported,
    doubts: Doubts,
    /// Number of warnings about data that the import leaves out.
    omissions: u64,
    losses: Losses,
    /// The source databases that have a stream of expired keys.
    pub(crate) expiry_streams: BTreeSet<u64>,
    /// The estimated bytes of each target database that gets keys. The commands of an append-only
    /// file add nothing, because they may overwrite each other.
    pub(crate) sizes: BTreeMap<u64, u64>,
}

impl Checked {
    /// Whether the import keeps all data other than the excluded keys and databases.
    pub(crate) fn is_complete(&self) -> bool {
        self.omissions == 0 && self.unsupported.is_empty()
    }

    pub(crate) fn losses(&self) -> impl Iterator<Item = Loss> {
        self.losses.iter().copied().chain(self.doubts.losses())
    }
}

/// Validates the files and prints every problem and warning. `pins` is set if the target cluster is
/// sharded. In a scan, a string that is longer than `string_bytes_max` counts as a bitmap.
pub(crate) fn run(
    shards: &[Shard],
    filter: &Filter,
    limits: &Limits,
    string_bytes_max: u32,
    on_failure: OnFailure,
    pins: Option<Pins>,
) -> Result<Checked, Failure> {
    let total = shards.iter().flatten().map(|path| path.metadata().map_or(0, |file| file.len())).sum();
    let progress = Progress::new("checking", Some(total), Unit::Bytes);
    let checked = Checked { fingerprint: filter.fingerprint(), on_failure, ..Checked::default() };
    let mut checker = Checker {
        filter,
        limits,
        string_bytes_max,
        progress,
        checked,
        shards: shards.len(),
        pins,
        keys: HashSet::new(),
        refused_keys: HashSet::new(),
        long_strings: BTreeMap::new(),
        dry_run: DryRun::new(),
        fields: HashSet::new(),
        problems: 0,
        done: 0,
        place: Place::default(),
    };
    for path in shards.iter().flatten() {
        checker.place = Place { path: path.clone(), ..Place::default() };
        checker
            .file(path)
            .map_err(|fault| fault.at(format_args!("nothing was written. {}", checker.place)))?;
    }
    if !filter.mappings().is_empty() {
        checker.checked.final_libraries = checker.dry_run.libraries().map_err(Failure::new)?;
    }
    match checker.problems {
        0 => Ok(checker.checked),
        count => Err(Failure::new(format_args!(
            "nothing was written. Fix the problems above first ({count} found)"
        ))),
    }
}

/// The record that is being read, for messages.
#[derive(Debug, Default)]
pub(crate) struct Place {
    pub(crate) path: PathBuf,
    pub(crate) offset: u64,
    pub(crate) database: u64,
    pub(crate) key: Option<Bytes>,
}

struct Checker<'a> {
    filter: &'a Filter,
    limits: &'a Limits,
    string_bytes_max: u32,
    progress: Progress,
    checked: Checked,
    shards: usize,
    pins: Option<Pins>,
    /// Hashes of the keys so far.
    keys: HashSet<u64>,
    /// Hashes of the keys whose commands have had a problem.
    refused_keys: HashSet<u64>,
    /// The offset and the length so far of each scanned string that exceeds `value-bytes-max`.
    long_strings: BTreeMap<(u64, Bytes), (u64, u64)>,
    dry_run: DryRun,
    /// Names of the auxiliary fields that have caused a warning.
    fields: HashSet<Vec<u8>>,
    problems: u64,
    /// Total length of the earlier files.
    done: u64,
    place: Place,
}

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
    fn file(&mut self, path: &Path) -> Result<(), Fault> {
        let input = &mut FileInput::open(path)?;
        let start = input.take(input.len.min(4))?;
        input.offset = 0;
        let unfit = |reason: &str| Err(Fault::Unfit(reason.into()));
        match start[..] {
            [0x1f, 0x8b, ..] => return unfit("the file is compressed: unpack it with gunzip"),
            [0x28, 0xb5, 0x2f, 0xfd] => return unfit("the file is compressed: unpack it with unzstd"),
            [b'V', b'C', b'S', _] => {
                return unfit(
                    "Valkey has compressed the file: save it with `rdbcompression no`, or use --scan",
                );
            }
            // An empty file is only valid as part of a multi-part AOF.
            [] if path.extension().is_none_or(|extension| extension != "aof") => return Err(Fault::CutOff),
            [] | [b'*' | b'#', ..] => {}
            _ if b"REDI".starts_with(&start) || b"VALK".starts_with(&start) => {
                let version = rdb::read_header(input)?;
                self.snapshot(input, version).map_err(|fault| fault.in_version(version))?;
            }
            _ => {
                return unfit(
                    "this is neither an RDB file nor an append-only file: use the dump.rdb written by \
                     BGSAVE",
                );
            }
        }
        if input.offset < input.len {
            self.commands(input)?;
        }
        self.done += input.len;
        Ok(())
    }

    fn snapshot(&mut self, input: &mut FileInput, version: Version) -> Result<(), Fault> {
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
                    snapshot.last_key = (!self.filter.skips(self.place.database, &key)).then(|| key.clone());
                    self.key(input, key, value_type, version)?
                }
                Record::Expiry(_) => {}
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

    fn commands(&mut self, input: &mut FileInput) -> Result<(), Fault> {
        let start = input.offset;
        let mut reader = CommandReader::new(start);
        let mut translator = Translator {
            filter: self.filter,
            database: 0,
            arrival_ms: 0,
            bloom_defaults: bloom::Defaults::STANDARD,
        };
        self.place.offset = start;
        self.place.key = None;
        if self.shards > 1 {
            let reason = "commands from several shards can't be put in order: import their RDB files";
            return Err(Fault::Unfit(reason.into()));
        }
        while input.offset < input.len {
            reader.push(&input.take_some(input.len)?);
            while let Some(record) = reader.next_record()? {
                record.into_iter().try_for_each(|words| self.command(&mut translator, words))?;
                self.place.offset = reader.offset();
            }
            self.progress.set(self.done + input.offset);
        }
        if !reader.is_at_end() {
            let reason = "the last command is truncated: stop Redis before you copy the files, or run \
                 redis-check-aof --fix";
            return Err(Fault::Unfit(reason.into()));
        }
        self.report_long_strings();
        self.checksum(input, start..input.len)?;
        self.add_section(input, start..input.len, None, Vec::new());
        Ok(())
    }

    fn command(&mut self, translator: &mut Translator, words: Words) -> Result<(), Fault> {
        self.place.database = translator.database;
        let restored = payload_of(&words).map(|payload| (shown(&words), payload.clone()));
        let limits = self.limits;
        let key = first_key(&words).map(|key| key_hash(translator.database, key));
        let before = self.checked.commands;
        let is_scan = self.checked.on_failure == OnFailure::Stop;
        let result = translator.translate(words, &mut |operation| {
            self.checked.commands += 1;
            self.checked.doubts.add(&operation);
            if first_key(&operation.words).is_some() {
                let size = self.checked.sizes.entry(operation.database).or_default();
                if is_scan && restored.is_none() {
                    *size += operation.words.iter().skip(2).map(|word| word.len() as u64).sum::<u64>();
                }
            }
            let spans_slots = || slots::problem(&operation, self.pins?);
            if let Some(problem) = fit::problem(&operation, limits).or_else(spans_slots) {
                self.refuse_once(key, problem);
            } else if is_scan && operation.words[0] == "SETBIT" {
                self.extend_string(&operation);
            } else if operation.words[0].eq_ignore_ascii_case(b"function") {
                self.function(&operation.words);
            } else if operation.is_on_index() {
                self.try_index_operation(&operation);
            } else if operation.words[0].get(..5).is_some_and(|start| start.eq_ignore_ascii_case(b"flush")) {
                // A flush drops indexes, so that their names can be used again.
                let _ = self.dry_run.execute(operation.database, &operation.words);
            } else {
                self.document_in_command(operation);
            }
            Ok(())
        });
        match (result, restored) {
            (Err(Fault::Unfit(reason)), _) => self.refuse_once(key, reason),
            (Ok(Some(description)), _) => self.skip_unsupported(&description),
            (Ok(None), Some((name, payload))) if self.checked.commands > before => {
                let (mut input, value_type, version) = values::open_payload(&payload)?;
                let mut value = Inspection::default();
                rdb::read_value(&mut input, value_type, version, &mut |_, part| {
                    value.add(&part);
                    Ok(())
                })?;
                if is_scan {
                    let size = self.checked.sizes.entry(self.filter.target(translator.database)).or_default();
                    *size += KEY_OVERHEAD_BYTES + value.measure.bytes;
                }
                if let Some(problem) = value.problem(limits) {
                    self.refuse_once(key, format_args!("{name}: {problem}"));
                }
            }
            (result, _) => drop(result?),
        }
        Ok(())
    }

    /// Notes the `SETBIT` with which a scan makes room for the next piece of a string.
    fn extend_string(&mut self, Operation { database, words, .. }: &Operation) {
        let len = parse_integer(&words[2]).map_or(0, |last_bit| last_bit.cast_unsigned() / 8 + 1);
        if len > self.limits.value_bytes_max.into() {
            self.long_strings.insert((*database, words[1].clone()), (self.place.offset, len));
        }
    }

    /// Judges scanned strings by their whole length, like those in a snapshot.
    fn report_long_strings(&mut self) {
        for ((database, key), (offset, len)) in std::mem::take(&mut self.long_strings) {
            let hash = key_hash(database, &key);
            self.place = Place { path: self.place.path.clone(), offset, database, key: Some(key) };
            match fit::too_long(len, self.limits).filter(|_| len <= self.string_bytes_max.into()) {
                Some(problem) => self.refuse_once(Some(hash), problem),
                None => self.warn(BITMAP),
            }
        }
    }

    /// Executes a `FUNCTION` command, whose result depends on no key.
    fn function(&mut self, words: &[Bytes]) {
        let Err(error) = self.dry_run.execute(0, words) else { return };
        let name = shown(&words[..2]);
        match self.checked.on_failure {
            OnFailure::Skip => {
                self.lose(Loss::Functions, format_args!("{name} fails and is skipped: {error}"))
            }
            OnFailure::Stop | OnFailure::OfferLoss => {
                self.refuse(format_args!("{name} fails: {error}. Delete the library in the source"))
            }
        }
    }

    /// Returns the checksum of a part of the file, and adds it to the fingerprint.
    fn checksum(&mut self, input: &mut FileInput, range: Range<u64>) -> Result<u64, Fault> {
        let offset = std::mem::replace(&mut input.offset, range.start);
        let mut digest = CRC64.digest();
        while input.offset < range.end {
            digest.update(&input.take_some(range.end)?);
        }
        input.offset = offset;
        let checksum = digest.finalize();
        self.checked.fingerprint =
            CRC64.checksum([self.checked.fingerprint, checksum].map(u64::to_le_bytes).as_flattened());
        Ok(checksum)
    }

    fn add_section(
        &mut self,
        input: &FileInput,
        range: Range<u64>,
        version: Option<Version>,
        indexes: Vec<Words>,
    ) {
        let path = self.place.path.clone();
        let templates = input.templates.clone();
        self.checked.sections.push(Section { path, range, version, indexes, templates });
    }

    fn warn(&self, text: impl fmt::Display) {
        self.progress.println(&format!("warning: {}: {text}", self.place));
    }

    /// Warns about data that the import leaves out, but that no application depends on.
    fn omit(&mut self, text: impl fmt::Display) {
        self.checked.omissions += 1;
        self.warn(text);
    }

    /// Warns about data that the import leaves out only with `--accept-loss`.
    fn lose(&mut self, loss: Loss, text: impl fmt::Display) {
        self.checked.losses.insert(loss);
        self.omit(text);
    }

    /// Counts a key or command that `--skip-unsupported` leaves out, and names the first of a kind.
    fn skip_unsupported(&mut self, description: &str) {
        if self.checked.unsupported.add(description) {
            self.warn(format_args!("skipping {description}, and all others like it"));
        }
    }

    /// Reports only the first problem of the key with this hash, which may have many commands.
    fn refuse_once(&mut self, key: Option<u64>, reason: impl fmt::Display) {
        if key.is_none_or(|key| self.refused_keys.insert(key)) {
            self.refuse(reason);
        }
    }

    fn refuse(&mut self, reason: impl fmt::Display) {
        self.problems += 1;
        self.progress.println(&format!("{}: {reason}", self.place));
    }
}

fn key_hash(database: u64, key: &[u8]) -> u64 {
    CRC64.checksum(&[&database.to_le_bytes()[..], &(key.len() as u64).to_le_bytes(), key].concat())
}

/// Returns a command's first key. For an unknown command, that is usually its first argument.
fn first_key(words: &[Bytes]) -> Option<&Bytes> {
    let (name, args) = words.split_first()?;
    match registry::find(name) {
        Some(spec) => spec.resolve(args).ok()?.named_keys(args).next(),
        None => args.first(),
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, offset {}, database {}", self.path.display(), self.offset, self.database)?;
        self.key.as_ref().map_or(Ok(()), |key| write!(f, ", key {}", quoted(key)))
    }
}

/// Returns the name under which the report counts keys of this type.
fn type_label(value_type: ValueType) -> &'static str {
    match value_type {
        // Few users would recognize the name of a module's type.
        ValueType::Json => "JSON",
        ValueType::Bloom => "Bloom filter",
        ValueType::String
        | ValueType::Hash
        | ValueType::List
        | ValueType::Set
        | ValueType::SortedSet
        | ValueType::Stream => value_type.name(),
    }
}

/// A text such as `1,200 keys (200 hash, 1,000 string), 2 libraries`.
impl fmt::Display for Checked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let types: Vec<_> =
            self.keys.iter().map(|(name, count)| format!("{} {name}", HumanCount(*count))).collect();
        let keys = format!("{} keys ({})", HumanCount(self.keys.values().sum()), types.join(", "));
        let others = [
            (self.libraries, "libraries"),
            (self.indexes, "indexes"),
            (self.commands, "commands"),
            (self.skipped, "keys skipped"),
            (self.omissions, "warnings about skipped data"),
        ];
        let others = others
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, name)| format!("{} {name}", HumanCount(*count)));
        let parts: Vec<_> = (!types.is_empty()).then_some(keys).into_iter().chain(others).collect();
        f.write_str(&if parts.is_empty() { "no keys".into() } else { parts.join(", ") })?;
        if !self.unsupported.is_empty() {
            write!(f, "\n{}", self.unsupported)?;
        }
        write!(f, "{}", self.doubts)
    }
}
