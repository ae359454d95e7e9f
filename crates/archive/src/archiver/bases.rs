//! Takes base backups, checks for missing objects, and enforces the retention period.

use std::{
    io::{BufReader, BufWriter, Seek},
    time::{Duration, Instant},
};

use pontoon_archive_rules::{Kind, Object, Retention, Timeline};
use pontoon_cli_support::{
    backup::{Freshness, Incoming},
    remote::info::{ask_all, suspects},
    terminal::failure::Failure,
};
use pontoon_kv::Index;
use pontoon_resp::cluster::ShardId;
use pontoon_storage::backup::{self, BackupReader};
use tracing::{error, info, warn};

use super::{
    POLL_INTERVAL, Shared, Warnings,
    check::{ArchiveCheck, Condition, Restorable},
};
use crate::{
    archive::{Archive, ReadError, identify},
    args::now_ms,
    store::Scratch,
};

/// Initial backoff after a failed base backup. It grows exponentially because attempts are
/// expensive for the server.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
const FAILURE_PAUSE_MAX: Duration = Duration::from_secs(300);

/// Bounds on the upkeep interval, which is a quarter of `--retention` or `--base-interval`,
/// whichever is shorter.
const UPKEEP_INTERVAL_MIN: Duration = Duration::from_secs(1);
const UPKEEP_INTERVAL_MAX: Duration = Duration::from_secs(600);

pub(super) fn run(shared: &Shared) {
    let mut base_warnings = Warnings::new("making a base backup");
    let mut upkeep_warnings = Warnings::new("checking for missing and expired objects");
    let shortest = shared.base_interval.min(shared.retention_period.unwrap_or(Duration::MAX));
    let upkeep_interval = (shortest / 4).clamp(UPKEEP_INTERVAL_MIN, UPKEEP_INTERVAL_MAX);
    let mut failure_pause = FAILURE_PAUSE;
    let mut last_upkeep = Instant::now();
    let mut retained = None;
    while shared.pause(POLL_INTERVAL) {
        let is_due = shared.progress.lock().wants_base(shared.base_interval.as_millis() as u64);
        let made = is_due.then(|| make_base(shared));
        shared.progress.lock().history_check.watch(None);
        shared.progress.lock().is_base_failing = matches!(made, Some(Err(_)));
        match made {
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
            match keep_up(shared, &mut retained) {
                Ok(()) => upkeep_warnings.on_success(),
                Err(failure) => upkeep_warnings.on_failure(failure),
            }
        }
    }
}

fn make_base(shared: &Shared) -> Result<(), Failure> {
    let Some((timeline, _)) = shared.progress.lock().stored() else { return Ok(()) };
    shared.progress.lock().history_check.watch(Some(Index(0)..=Index(u64::MAX)));
    let spool = format!("--spool {}", shared.spool.display());
    let plain =
        Scratch::new(&shared.spool).map_err(|error| Failure::new(format_args!("{spool}: {error}")))?;
    let mut incoming =
        Incoming::begin(ask_all(shared.servers(), &shared.access), &shared.access, Freshness::Current)?;
    let entry = Index(incoming.entry.parse().map_err(Failure::new)?);
    shared.progress.lock().history_check.watch(Some(entry..=entry));
    incoming.copy_to(&mut BufWriter::new(&plain.0), &spool)?;
    if let Some(warning) = incoming.warning() {
        warn!(warning, "the base backup comes from a suspect");
    }
    let (base, file) = verify_and_prepare(shared, timeline, plain).map_err(|error| {
        Failure::new(format_args!("cannot use the backup from {}: {error}", incoming.server))
    })?;

    // Upload the log first. Otherwise, a crash would leave a gap before the base backup.
    while shared.progress.lock().stored() < Some(base.position()) {
        if !shared.pause(POLL_INTERVAL) {
            return Ok(());
        }
    }
    if !shared.progress.lock().history_check.has_seen(&base) {
        return Err(Failure::new(format_args!(
            "the log of timeline {timeline} doesn't contain {}",
            base.last
        )));
    }
    if shared.store(&base, &file).is_none() {
        return Ok(());
    }
    let stored = shared.progress.lock().stored();
    let Some(restorable) = check(shared, stored) else {
        return Err(Failure::new("the backup was uploaded, but a restore wouldn't find both it and its log"));
    };
    incoming.confirm();
    info!(entry = base.last.index.0, bytes = base.bytes, "base backup stored");
    shared.progress.lock().on_base(base, restorable.tail);
    Ok(())
}

/// Verifies a backup and then spools it. The archiver has no private key, so it can't verify the
/// backup after encrypting it.
fn verify_and_prepare(
    shared: &Shared,
    timeline: Timeline,
    plain: Scratch,
) -> Result<(Object, Scratch), backup::Error> {
    let group = shared.archive.group;
    let corrupt_keys = backup::verify(&plain.0, group, &|_| ())?.findings.keys.len();
    if corrupt_keys > 0 {
        warn!(corrupt_keys, "the base backup contains corrupt keys: see docs/operations/corrupt-key.md");
    }
    let open = || (&plain.0).rewind().map(|()| BufReader::new(&plain.0));
    let (_, moment) = identify(&mut BackupReader::new(open()?, group)?)?;
    Ok(shared.prepare(Object::empty(Kind::Base, timeline, moment, moment), open()?)?)
}

