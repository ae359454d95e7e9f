//! Validates all input before the first write, reporting corrupt, unsupported and oversized data.

mod checked;
mod commands;
mod coverage;
mod definitions;
mod documents;
mod dry_run;
mod fit;
mod indexes;
mod snapshot;

use std::{
    collections::{BTreeMap, HashSet},
    fmt,
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::{
    Limits,
    rdb::{self, CRC64, Input, Version},
};
use pontoon_resp::cluster::Pins;

use self::coverage::Coverage;
pub(crate) use self::{
    checked::{Checked, Section},
    dry_run::DryRun,
    indexes::INDEX_DEFINITIONS,
};
use super::{
    Filter,
    commands::Words,
    files::Shard,
    input::{Fault, FileInput},
    writer::OnFailure,
};
use crate::{args::Loss, reader::quoted};

/// What a key adds to its database's size, besides its name and value.
const KEY_OVERHEAD_BYTES: u64 = 64;

const BITMAP: &str = "the string is too long to be read or set at once, and is stored as a bitmap";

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
        coverage: Coverage::new(),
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
    if let Some(gap) = checker
        .coverage
        .gaps(shards.len())
        .into_iter()
        .max_by_key(|gap| gap.last.number() - gap.first.number())
    {
        checker.checked.losses.insert(Loss::Slots);
        checker.progress.println(&format!(
            "warning: the files have no keys in the slots {gap}, so a shard of the Redis Cluster seems to be \
             missing: pass one file for each master in CLUSTER NODES"
        ));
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
    coverage: Coverage,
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

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, offset {}, database {}", self.path.display(), self.offset, self.database)?;
        self.key.as_ref().map_or(Ok(()), |key| write!(f, ", key {}", quoted(key)))
    }
}
