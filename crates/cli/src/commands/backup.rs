//! `pontoon backup`: streams a backup from a server to a file or a bucket. The backup of a sharded
//! cluster is a directory.

use std::{
    env,
    fs::{self, DirBuilder},
    io::{self, IsTerminal, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::{Instant, UNIX_EPOCH},
};

use pontoon_archive::store::{Location, Scratch};
use pontoon_cli_support::{
    backup::{
        Backup, Freshness, Incoming, PARTIAL, PartialDirectory, PartialFile, cannot_write, shard_files,
    },
    remote::{info::Row, shards::Shard},
    terminal::{
        failure::Failure,
        output,
        units::{ByteSize, utc},
    },
};
use pontoon_kv::Findings;
use pontoon_resp::cluster::SlotRange;

use super::directories::{check_findings, verify_backup, verify_named};
use crate::args::BackupArgs;

/// Extension of the files in a directory of backups: `orders-2026-12-24-03-06-09.backup`.
const EXTENSION: &str = ".backup";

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
    let info = shards.iter().flat_map(|(_, rows)| rows).find_map(|(_, info)| info.as_ref().ok());
    let cluster = file_name(info.map_or("pontoon", |info| &info.cluster_name));
    // Incomplete backups share one name, so they can't fill the disk while a shard stays down.
    let (target, incomplete) = match keep {
        Some(_) => (path.join(new_name(&cluster)), path.join(format!("{cluster}.{INCOMPLETE}"))),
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
    keep.map_or(Ok(()), |keep| replace_old(&target, &cluster, &findings, has_mismatch, keep))
}

/// Writes the backup to a new file in a directory, verifies it, and removes the oldest backups
/// there.
fn write_into(directory: &Path, backup: &mut Incoming, keep: u16) -> Result<u64, Failure> {
    let cluster = file_name(&backup.cluster);
    let path = directory.join(new_name(&cluster));
    let mut findings = Findings::default();
    let bytes = write_file(&path, backup, |partial| {
        findings = verify_backup(partial)?.findings;
        Ok(())
    })?;
    replace_old(&path, &cluster, &findings, backup.has_mismatch(), keep).map(|()| bytes)
}

fn new_name(cluster: &str) -> String {
    let time = utc(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    format!("{cluster}-{}{EXTENSION}", time.trim_end_matches('Z').replace(['T', ':'], "-"))
}

/// Prints the new backup's path, and removes the oldest backups unless the new one contains corrupt
/// keys or was taken during a mismatch.
fn replace_old(
    new: &Path,
    cluster: &str,
    findings: &Findings,
    has_mismatch: bool,
    keep: u16,
) -> Result<(), Failure> {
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
    let (directory, name) = new.parent().zip(new.file_name()).expect("the backup is in a directory");
    remove_old(directory, cluster, &name.to_string_lossy(), keep.into()).map_err(|error| {
        Failure::new(format_args!(
            "the backup is complete, but old backups couldn't be removed from {}: {error}",
            directory.display()
        ))
    })
}

/// Encodes the name of a cluster for use in file names. Different names have different encodings.
fn file_name(cluster: &str) -> String {
    let part = |byte: u8| match byte {
        b'-' | b'_' | b'.' | b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' => char::from(byte).to_string(),
        _ => format!("%{byte:02x}"),
    };
    cluster.bytes().map(part).collect()
}

/// Removes all but the newest `keep` backups of the cluster, and unfinished files that aren't newer
/// than the removed backups. Always keeps `latest`.
fn remove_old(directory: &Path, cluster: &str, latest: &str, keep: usize) -> io::Result<()> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.extend(entry?.file_name().into_string().ok());
    }
    names.retain(|name| name != latest && is_backup_of(cluster, complete_name(name)));
    names.sort();
    let complete = names.iter().filter(|name| !name.ends_with(PARTIAL));
    // `latest` isn't in this list, because its name may not be the newest: the clock may have been
    // wrong during an earlier backup.
    let Some(newest_removed) = complete.rev().nth(keep - 1) else { return Ok(()) };
    let mut removed = names.iter().filter(|name| *name <= newest_removed).map(|name| directory.join(name));
    let remove = |path: PathBuf| if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.try_for_each(remove)
}

/// Removes the extensions of an unfinished file, such as `.0a1b2c3d.partial`, from a name.
fn complete_name(name: &str) -> &str {
    let unfinished = name.strip_suffix(PARTIAL).and_then(|name| name.rsplit_once('.'));
    unfinished.map_or(name, |(complete, _)| complete)
}

/// Whether `name` belongs to a complete backup of this cluster, as named by [`new_name`].
fn is_backup_of(cluster: &str, name: &str) -> bool {
    let time = name.strip_prefix(cluster).and_then(|rest| rest.strip_prefix('-')?.strip_suffix(EXTENSION));
    let form = |time: &str| time.replace(|letter: char| letter.is_ascii_digit(), "0");
    time.is_some_and(|time| form(time) == "0000-00-00-00-00-00")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_with_different_names_have_different_files() {
        assert_eq!(file_name("orders-eu_2.a"), "orders-eu_2.a");
        assert_eq!(file_name("shop eu/é"), "shop%20eu%2f%c3%a9");
        assert_ne!(file_name("shop eu"), file_name("shop_eu"));
    }

    #[test]
    fn only_old_backups_of_the_same_cluster_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let names = || {
            let names = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name());
            let mut names: Vec<String> = names.map(|name| name.into_string().unwrap()).collect();
            names.sort();
            names
        };
        let backup = |cluster: &str, day: u32| format!("{cluster}-2026-12-{day:02}-03-00-00.backup");
        let others = [
            backup("orders-eu", 1),
            backup("shop", 1),
            "orders-2026.backup".to_string(),
            "orders-2026-12-01-03-00-00.backup.zst".to_string(),
            "notes".to_string(),
        ];
        let interrupted = [1, 4].map(|day| backup("orders", day) + ".0a1b2c3d" + PARTIAL);
        let backups = [1, 2, 3, 4, 5].map(|day| backup("orders", day));
        for name in others.iter().chain(&interrupted).chain(&backups) {
            fs::write(directory.path().join(name), "").unwrap();
        }
        remove_old(directory.path(), "orders", &backups[4], 3).unwrap();
        let mut left = [&others[..], &interrupted[1..], &backups[2..]].concat();
        left.sort();
        assert_eq!(names(), left);

        // The clock used to be wrong, so the latest backup appears to be the oldest.
        remove_old(directory.path(), "orders", &backups[2], 1).unwrap();
        assert!(names().contains(&backups[2]) && !names().contains(&backups[4]));
    }
}
