//! `pontoon backup`: streams a backup from a server to a file or a bucket. The backup of a sharded
//! cluster is a directory.

use std::{
    env,
    fs::DirBuilder,
    io::{self, IsTerminal, Write},
    os::unix::fs::DirBuilderExt,
    path::Path,
    time::Instant,
};

use pontoon_archive::store::{Location, Scratch};
use pontoon_cli_support::{
    backup::{Backup, Freshness, Incoming, PartialDirectory, PartialFile, cannot_write, shard_files},
    remote::{
        info::{Row, answers},
        shards::Shard,
    },
    terminal::{failure::Failure, output, units::ByteSize},
};
use pontoon_kv::Findings;
use pontoon_resp::cluster::SlotRange;

use super::{
    backup_series::Series,
    verify::{check_findings, verify_backup, verify_named},
};
use crate::args::BackupArgs;

/// Extension of a backup directory in which some shards are missing.
const INCOMPLETE: &str = "incomplete";

pub fn run(args: BackupArgs) -> Result<(), Failure> {
    let started = Instant::now();
    let BackupArgs { location, keep, accept_loss, only, client } = args;
    let freshness = if accept_loss { Freshness::Stale } else { Freshness::Current };
    let path = match location {
        Location::Path(path) => path,
        Location::S3 { .. } if keep.is_some() => {
            return Err(Failure::new("--keep needs a directory: for S3, use `pontoon archive --retention`"));
        }
        Location::S3 { .. } => {
            let (mut backup, bytes) = upload(&location, || Backup::begin(&client, only.shard, freshness))?;
            report(&mut backup, bytes, freshness, started);
            return Ok(());
        }
    };
    let to_stdout = path.as_os_str() == "-" && keep.is_none();
    if to_stdout && io::stdout().is_terminal() {
        return Err(Failure::new(
            "refusing to write a binary backup to a terminal: specify a file, or redirect stdout",
        ));
    }
    check_target(&path, keep)?;
    let mut backup = match Backup::begin(&client, only.shard, freshness)? {
        Backup::File(backup) => *backup,
        Backup::Shards(_) if to_stdout => {
            return Err(Failure::new(
                "a sharded cluster is backed up to a local directory: specify one, or add --shard",
            ));
        }
        Backup::Shards(shards) => return write_shards(shards, &path, keep, freshness, started),
    };
    let bytes = match keep {
        Some(keep) => write_into(&path, &mut backup, keep)?,
        None if to_stdout => backup.copy_to(&mut io::stdout().lock(), "stdout")?,
        None => write_file(&path, &mut backup, |_| Ok(()))?,
    };
    report(&mut backup, bytes, freshness, started);
    Ok(())
}

/// Writes a backup to a temporary file, verifies it, and uploads it. Also returns its size.
fn upload(
    location: &Location,
    begin: impl FnOnce() -> Result<Backup, Failure>,
) -> Result<(Incoming, u64), Failure> {
    let store = location.open_for_writing()?;
    let Backup::File(mut backup) = begin()? else {
        return Err(Failure::new(
            "a sharded cluster is backed up to a local directory: specify one, or add --shard",
        ));
    };
    let directory = format!("TMPDIR ({})", env::temp_dir().display());
    let mut copy = Scratch::new(&env::temp_dir()).map_err(|error| cannot_write(&directory, &error))?;
    let bytes = backup.copy_to(&mut copy.0, &directory)?;
    verify_named(&copy.0, &location.to_string())?;
    store.put("", &copy.0).map_err(|error| location.unwritable(error))?;
    Ok((*backup, bytes))
}

fn check_target(path: &Path, keep: Option<u16>) -> Result<(), Failure> {
    if keep.is_some() && path.as_os_str() != "-" && !path.exists() {
        // Backups contain all data.
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        created.map_err(|error| cannot_write(&path.display().to_string(), &error))?;
    }
    let is_backup = path.is_dir() && shard_files(path).is_ok_and(|files| files.is_some());
    if (path.is_dir() && !is_backup) != keep.is_some() {
        let (what, advice) = match keep {
            Some(_) => ("isn't a directory", "specify one, or omit --keep"),
            None => ("is a directory", "specify a file in it, or add --keep N"),
        };
        let what = if is_backup { "is itself a backup, not a directory of backups" } else { what };
        return Err(Failure::new(format_args!("{} {what}: {advice}", path.display())));
    }
    if path.exists() && !path.is_file() && !path.is_dir() {
        let text = format_args!(
            "{} isn't a regular file: specify a file, or use `-` and redirect stdout",
            path.display()
        );
        return Err(Failure::new(text));
    }
    Ok(())
}

