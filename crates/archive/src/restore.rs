//! Restores one shard from an archive by loading a base backup and replaying the log after it.
//!
//! Each object is read only once. If the restore fails, the unfinished data directory is emptied.

mod temporary;

use std::path::Path;

use pontoon_archive_rules::{Chain, ChainError, Kind, Moment, Object, Plan, Target, Timeline, time};
use pontoon_cli_support::terminal::{
    failure::Failure,
    progress::{Progress, Unit},
};
use pontoon_kv::{EARLIER_BUILD_ADVICE, Entry, Index, Machine, Origin, Revisions, Store, StoreError};
use pontoon_resp::cluster::ShardId;
use pontoon_storage::new_cluster::{self, Restoring};

pub(crate) use self::temporary::{TemporaryDirectory, temporary_directory};
use crate::archive::{Archive, Listing, ReadError, warn};

/// How to handle a corrupt segment whose entries are also available in other segments.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnCorruption {
    Warn,
    Fail,
}

/// Restores `target` into the unfinished directory `data`, and returns the state with the plan
/// used. If a base backup is unreadable, falls back to an earlier one on the same timeline.
pub(crate) fn load(
    archive: &Archive,
    listing: &Listing,
    target: Target,
    data: &Path,
) -> Result<(Restoring, Plan), Failure> {
    for name in &listing.unrecognized {
        warn(format_args!("ignoring {name}: not an archive object, unless a newer Pontoon wrote it"));
    }
    listing.corruption(archive).for_each(warn);
    let plan = listing.timelines(|_| true).plan(target).map_err(|refusal| archive.refusal(&refusal))?;
    execute(archive, plan, data)
}

fn execute(archive: &Archive, mut plan: Plan, data: &Path) -> Result<(Restoring, Plan), Failure> {
    let mut corrupt = Vec::new();
    let mut locked = Vec::new();
    let mut restoring = loop {
        let error = match load_base(archive, &plan.base, data) {
            Ok(restoring) => break restoring,
            Err(error) => error,
        };
        match error {
            ReadError::Corrupt(_) => corrupt.push(plan.base),
            ReadError::NoKey(_) => locked.push(plan.base.recipients),
            ReadError::Cold(failure) | ReadError::Other(failure) => return Err(failure),
        }
        let is_usable = |object: &Object| !corrupt.contains(object) && !locked.contains(&object.recipients);
        let Some(other) = plan_again(archive, &plan, is_usable)? else { return Err(error.into()) };
        warn(Failure::from(error));
        plan = other;
    };
    advance(archive, &plan, OnCorruption::Warn, &mut restoring)?;
    Ok((restoring, plan))
}

/// Applies the entries of a plan to its base backup.
pub(crate) fn advance(
    archive: &Archive,
    plan: &Plan,
    on_corruption: OnCorruption,
    Restoring { machine, migration, .. }: &mut Restoring,
) -> Result<(), Failure> {
    replay(archive, plan, on_corruption, machine, |machine, revisions, entries, _| {
        migration.apply(machine, revisions, entries).map_err(not_applied)
    })
}

/// Looks for an alternative plan that reaches the same state using only usable objects.
fn plan_again(
    archive: &Archive,
    plan: &Plan,
    is_usable: impl Fn(&Object) -> bool,
) -> Result<Option<Plan>, Failure> {
    let timelines =
        archive.list(Target::Before(Index(plan.certain.0 + 1)), &is_usable)?.timelines(&is_usable);
    let is_same = |(timeline, _): &(Timeline, _)| *timeline == plan.base.timeline;
    Ok(timelines.iter().find(is_same).and_then(|(_, catalog)| {
        let base = catalog.objects(Kind::Base).iter().rfind(|base| base.last.index <= plan.certain)?;
        let other =
            (catalog.reach(base.last).index >= plan.last).then(|| catalog.plan_from(base, plan.last))?;
        Some(Plan { base: *base, segments: other.ok()?.segments, ..*plan })
    }))
}

pub(crate) fn load_base(archive: &Archive, base: &Object, data: &Path) -> Result<Restoring, ReadError> {
    let restoring = match base.parent {
        Some(parent) => split_off(archive, base, parent, data).map_err(ReadError::Other)?,
        None => {
            let progress = Progress::new("loading", Some(base.bytes), Unit::Bytes);
            Restoring::load(archive.base(base, &progress)?, data, archive.group).map_err(
                |error| match error {
                    new_cluster::Error::Backup(error) => archive.refuse_base(base, error),
                    error => ReadError::Other(Failure::new(error)),
                },
            )?
        }
    };
    let members = restoring.machine.members();
    archive.check_identity(base, (members.cluster.id, Moment::of(&restoring.machine)))?;
    if members.slots.shard() != archive.shard.id {
        return Err(ReadError::Corrupt(
            archive.refuse(base, format_args!("it has the slots {}", members.slots)),
        ));
    }
    Ok(restoring)
}

