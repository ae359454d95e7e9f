//! Makes new bases, looks for lost objects, and deletes those that are no longer needed.

use std::{
    io::{BufReader, BufWriter, Seek},
    time::{Duration, Instant},
};

use pontoon_cli_support::{
    backup::{Freshness, Incoming},
    remote::info::ask_all,
    terminal::failure::Failure,
};
use pontoon_storage::backup::{self, BackupReader};
use tracing::{error, info, warn};

use super::{POLL_INTERVAL, Shared, Warnings, resume};
use crate::{
    archive::{identify, is_damage},
    args::now_ms,
    rules::{Kind, Object, Retention},
    store::Scratch,
};

/// Pause after a failed base. It doubles up to the maximum, because each attempt costs a server
/// much work.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
const FAILURE_PAUSE_MAX: Duration = Duration::from_secs(300);

/// Lost and old objects are looked for four times within `--keep` and `--base-interval`, but within
/// these bounds.
const UPKEEP_INTERVAL_MIN: Duration = Duration::from_secs(1);
const UPKEEP_INTERVAL_MAX: Duration = Duration::from_secs(3600);

pub(super) fn run(shared: &Shared) {
    let (mut base_warnings, mut upkeep_warnings) =
        (Warnings::new("making a base"), Warnings::new("looking for lost and old objects"));
    let shortest = shared.base_interval.min(shared.keep.unwrap_or(Duration::MAX));
    let upkeep_interval = (shortest / 4).clamp(UPKEEP_INTERVAL_MIN, UPKEEP_INTERVAL_MAX);
    let (mut failure_pause, mut last_upkeep, mut retained) = (FAILURE_PAUSE, Instant::now(), None);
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
        if last_upkeep.elapsed() >= upkeep_interval {
            last_upkeep = Instant::now();
            match find_lost(shared).and_then(|()| delete_old(shared, &mut retained)) {
                Ok(()) => upkeep_warnings.on_success(),
                Err(failure) => upkeep_warnings.on_failure(failure),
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
    let damaged_keys = backup::verify(&plain.0, group, &|_| ())?.findings.keys.len();
    if damaged_keys > 0 {
        warn!(damaged_keys, "the base has damaged keys: see docs/operations/damaged-key.md");
    }
    let open = || (&plain.0).rewind().map(|()| BufReader::new(&plain.0));
    let (_, moment) = identify(&mut BackupReader::new(open()?, group)?)?;
    Ok(shared.prepare(Object::empty(Kind::Base, moment, moment), open()?)?)
}

/// Checks that the newest base and its log are still there. Otherwise, nothing that is stored from
/// now on could be restored.
fn find_lost(shared: &Shared) -> Result<(), Failure> {
    let promised = shared.progress.lock().promised();
    let found = resume(&shared.archive)?.promised();
    if found < promised {
        let after = found.map(|index| index.0);
        error!(after, "objects are missing: find out what has deleted them. Making a new base");
        shared.progress.lock().on_damage(now_ms());
    }
    Ok(())
}

/// Deletes the objects that only moments before `--keep` need. `done` is the last retention that
/// was completed or given up.
fn delete_old(shared: &Shared, done: &mut Option<Retention>) -> Result<(), Failure> {
    let Some(keep) = shared.keep else { return Ok(()) };
    let archive = &shared.archive;
    let bases = archive.objects(Kind::Base, None, |_| true)?;
    let now = shared.progress.lock().now;
    let retention = Retention::new(&bases, keep.as_millis() as u64, now, now_ms());
    let Some(retention) = retention.filter(|retention| Some(*retention) != *done) else { return Ok(()) };
    match archive.check_bytes(&retention.base) {
        Ok(()) => {}
        Err(error) if is_damage(&error) => {
            let reason = archive.refuse(&retention.base, error);
            error!(%reason, "a base is damaged, so older objects stay");
            shared.progress.lock().on_damage(now_ms());
            *done = Some(retention);
            return Ok(());
        }
        Err(error) => return Err(archive.unreadable(&retention.base, error)),
    }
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