/// Tells the server and the user that a backup is stored.
fn report(backup: &mut Incoming, bytes: u64, freshness: Freshness, started: Instant) {
    backup.confirm();
    let Incoming { entry, server, slots, .. } = &*backup;
    let size = ByteSize(bytes);
    let seconds = started.elapsed().as_secs_f64();
    let shard = if *slots == SlotRange::ALL { String::new() } else { format!("shard {}: ", slots.shard()) };
    // An error doesn't matter: stderr may be closed.
    let _ =
        writeln!(io::stderr(), "{shard}backup of log entry {entry} from {server}: {size}, {seconds:.1} s");
    if let Some(warning) = backup.warning() {
        output::print_warning(warning);
    }
    if freshness == Freshness::Stale {
        let _ =
            writeln!(io::stderr(), "any writes acknowledged after that entry are missing from the backup");
    }
}

/// Writes a directory with one file per shard. With `keep`, the directory is created inside `path`.
fn write_shards(
    shards: Vec<(Shard, Vec<Row>)>,
    path: &Path,
    keep: Option<u16>,
    freshness: Freshness,
    started: Instant,
) -> Result<(), Failure> {
    let infos = || shards.iter().flat_map(|(_, rows)| answers(rows));
    let known = infos().find_map(|(_, info)| Some((info.cluster_name.as_str(), info.cluster_id.as_deref()?)));
    let (name, id) = known.unzip();
    let series = keep.map(|keep| Series::new(path, name.unwrap_or_default(), id, keep)).transpose()?;
    // Incomplete backups share one name, so they can't fill the disk while a shard stays down.
    let (target, incomplete) = match &series {
        Some(series) => (series.new_path(), series.undated_path().with_added_extension(INCOMPLETE)),
        None => (path.to_owned(), path.with_added_extension(INCOMPLETE)),
    };
    let failed = |error| cannot_write(&target.display().to_string(), &error);
    let mut directory = PartialDirectory::create(&target).map_err(failed)?;
    let received = directory.receive(shards, freshness);
    if directory.files.is_empty() {
        return received;
    }
    let mut findings = Findings::default();
    for file in directory.files.iter().filter(|_| keep.is_some()) {
        let found = verify_backup(&file.path)?.findings;
        findings.keys.extend(found.keys);
        findings.index = findings.index.or(found.index);
        findings.leftover = findings.leftover.or(found.leftover);
    }
    directory.complete(if received.is_ok() { &target } else { &incomplete }).map_err(failed)?;
    for file in &mut directory.files {
        report(&mut file.source, file.bytes, freshness, started);
    }
    received.map_err(|failure| {
        Failure::new(format_args!(
            "the backup is incomplete (the shards that succeeded are in {}): {failure}",
            incomplete.display()
        ))
    })?;
    let has_mismatch = directory.files.iter().any(|file| file.source.has_mismatch());
    series.map_or(Ok(()), |series| replace_old(&series, &target, &findings, has_mismatch))
}

/// Writes the backup to a new file in a directory, verifies it, and removes the oldest backups
/// there.
fn write_into(directory: &Path, backup: &mut Incoming, keep: u16) -> Result<u64, Failure> {
    let series = Series::new(directory, &backup.cluster, backup.cluster_id.as_deref(), keep)?;
    let path = series.new_path();
    let mut findings = Findings::default();
    let bytes = write_file(&path, backup, |partial| {
        findings = verify_backup(partial)?.findings;
        Ok(())
    })?;
    replace_old(&series, &path, &findings, backup.has_mismatch()).map(|()| bytes)
}

/// Prints the new backup's path, and removes the oldest backups unless the new one contains corrupt
/// keys or was taken during a mismatch.
fn replace_old(series: &Series, new: &Path, findings: &Findings, has_mismatch: bool) -> Result<(), Failure> {
    output::print_line(new.display());
    // Old backups may have the last good values of corrupt keys.
    check_findings(
        findings,
        "remove them with DEL. The backup is complete, and no old backups were removed",
    )?;
    // A failure would make a scheduler retry, and fill the directory with backups.
    if has_mismatch {
        output::print_warning("no old backups were removed, because the servers hold different data");
        return Ok(());
    }
    let directory = series.directory.display();
    let others = series.remove_old(new).map_err(|error| {
        Failure::new(format_args!(
            "the backup is complete, but old backups couldn't be removed from {directory}: {error}"
        ))
    })?;
    if let Some(newest) = others.last() {
        output::print_warning(format_args!(
            "--keep leaves alone {} of the backups in {directory}, such as {newest}, because they are \
             unreadable or come from another cluster with this name, as after a restore. Delete them when \
             you no longer need them",
            others.len()
        ));
    }
    Ok(())
}

/// Writes the backup to a temporary file, which replaces `path` if `check` accepts it.
fn write_file(
    path: &Path,
    backup: &mut Incoming,
    check: impl FnOnce(&Path) -> Result<(), Failure>,
) -> Result<u64, Failure> {
    let failed = |error| cannot_write(&path.display().to_string(), &error);
    let mut partial = PartialFile::create(path).map_err(failed)?;
    let bytes = backup.copy_to(&mut partial.file, &partial.path.display().to_string())?;
    check(&partial.path)?;
    partial.complete().map_err(failed)?;
    Ok(bytes)
}
