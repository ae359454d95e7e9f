//! `pontoon export`: takes a point-in-time backup and converts it to an RDB file.

use std::{
    fs::File,
    io::{self, Write},
    path::Path,
    time::Instant,
};

use pontoon_cli_support::{
    args::ClientArgs,
    backup::{Backup, Freshness, PartialDirectory, PartialFile, cannot_write, unusable},
    remote::shards,
    terminal::{
        failure::Failure,
        output,
        progress::{Progress, Unit},
        units::ByteSize,
    },
};
use pontoon_kv::{
    Database, GroupId, Reader as State, ValueType,
    export::{self, Loss, Sink, Target},
};
use pontoon_storage::backup;

use crate::{
    args::{ExportArgs, ExportTarget},
    reader::{Reader, quoted},
};

/// Writes the RDB file and reports keys that the target format can't fully represent.
struct Writer<'a> {
    file: &'a File,
    error: Option<io::Error>,
    progress: Progress,
    bytes: u64,
    keys: u64,
    keys_with_losses: u64,
    documents: u64,
    bloom_filters: u64,
}

/// Exports the cluster's keys and functions to an RDB file. `group` is the Raft group id expected
/// in the backups.
///
/// # Errors
///
/// Fails if an import is in progress, the backup or the file can't be written, a key is corrupt, or
/// data would be lost without `--accept-loss`.
pub fn run(args: ExportArgs, group: GroupId) -> Result<(), Failure> {
    let started = Instant::now();
    let ExportArgs { file: path, target, accept_loss, client } = args;
    let name = path.display();
    if name.to_string() == "-" || path.exists() && !path.is_file() {
        return Err(Failure::new(format_args!(
            "{name} isn't a regular file: specify a file name such as dump.rdb"
        )));
    }
    let cannot_write =
        |error: io::Error| Failure::new(format_args!("cannot write {name}: {error}; choose another file"));
    let rdb = PartialFile::create(&path).map_err(cannot_write)?;
    let (shards, readers): (Vec<_>, Vec<_>) = Reader::of_shards(&client)?.into_iter().unzip();
    let counts = shards::in_parallel(readers, |reader| count_keys(&mut reader?));
    let keys = shards::all_of(&shards, counts)?.into_iter().sum();
    let (states, moment) = take_states(&client, &path, group)?;

    let progress = Progress::new("exporting", Some(keys), Unit::Items);
    let mut writer = Writer {
        file: &rdb.file,
        error: None,
        progress,
        bytes: 0,
        keys: 0,
        keys_with_losses: 0,
        documents: 0,
        bloom_filters: 0,
    };
    let target = match target {
        ExportTarget::Redis70 => Target::Redis70,
        ExportTarget::Redis88 => Target::Redis88,
        ExportTarget::Valkey9 => Target::Valkey9,
    };
    let written =
        export::write(&states.iter().map(|state| &**state).collect::<Vec<_>>(), target, &mut writer);
    let Writer { error, progress, bytes, keys, keys_with_losses, documents, bloom_filters, .. } = writer;
    drop(progress);
    error.map_or(Ok(()), Err).map_err(cannot_write)?;
    written.map_err(|error| match error {
        export::Error::CorruptKey { .. } => {
            Failure::new(format_args!("{error}: remove it with DEL, and export again"))
        }
        error => Failure::new(error),
    })?;
    if keys_with_losses > 0 && !accept_loss {
        return Err(Failure::new(format_args!(
            "nothing was written, because the target server can't fully represent {keys_with_losses} of \
             the keys: choose another server with --for, or add --accept-loss"
        )));
    }
    rdb.complete().map_err(cannot_write)?;
    let seconds = started.elapsed().as_secs_f64();
    output::print_line(format_args!(
        "exported {moment} to {name}: {keys} keys, {}, {seconds:.1} s",
        ByteSize(bytes)
    ));
    output::print_line(
        "Start the server with `appendonly no`. Otherwise, it ignores the file and starts empty.",
    );
    if documents > 0 {
        output::print_line(format_args!(
            "The server needs the RedisJSON or valkey-json module to load this file. JSON documents: \
             {documents}"
        ));
    }
    if bloom_filters > 0 {
        output::print_line(format_args!(
            "The server needs the RedisBloom module to load this file, because valkey-bloom has another \
             format. Bloom filters: {bloom_filters}"
        ));
    }
    print_indexes(&states)
}