fn keep_up(shared: &Shared, retained: &mut Option<Retention>) -> Result<(), Failure> {
    let promised = shared.progress.lock().promised();
    // Never delete old objects while the newer ones can't be restored.
    if check(shared, promised).is_none() {
        return Ok(());
    }
    let deleted = delete_old(shared, retained);
    shared.progress.lock().is_retention_failing = deleted.is_err();
    deleted
}

/// Returns what a restore would use if it reaches the `promised` entry, and raises the gap alert if
/// not. Blocks until the store can be listed.
fn check(shared: &Shared, promised: Option<(Timeline, Index)>) -> Option<Restorable> {
    let (timeline, _) = promised?;
    let take = || ArchiveCheck::take(shared).inspect_err(|_| shared.progress.lock().on_listing_failed());
    let check = shared.retry("listing the archive", take)?;
    if check.timeline > timeline || check.timeline == timeline && check.condition == Condition::Forked {
        shared.progress.lock().abandoned = Some(timeline);
        return None;
    }
    if check.reach() < promised || check.condition == Condition::Corrupt {
        let found = check.restorable.filter(|found| found.base.timeline == timeline);
        let after = found.map(|found| found.last.index.0);
        error!(
            after,
            "objects are missing, truncated or unlisted: check the object store. Making a new base backup"
        );
        shared.progress.lock().on_corruption(found, now_ms());
        return None;
    }
    shared.progress.lock().on_checked();
    check.restorable
}

/// Whether the newer base backups may have come from a diverged server.
fn may_have_diverged(shared: &Shared) -> bool {
    let servers = shared.servers.lock().clone();
    suspects(&ask_all(servers, &shared.access)).is_none_or(|suspects| !suspects.is_empty())
}

/// Deletes objects that aren't needed for any restore within `--retention`. `done` tracks the last
/// pass that was completed or abandoned.
fn delete_old(shared: &Shared, done: &mut Option<Retention>) -> Result<(), Failure> {
    let Some(period) = shared.retention_period else { return Ok(()) };
    let archive = &shared.archive;
    let bases = archive.objects(Kind::Base, None)?;
    let now = shared.progress.lock().now;
    let retention = Retention::new(
        &bases,
        period.as_millis() as u64,
        shared.base_interval.as_millis() as u64,
        now,
        now_ms(),
    );
    let Some(retention) = retention.filter(|retention| Some(*retention) != *done) else { return Ok(()) };
    if let Some(shard) =
        dependent_shard(archive, &bases, retention, now.0.saturating_sub(period.as_millis() as u64))?
    {
        info!(%shard, "keeping expired objects because a shard that was split off needs them");
        return Ok(());
    }
    if may_have_diverged(shared) {
        warn!("keeping expired objects because the servers are down or their data has diverged");
        return Ok(());
    }
    match check_oldest_readable(archive, &bases, &retention.base) {
        Ok(()) => {}
        Err(ReadError::Corrupt(reason)) => {
            error!(%reason, "a base backup is corrupt, so older objects are being kept");
            shared.progress.lock().on_corruption(None, now_ms());
            *done = Some(retention);
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    }
    // After a start or a failure, objects before the oldest base may be left.
    let has_leftovers = done.take().is_none_or(|done| done.base != bases[0]);
    // Bases go first. A base without its log would look like a gap.
    for kind in Kind::ALL {
        // Some stores end a listing within the names that the last retention has deleted.
        let mut old = archive.objects(kind, Some(bases[0].position()))?;
        if has_leftovers {
            let earlier = archive.objects(kind, None)?.into_iter();
            old.extend(earlier.filter(|object| object.position() < bases[0].position()));
        }
        old.retain(|object| retention.deletes(object));
        for some in old.chunks(10_000) {
            let names = some.iter().map(|object| archive.name(object)).collect();
            archive.store.delete(names).map_err(|error| archive.location.unusable(error))?;
        }
    }
    info!(oldest = %retention.base.last, "deleted expired objects");
    *done = Some(retention);
    Ok(())
}

/// Verifies the oldest base backup from `first` on that isn't in cold storage. For those that are,
/// the listing has confirmed the size, and the store the checksum of the upload.
fn check_oldest_readable(archive: &Archive, bases: &[Object], first: &Object) -> Result<(), ReadError> {
    let mut checked = archive.check_bytes(first);
    for base in bases.iter().filter(|base| base.position() > first.position()) {
        if !matches!(checked, Err(ReadError::Cold(_))) {
            break;
        }
        checked = archive.check_bytes(base);
    }
    checked
}

/// Finds a child shard that needs the objects about to be deleted in order to restore cluster time
/// `since_ms` or later. A new shard depends on its parent's objects until it has a full base
/// backup.
fn dependent_shard(
    archive: &Archive,
    bases: &[Object],
    retention: Retention,
    since_ms: u64,
) -> Result<Option<ShardId>, Failure> {
    // The split of an earlier timeline may be undone, and then its shard never gets a base.
    let first = bases.iter().find(|base| base.timeline == retention.base.timeline).unwrap_or(&retention.base);
    let is_threatened = |base: &Object| {
        base.parent == Some(archive.shard.id)
            && (first.last.index..retention.base.last.index).contains(&base.first.index)
            && first.last.clock() <= base.first.clock()
    };
    for shard in archive.shards()?.into_iter().filter(|shard| *shard > archive.shard.id) {
        let others = archive.sibling(shard).objects(Kind::Base, None)?;
        if others.iter().rfind(|base| base.last.clock().0 <= since_ms).is_some_and(is_threatened) {
            return Ok(Some(shard));
        }
    }
    Ok(None)
}
