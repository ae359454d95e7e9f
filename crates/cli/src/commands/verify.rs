//! `pontoon verify`: checks a backup, an archive or a stopped server's data directory.

use std::{
    env,
    fs::File,
    io::{self, IsTerminal, Read, Write},
    path::Path,
};

use pontoon_admin::name_all;
use pontoon_archive::{archive::Archive, store::Scratch};
use pontoon_cli_support::{
    backup::unusable,
    terminal::{
        failure::Failure,
        output,
        progress::{Progress, Unit},
        units::{ByteSize, utc},
    },
};
use pontoon_kv::{Findings, Members, NodeId};
use pontoon_server::GROUP;
use pontoon_storage::{
    DirectoryError, StoppedServer,
    backup::{self, BackupReader, Verified},
};

use super::source::Source;
use crate::args::VerifyArgs;

pub fn verify(args: VerifyArgs) -> Result<(), Failure> {
    let location = &args.location;
    let store = args.location.open()?;
    match Source::at(location, &*store)? {
        Source::Archive => {
            for (findings, text) in
                pontoon_archive::verify::run(&Archive::open(location, &args.read, GROUP)?, args.max_age.0)?
            {
                check_findings(
                    &findings,
                    "`pontoon restore --accept-corruption` restores the archive anyway",
                )?;
                output::print_line(format_args!("intact: {text}"));
            }
            Ok(())
        }
        Source::Shards(files) => files.values().try_for_each(|file| report_backup(&verify_backup(file)?)),
        Source::Object(bytes) => verify_copy(
            store.get("", bytes).map_err(|error| location.unusable(error))?,
            &location.to_string(),
        ),
        Source::Path(path) if path.as_os_str() != "-" => verify_path(path),
        Source::Path(_) if io::stdin().is_terminal() => Err(Failure::new(
            "cannot read a binary backup from a terminal: specify a file, or redirect stdin",
        )),
        Source::Path(_) => verify_copy(io::stdin().lock(), "-"),
    }
}

fn verify_path(path: &Path) -> Result<(), Failure> {
    if path.is_dir() {
        let progress = Progress::new("verifying", None, Unit::Items);
        let server = StoppedServer::open(path, GROUP).map_err(Failure::new)?;
        let (hash, findings) = server.verify().map_err(Failure::new)?;
        drop(progress);
        let (_, members) = server.members().map_err(Failure::new)?;
        check_revision(&server, &members, path)?;
        warn_of_mismatch(&members, server.owner.node);
        check_findings(&findings, "start the server, and remove them with DEL")?;
        let index = server.applied.index;
        let later = server.last().1.0 - server.applied.index.0;
        output::print_line(format_args!(
            "intact: server {} of cluster {:?}, state {index}:{hash:032x}, {later} later log entries",
            server.owner.node, server.owner.cluster
        ));
        return Ok(());
    }
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        let path = path.display();
        return Err(Failure::new(format_args!(
            "cannot verify {path}: a backup is read twice, so specify a file, or use `-`"
        )));
    }
    report_backup(&verify_backup(path)?)
}

/// Fails if this binary can't use the log in the directory `path`, and warns if it needs migrating.
pub(super) fn check_revision(server: &StoppedServer, members: &Members, path: &Path) -> Result<(), Failure> {
    let level = members.limits.level;
    if server.check_revision(level).map_err(Failure::new)?.need_migration_at(level) {
        output::print_warning(DirectoryError::NeedsMigration(path.to_owned()));
    }
    Ok(())
}

/// Warns if the server `own` stopped during a mismatch, which no checksum reveals.
pub(super) fn warn_of_mismatch(members: &Members, own: NodeId) {
    let Some(mismatch) = members.mismatch() else { return };
    let finding = match mismatch.suspects.contains(&own) {
        true => "this server's data has diverged from the other servers' data, and may be wrong".to_string(),
        false => {
            format!("this server's data differs from the data on {}", name_all("server", &mismatch.suspects))
        }
    };
    output::print_warning(format_args!("{finding}: see docs/operations/divergence.md"));
}

/// Verifies a temporary copy of a stream, because a backup is read twice.
fn verify_copy(mut input: impl Read, name: &str) -> Result<(), Failure> {
    let directory = env::temp_dir();
    let failed = |error| {
        let directory = directory.display();
        Failure::new(format_args!(
            "cannot copy the backup to {directory}: {error}; set TMPDIR to a directory with enough space"
        ))
    };
    // Other input may be endless, and would fill the disk.
    let mut start = Vec::new();
    input.by_ref().take(64).read_to_end(&mut start).map_err(failed)?;
    if let Err(error @ backup::Error::NotABackup) = BackupReader::new(&start[..], GROUP) {
        return Err(unusable(Path::new(name), &error));
    }
    let mut copy = Scratch::new(&directory).map_err(failed)?;
    io::copy(&mut start.as_slice().chain(input), &mut copy.0).map_err(failed)?;
    report_backup(&verify_named(&copy.0, name)?)
}

fn report_backup(backup: &Verified) -> Result<(), Failure> {
    check_findings(&backup.findings, "`pontoon restore --accept-corruption` restores the backup anyway")?;
    let slots = backup.header.shard.map(|shard| format!("slots {} of ", shard.slots)).unwrap_or_default();
    output::print_line(format_args!(
        "intact: backup of {slots}cluster {:?} taken at {}, state {}:{:032x}, {}",
        backup.header.cluster,
        utc(backup.header.time_ms / 1000),
        backup.applied.index,
        backup.state_hash,
        ByteSize(backup.bytes)
    ));
    Ok(())
}

/// Checks a backup file, and shows the progress.
pub fn verify_backup(path: &Path) -> Result<Verified, Failure> {
    let file = File::open(path).map_err(|error| unusable(path, &backup::Error::from(error)))?;
    verify_named(&file, &path.display().to_string())
}

/// Like [`verify_backup`], but for an open file. Errors refer to the backup as `name`.
pub fn verify_named(file: &File, name: &str) -> Result<Verified, Failure> {
    // There are two passes of similar length: one over the bytes and one over the records.
    let progress = Progress::new("verifying", file.metadata().ok().map(|file| 2 * file.len()), Unit::Share);
    backup::verify(file, GROUP, &|bytes| progress.set(bytes))
        .map_err(|error| unusable(Path::new(name), &error))
}

/// Prints the findings, and fails with this advice if keys are corrupt. Also fails for an index.
pub fn check_findings(findings: &Findings, advice: &str) -> Result<(), Failure> {
    print_findings(findings);
    match findings.keys.len() {
        0 if findings.index.is_some() => Err(Failure::new("an index is corrupt, but all keys are intact")),
        0 => Ok(()),
        count => {
            Err(Failure::new(format_args!("corrupt keys: {count}; all other keys are intact: {advice}")))
        }
    }
}

pub(super) fn print_findings(findings: &Findings) {
    findings.keys.iter().for_each(output::print_line);
    if let Some(problem) = &findings.index {
        output::print_line(format_args!("{problem}; drop it without DD, wait a minute, and create it again"));
    }
    if let Some(leftover) = &findings.leftover {
        // An error doesn't matter: stderr may be closed.
        let _ = writeln!(io::stderr(), "found harmless records that belong to no key: {leftover}");
    }
}
