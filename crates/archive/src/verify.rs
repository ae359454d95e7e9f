//! `pontoon verify` for archives: replays the log from each base backup to the next and compares
//! the state hashes.

use std::{ops::RangeInclusive, time::Duration};

use pontoon_archive_rules::{Catalog, Kind, Object, Refusal, Target, Window, time};
use pontoon_cli_support::terminal::{failure::Failure, output::print_line};
use pontoon_kv::{Findings, Index, state_hash};
use pontoon_resp::cluster::{SlotRange, check_coverage};
use pontoon_storage::new_cluster::Restoring;

use crate::{
    archive::{Archive, Listing},
    args::now_ms,
    restore::{self, OnCorruption, load_base, temporary_directory},
    selection::describe_end,
};

/// Maximum attempts per shard. Verification restarts if retention deletes objects while it is
/// running.
const ATTEMPTS_MAX: usize = 10;

/// The last state of a window.
struct State {
    findings: Findings,
    hash: u128,
    slots: SlotRange,
}

/// Verifies every object and replays each shard's entire log in `TMPDIR`. For each shard, returns
/// any corruption in the latest state and a summary of the archive.
///
/// # Errors
///
/// Fails if an object is invalid, the archive has a gap, or its end is more than `age_max` from the
/// current time.
pub fn run(archives: &[Archive], age_max: Duration) -> Result<Vec<(Findings, String)>, Failure> {
    let mut ranges = Vec::new();
    let mut reports = Vec::new();
    for archive in archives {
        let (State { findings, slots, .. }, text) =
            check_shard(archive, age_max).map_err(|failure| Failure::new(archive.about(failure)))?;
        ranges.push(slots);
        reports
            .push((findings, if archive.label.is_some() { format!("slots {slots}, {text}") } else { text }));
    }
    check_coverage(ranges).map_err(|coverage| {
        Failure::new(format_args!(
            "at the end of the archive, {coverage}: after a split, let the archiver catch up"
        ))
    })?;
    Ok(reports)
}

fn check_shard(archive: &Archive, age_max: Duration) -> Result<(State, String), Failure> {
    let mut attempts = 1;
    loop {
        let begun_ms = now_ms();
        let age_ms_max = age_max.as_millis() as u64;
        let listing = archive.list(Target::BEGINNING, |_| true)?;
        // An end in the future would hide a stopped archiver until that time.
        let recent_ms = begun_ms.saturating_sub(age_ms_max)..=now_ms().saturating_add(age_ms_max);
        match check_listing(archive, &listing, recent_ms) {
            Err(_) if attempts < ATTEMPTS_MAX && archive.oldest()? != listing.oldest => attempts += 1,
            result => return result,
        }
    }
}

fn check_listing(
    archive: &Archive,
    listing: &Listing,
    recent_ms: RangeInclusive<u64>,
) -> Result<(State, String), Failure> {
    if let Some(name) = listing.unrecognized.first() {
        return Err(Failure::new(format_args!(
            "unrecognized object {name}: move it out of the archive, unless a newer Pontoon wrote it"
        )));
    }
    listing.corruption(archive).try_for_each(Err)?;
    let timelines = listing.timelines(|_| true);
    let mut newest = None;
    for (_, catalog) in timelines.iter().filter(|(_, catalog)| catalog.fork().is_none()) {
        for window in catalog.windows() {
            newest = Some((replay_window(archive, catalog, &window)?, window, catalog.end_ms()));
        }
    }
    let gaps: Vec<String> = timelines.gaps().iter().map(|gap| gap.describe(archive.label)).collect();
    if !gaps.is_empty() {
        return Err(Failure::new(format_args!(
            "{}\nCopy lost objects back, verify one --timeline, or wait until the archiver's --retention \
             has deleted the objects before the gap",
            gaps.join("\n")
        )));
    }
    let (state, Window { first, last }, end_ms) = newest.ok_or_else(|| archive.refusal(&Refusal::NoBase))?;
    if !recent_ms.contains(&end_ms) {
        return Err(Failure::new(format_args!(
            "all listed objects are intact, but {}: check that the archiver is running and that the \
             store lists all objects. For the archive of a retired cluster, raise --max-age",
            describe_end(end_ms)
        )));
    }
    let cluster = archive.shard.cluster;
    let end = time(end_ms);
    let hash = state.hash;
    Ok((
        state,
        format!("archive of the cluster {cluster} from {first} to {end}, state {}:{hash:032x}", last.index),
    ))
}

fn replay_window(archive: &Archive, catalog: &Catalog, window: &Window) -> Result<State, Failure> {
    let directory = temporary_directory()?;
    let range = window.first.index..=window.last.index;
    let mut bases = catalog.objects(Kind::Base).iter().filter(|base| range.contains(&base.last.index));
    let mut earlier = bases.next().expect("a window begins with a base backup");
    let mut restoring = load_base(archive, earlier, directory.path())?;
    for base in bases {
        let expected = archive.check_base(base)?;
        restoring = match advance(archive, catalog, restoring, earlier, base.last.index)? {
            Some((migrated, hash)) if hash != expected && migrated.migration.may_differ() => {
                drop(migrated);
                load_base(archive, base, directory.path())?
            }
            Some((_, hash)) if hash != expected => {
                return Err(Failure::new(format_args!(
                    "replaying the log produces state {hash:032x}, but the object {} has \
                     {expected:032x}: to restore an earlier point in time, use the version that wrote \
                     that part of the log",
                    archive.name(base)
                )));
            }
            Some((restoring, hash)) => {
                print_line(format_args!(
                    "the replay matches the base backup of {}, state {hash:032x}",
                    base.last
                ));
                restoring
            }
            None => load_base(archive, base, directory.path())?,
        };
        earlier = base;
    }
    let end = advance(archive, catalog, restoring, earlier, window.last.index)?;
    let (restoring, hash) = end.expect("the log reaches the end of a window");
    Ok(State {
        findings: restoring.find_corruption().map_err(Failure::new)?,
        hash,
        slots: restoring.machine.members().slots,
    })
}

/// Replays the log from a base up to an entry, and hashes the state. `None`: an entry is missing.
fn advance(
    archive: &Archive,
    catalog: &Catalog,
    mut restoring: Restoring,
    base: &Object,
    last: Index,
) -> Result<Option<(Restoring, u128)>, Failure> {
    let Ok(plan) = catalog.plan_from(base, last) else { return Ok(None) };
    restore::advance(archive, &plan, OnCorruption::Fail, &mut restoring)?;
    restoring.migration.check().map_err(Failure::new)?;
    let hash = state_hash(restoring.machine.store()).map_err(Failure::new)?;
    Ok(Some((restoring, hash)))
}
