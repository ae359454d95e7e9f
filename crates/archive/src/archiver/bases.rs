//! Makes new bases, and deletes the objects that are no longer needed.

use std::{
    fs::File,
    io::{BufReader, BufWriter},
    time::{Duration, Instant},
};

use pontoon_cli_support::{
    backup::{Freshness, Incoming},
    remote::info::ask_all,
    terminal::failure::Failure,
};
use pontoon_storage::backup::{self, BackupReader};
use tracing::{info, warn};

use super::{POLL_INTERVAL, Shared, Warnings};
use crate::{
    archive::identify,
    args::now_ms,
    rules::{Kind, Object, Retention},
    store::Scratch,
};

/// Pause after a failed base. It doubles up to the maximum, because each attempt costs a server
/// much work.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
const FAILURE_PAUSE_MAX: Duration = Duration::from_secs(300);

/// Old objects are looked for four times within `--keep`, but within these bounds.
const RETENTION_INTERVAL_MIN: Duration = Duration::from_secs(1);
const RETENTION_INTERVAL_MAX: Duration = Duration::from_secs(3600);

pub(super) fn run(shared: &Shared) {
    let (mut base_warnings, mut retention_warnings) =
        (Warnings::new("making a base"), Warnings::new("retention"));
    let (mut failure_pause, mut last_retention, mut retained) = (FAILURE_PAUSE, Instant::now(), None);
    while shared.pause(POLL_INTERVAL) {
        let is_due = shared.progress.lock().wants_base(shared.base_interval.as_millis() as u64);
        match is_due.then(|| make_base(shared)) {
            None => {}
            Some(Ok(())) => {
                base_warnings.on_success();
                failure_pause = FAILURE_PAUSE;
            }
            Some(Err(failure)) => {
                base_warnings.on_failure(failure);
                shared.pause(failure_pause);
                failure_pause = FAILURE_PAUSE_MAX.min(2 * failure_pause);
            }
        }
        let Some(keep) = shared.keep else { continue };
        if last_retention.elapsed() >= (keep / 4).clamp(RETENTION_INTERVAL_MIN, RETENTION_INTERVAL_MAX) {
            last_retention = Instant::now();
            match delete_old(shared, keep, &mut retained) {
                Ok(()) => retention_warnings.on_success(),
                Err(failure) => retention_warnings.on_failure(failure),
            }
        }
    }
}

fn make_base(shared: &Shared) -> Result<(), Failure> {
    let spool = format!("--spool {}", shared.spool.display());
    let plain =
        Scratch::new(&shared.spool).map_err(|error| Failure::new(format_args!("{spool}: {error}")))?;
    let mut incoming =
        Incoming::begin(ask_all(shared.servers(), &shared.access), &shared.access, Freshness::Current)?;
    incoming.copy_to(&mut BufWriter::new(&plain.0), &spool)?;
    let (base, file) = verify_and_prepare(shared, plain).map_err(|error| {
        Failure::new(format_args!("cannot use the backup from {}: {error}", incoming.server))
    })?;

    // If the base came first, a kill would leave a gap before it.
    shared.progress.lock().awaited = base.last.index;
    while shared.progress.lock().stored().is_none_or(|stored| stored.index < base.last.index) {
        if !shared.pause(POLL_INTERVAL) {
            return Ok(());
        }
    }
    if shared.store(&base, &file).is_some() {
        shared.progress.lock().on_base(base);
        incoming.confirm();
        info!(entry = base.last.index.0, bytes = base.bytes, "base stored");
    }
    Ok(())
}

/// Verifies a backup while it can still be read: the archiver has no private key.
fn verify_and_prepare(shared: &Shared, plain: Scratch) -> Result<(Object, Scratch), backup::Error> {
    let group = shared.archive.group;
    let damaged_keys = backup::verify(&plain.path(), group)?.findings.keys.len();
    if damaged_keys > 0 {
        warn!(damaged_keys, "the base has damaged keys: see docs/operations/damaged-key.md");
    }
    let open = || File::open(plain.path()).map(BufReader::new);
    let (_, moment) = identify(&mut BackupReader::new(open()?, group)?)?;
    Ok(shared.prepare(Object::empty(Kind::Base, moment, moment), open()?)?)
}

/// Deletes the objects that only moments before `keep` need. `done` is the last completed deletion.
fn delete_old(shared: &Shared, keep: Duration, done: &mut Option<Retention>) -> Result<(), Failure> {
    let archive = &shared.archive;
    let bases = archive.objects(Kind::Base, None, |_| true)?;
    let now = shared.progress.lock().now;
    let retention = Retention::new(&bases, keep.as_millis() as u64, now, now_ms());
    let Some(retention) = retention.filter(|retention| Some(*retention) != *done) else { return Ok(()) };
    archive.check_bytes(&retention.base)?;
    // Bases go first. A base without its log would look like a gap.
    for kind in Kind::ALL {
        let old = archive.objects(kind, None, |object| retention.deletes(object))?;
        for some in old.chunks(10_000) {
            let names = some.iter().map(|object| archive.name(object)).collect();
            archive.store.delete(names).map_err(|error| archive.location.unusable(error))?;
        }
    }
    info!(oldest = %retention.base.last, "older objects are deleted");
    *done = Some(retention);
    Ok(())
}