/// Prints the commands that recreate the search indexes, in the syntax of `redis-cli`.
fn print_indexes(states: &[Box<dyn State>]) -> Result<(), Failure> {
    let mut indexes = Vec::new();
    for state in states {
        indexes.extend(pontoon_kv::indexes(&**state).map_err(Failure::new)?);
    }
    if !indexes.is_empty() {
        output::print_line(
            "The file has no search indexes. To recreate them, pass these lines to redis-cli:",
        );
    }
    for index in indexes {
        let name = argument(&index.name);
        let arguments: Vec<_> = index.arguments.iter().map(|word| argument(word)).collect();
        output::print_line(format_args!(
            "SELECT {}\nFT.CREATE {name} {}",
            index.database,
            arguments.join(" ")
        ));
        for alias in &index.aliases {
            output::print_line(format_args!("FT.ALIASADD {} {name}", argument(alias)));
        }
    }
    Ok(())
}

/// Quotes an argument for `redis-cli` if necessary.
fn argument(word: &[u8]) -> String {
    let escaped = word.escape_ascii().to_string();
    if escaped.is_empty() || escaped.contains([' ', '\\']) { format!("\"{escaped}\"") } else { escaped }
}

fn count_keys(shard: &mut Reader) -> Result<u64, Failure> {
    if shard.open_import()?.is_some() {
        return Err(Failure::new("an import is open: end it with `pontoon import --finish` or `--abort`"));
    }
    Ok(shard.databases(&[])?.values().sum())
}

/// Takes a temporary backup of each shard next to `path`. Returns the states and a description for
/// the report.
///
/// The backups aren't confirmed to the servers, because they won't be available for a restore. The
/// files are unlinked once they are open, so a crash during the conversion doesn't leave them
/// behind.
fn take_states(
    client: &ClientArgs,
    path: &Path,
    group: GroupId,
) -> Result<(Vec<Box<dyn State>>, String), Failure> {
    let failed = |error| cannot_write(&path.display().to_string(), &error);
    let open = |copy: &Path, bytes: u64| -> Result<Box<dyn State>, Failure> {
        let progress = Progress::new("checking", Some(bytes), Unit::Bytes);
        Ok(Box::new(
            backup::open(copy, group, &|bytes| progress.set(bytes))
                .map_err(|error| unusable(copy, &error))?,
        ))
    };
    match Backup::begin(client, None, Freshness::Current)? {
        Backup::File(mut incoming) => {
            let mut copy = PartialFile::create(path).map_err(failed)?;
            let bytes = incoming.copy_to(&mut copy.file, &copy.path.display().to_string())?;
            let moment = format!("log entry {}", incoming.entry);
            if let Some(warning) = incoming.warning() {
                output::print_warning(warning);
            }
            drop(incoming);
            Ok((vec![open(&copy.path, bytes)?], moment))
        }
        Backup::Shards(shards) => {
            let mut directory = PartialDirectory::create(path).map_err(failed)?;
            directory.receive(shards, Freshness::Current)?;
            directory.files.iter().filter_map(|file| file.source.warning()).for_each(output::print_warning);
            let states =
                directory.files.iter().map(|file| open(&file.path, file.bytes)).collect::<Result<_, _>>()?;
            Ok((states, format!("{} shards", directory.files.len())))
        }
    }
}

impl Sink for Writer<'_> {
    fn write(&mut self, bytes: &[u8]) -> bool {
        self.error = self.file.write_all(bytes).err();
        self.bytes += bytes.len() as u64;
        self.progress.note(ByteSize(self.bytes).to_string());
        self.error.is_none()
    }

    fn on_key(&mut self, database: Database, key: &[u8], value_type: ValueType, losses: &[Loss]) {
        self.keys += 1;
        match value_type {
            // The report names the module that a server needs to load these keys.
            ValueType::Json => self.documents += 1,
            ValueType::Bloom => self.bloom_filters += 1,
            ValueType::String
            | ValueType::Hash
            | ValueType::List
            | ValueType::Set
            | ValueType::SortedSet
            | ValueType::Stream => {}
        }
        self.keys_with_losses += u64::from(!losses.is_empty());
        self.progress.set(self.keys);
        for loss in losses {
            let text = match loss {
                Loss::FieldExpiries => "fields lose their TTLs and will never expire",
                Loss::ReleasedEntries => "entries released by XNACK are assigned to the consumer \"\"",
                Loss::IdempotentIds => "the stream loses its idempotent ids and their settings",
            };
            self.progress.suspend(|| {
                output::print_line(format_args!("database {database}, key {}: {text}", quoted(key)))
            });
        }
    }
}
