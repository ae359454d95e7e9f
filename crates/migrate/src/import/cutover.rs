//! Ends an import with `--finish` or `--abort`.
//!
//! Only the running importer has the spool, so `--finish` signals it through the cluster and waits
//! for it to complete the cutover.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use pontoon_cli_support::{
    remote::import::{ImportState, Status},
    terminal::{
        failure::Failure,
        output::print_line,
        progress::{Progress, Unit},
    },
};
use pontoon_resp::{ErrorCode, Reply};

use super::{
    cluster::{ImportClient, Shards, refusal},
    commands::CommandReader,
    position::Position,
    spool::{Cursor, Spool, SpoolReader},
};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the last import, if it has finished or is following its source.
pub(super) fn finishable(cluster: &mut ImportClient) -> Result<Status, Failure> {
    let last = cluster.status()?.filter(|last| last.state != ImportState::Aborted).ok_or_else(none_open)?;
    if last.is_open() && Position::parse(&last.position).is_none_or(|at| at.section != Position::STREAM) {
        return Err(still_loading(&last));
    }
    Ok(last)
}

fn still_loading(open: &Status) -> Failure {
    Failure::new(format_args!(
        "the import of {} is still loading data: wait, or restart the importer if it has stopped",
        open.source
    ))
}

/// Finishes the import without the importer.
pub(super) fn force(cluster: &mut ImportClient, open: &Status, spool: &Path) -> Result<(), Failure> {
    let at = Position::parse(&open.position).filter(|at| at.done == 0).ok_or_else(|| still_loading(open))?;
    check_spool(spool, at)?;
    // Taking the import over stops an importer that still runs, perhaps inside a transaction.
    let own = cluster.begin(&open.id, &open.source, false)?;
    if Position::parse(&own.position).is_none_or(|at| at.done > 0) {
        return Err(Failure::new("the importer was still writing: rerun the import command"));
    }
    finish_now(cluster, own.epoch)?;
    print_line(format_args!("writes to {} after the offset {} are missing", own.source, own.offset));
    Ok(())
}

/// Refuses to finish while the spool has writes that the cluster lacks.
fn check_spool(directory: &Path, at: Position) -> Result<(), Failure> {
    if !directory.is_dir() {
        print_line(format_args!(
            "no spool found at {}, so it couldn't be checked for unapplied writes",
            directory.display()
        ));
        return Ok(());
    }
    let spool = Spool::open(directory)?;
    let Some(end) = spool.recover(Cursor { id: at.replication_id, offset: at.offset })? else {
        return Ok(());
    };
    let mut stream = SpoolReader::new(&spool, at.offset)?;
    let mut commands = CommandReader::new(at.offset);
    while let Some(chunk) = stream.read(end.offset)? {
        commands.push(&chunk.data);
        if !matches!(commands.next_record(), Ok(None)) {
            return Err(Failure::new(format_args!(
                "{0} contains unapplied writes: run the import command until it's 0 B behind, stop it, \
                 and try again. To discard them, delete {0}",
                directory.display()
            )));
        }
    }
    Ok(())
}

/// Requests the cutover and waits for it, repeating the request if a new importer takes over. Times
/// out if there is no progress. After a failure, the request may still stand.
pub(super) fn await_importer(
    cluster: &mut ImportClient,
    id: &str,
    is_interrupted: &dyn Fn() -> bool,
) -> Result<(), Failure> {
    let _progress = Progress::new("finishing", None, Unit::Share);
    let mut asked = None;
    let mut operations = 0;
    let mut progressed = Instant::now();
    loop {
        let status = cluster.status()?.filter(|status| status.id == id).ok_or_else(none_open)?;
        if status.operations != operations {
            operations = status.operations;
            progressed = Instant::now();
        }
        match status.state {
            ImportState::Finished => return Ok(()),
            ImportState::Aborted => return Err(none_open()),
            _ if is_interrupted() => return Err(Failure::new("the import is still open: interrupted")),
            _ if asked != Some(status.epoch) => {
                asked = request(cluster, status.epoch, true)?.then_some(status.epoch)
            }
            ImportState::Open => {
                return Err(Failure::new(format_args!(
                    "the import is still open: {} is still receiving writes, is not responding or may be \
                     paused under Sentinel, or a database is too small. The importer's output says which",
                    status.source
                )));
            }
            ImportState::Cutover if progressed.elapsed() > cluster.patience => {
                return Err(Failure::new(
                    "the import is still open, and the importer is making no progress: rerun the import \
                     command, then --finish. If the source is gone for good, add --force",
                ));
            }
            ImportState::Cutover => thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Requests or cancels the cutover. Returns false if `epoch` is stale.
pub(crate) fn request(cluster: &mut ImportClient, epoch: u64, is_wanted: bool) -> Result<bool, Failure> {
    match cluster.try_call(&["IMPORT", "CUTOVER", &epoch.to_string(), if is_wanted { "1" } else { "0" }])? {
        Reply::Error(error) if ErrorCode::Fenced.begins(&error) => Ok(false),
        Reply::Error(error) => Err(refusal(&error)),
        _ => Ok(true),
    }
}

/// Finishes the import if the cutover is still requested in this epoch. Returns whether it
/// finished.
pub(crate) fn try_finish(cluster: &mut ImportClient, epoch: u64) -> Result<bool, Failure> {
    // The reply may belong to a retry, so check the status instead.
    cluster.try_call(&["IMPORT", "FINISH", &epoch.to_string()])?;
    Ok(cluster
        .status()?
        .is_some_and(|status| status.state == ImportState::Finished && status.epoch == epoch + 1))
}

pub(crate) fn finish_now(cluster: &mut ImportClient, epoch: u64) -> Result<(), Failure> {
    if request(cluster, epoch, true)? && try_finish(cluster, epoch)? {
        Ok(())
    } else {
        Err(refusal("FENCED"))
    }
}

pub(crate) fn abort(shards: &mut Shards, spool: &Path) -> Result<(), Failure> {
    let aborted = shards.each(|cluster| {
        let Some(open) = cluster.status()?.filter(Status::is_open) else { return Ok(None) };
        cluster.abort()?;
        if cluster.status()?.is_some_and(|last| last.state == ImportState::Finished) {
            return Err(Failure::new("the import has just finished, so its data was kept"));
        }
        Ok(Some(open))
    })?;
    let open = aborted.iter().flatten().next().ok_or_else(none_open)?;
    // A running importer has locked its spool, and removes it by itself.
    if let Some(Ok(spool)) = spool.is_dir().then(|| Spool::open(spool)) {
        spool.remove()?;
    }
    let emptied = match open.databases.len() {
        0 if aborted.iter().any(Option::is_none) => "the shards in which it was open are".to_string(),
        0 | 1 => format!("{} is", open.target()),
        _ => format!("{} are", open.target()),
    };
    print_line(format_args!("the import of {} was aborted, and {emptied} empty", open.source));
    if !open.databases.is_empty() {
        print_line("Any function libraries that it added remain, because other teams may use them.");
    }
    Ok(())
}

fn none_open() -> Failure {
    Failure::new("no import is open: start one with `pontoon import SOURCE`")
}