/// Derives a new shard's initial state by restoring its parent up to the split.
fn split_off(archive: &Archive, base: &Object, parent: ShardId, data: &Path) -> Result<Restoring, Failure> {
    let source = archive.sibling(parent);
    let target = Target::Before(base.last.index);
    let timelines = source.list(target, |_| true)?.timelines(|_| true);
    let mut reason = Failure::new("its archive doesn't contain that entry");
    for (_, catalog) in timelines.iter().filter(|(_, catalog)| catalog.covers(target)) {
        let plan = catalog.plan(target).map_err(|refusal| source.refusal(&refusal));
        match plan.and_then(|plan| execute(&source, plan, data)) {
            Ok((mut restoring, _)) if Moment::of(&restoring.machine) == base.first => {
                let origin = Origin { cut: base.first.index, clock: base.last.clock() };
                restoring.machine.apply_all(&[origin.first_entry(base.first.term)]).map_err(not_applied)?;
                return Ok(restoring);
            }
            // Another timeline has an entry with the same index.
            Ok(_) => {}
            Err(failure) => reason = failure,
        }
    }
    Err(Failure::new(format_args!(
        "that moment needs the state of shard {parent} at {}: {reason}",
        base.first
    )))
}

/// Visits each entry in a plan exactly once, in order. `visit` must apply it to `machine`. Fails if
/// the entries were originally executed by a revision that this binary can neither replay nor
/// migrate.
pub(crate) fn replay<S: Store>(
    archive: &Archive,
    plan: &Plan,
    on_corruption: OnCorruption,
    machine: &mut Machine<S>,
    mut visit: impl FnMut(&mut Machine<S>, &Revisions, &[Entry], &Progress) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut chain = Chain::new(plan);
    let mut skipped = Vec::new();
    // The first of the skipped segments that have entries after the chain's last one.
    let culprit = |skipped: &mut Vec<(Index, ReadError)>, last: Index| {
        let at = skipped.iter().position(|(index, _)| *index > last).expect("a plan has no holes");
        Failure::from(skipped.remove(at).1)
    };
    archive.for_each_segment("replaying", &plan.segments, |object, read, progress| {
        let (origin, segment) = match read {
            Ok(read) => read,
            Err(ReadError::Cold(failure) | ReadError::Other(failure)) => return Err(failure),
            Err(ReadError::Corrupt(failure)) if on_corruption == OnCorruption::Fail => return Err(failure),
            Err(error) => {
                skipped.push((object.last.index, error));
                return Ok(());
            }
        };
        progress.note(time(object.last.unix_ms));
        let entries = match chain.add(&segment) {
            Ok(entries) => entries,
            Err(ChainError::Hole(last)) => return Err(culprit(&mut skipped, last)),
            Err(error) => return Err(archive.refuse(object, error)),
        };
        let revisions = revisions_of(&origin.binary_version);
        let check_revision = |machine: &Machine<S>| {
            let level = machine.limits().level;
            if !revisions.conflict_at(level, &Revisions::known()) || revisions.need_migration_at(level) {
                return Ok(());
            }
            let reason = "it is from another development build, and replaying it could lose writes";
            Err(archive.cannot_read(object, format_args!("{reason}: {EARLIER_BUILD_ADVICE}")))
        };
        check_revision(machine)?;
        let visited = visit(machine, &revisions, entries, progress);
        // The segment may have raised the level. Another revision also explains a failed replay.
        check_revision(machine)?;
        visited
    })?;
    if !chain.is_complete() {
        return Err(culprit(&mut skipped, chain.last().index));
    }
    for (_, error) in skipped {
        if let ReadError::Corrupt(failure) = error {
            warn(format_args!("another archiver's copy was used: {failure}"));
        }
    }
    Ok(())
}

/// Returns the revisions in a segment's version, such as `0.2.0+4`.
fn revisions_of(version: &str) -> Revisions {
    match version.split_once('+') {
        Some((_, revisions)) => Revisions::parse(revisions).unwrap_or_default(),
        // The first development builds with level 2 recorded no revision.
        None if version == "0.2.0" => Revisions(vec![0]),
        None => Revisions::default(),
    }
}

pub(crate) fn not_applied(error: StoreError) -> Failure {
    Failure::new(format_args!("cannot replay the log: {error}"))
}
