//! `pontoon verify` of an archive: replays the log from each base to the next, and compares the
//! states.

use std::env;

use pontoon_cli_support::terminal::{failure::Failure, output::print_line};
use pontoon_kv::{Findings, Index, state_hash};
use pontoon_resp::cluster::{SlotRange, check_coverage};
use pontoon_storage::new_cluster::Restoring;

use crate::{
    archive::{Archive, about},
    restore::{check_segments, load_base, replay},
    rules::{Catalog, Kind, Object, Plan, Refusal, Window, time},
};

/// The last state of a window.
struct State {
    findings: Findings,
    hash: u128,
    slots: SlotRange,
}

/// Checks all objects and replays the whole log of each shard, in TMPDIR. For each, returns the
/// damage in its newest state, and a sentence that describes its archive.
pub fn run(archives: &[Archive]) -> Result<Vec<(Findings, String)>, Failure> {
    let (mut ranges, mut reports) = (Vec::new(), Vec::new());
    for archive in archives {
        let shard = (archives.len() > 1).then_some(archive.shard.id);
        let (State { findings, slots, .. }, text) =
            check_shard(archive).map_err(|failure| Failure::new(about(shard, failure)))?;
        ranges.push(slots);
        reports.push((findings, if shard.is_some() { format!("slots {slots}, {text}") } else { text }));
    }
    check_coverage(ranges).map_err(|coverage| {
        Failure::new(format_args!(
            "at the end of the archive, {coverage}: after a split, let the archiver catch up"
        ))
    })?;
    Ok(reports)
}

fn check_shard(archive: &Archive) -> Result<(State, String), Failure> {
    let (catalog, strangers) = archive.catalog()?;
    if let Some(name) = strangers.first() {
        return Err(Failure::new(format_args!("no archiver writes an object such as {name}: move it away")));
    }
    // These include the segments that a replay doesn't need.
    check_segments(archive, catalog.objects(Kind::Log))?;
    let windows = catalog.windows();
    let mut newest = None;
    for window in &windows {
        newest = Some(replay_window(archive, &catalog, window)?);
    }
    let state = newest.ok_or_else(|| archive.location.unusable(Refusal::NoBase))?;
    let hash = state.hash;
    let gaps: Vec<String> = catalog.gaps().iter().map(ToString::to_string).collect();
    if !gaps.is_empty() {
        return Err(Failure::new(format_args!(
            "{}\nAll other moments of this shard are intact. Copy lost objects back, or wait until the \
             archiver's --keep has deleted those before the gap",
            gaps.join("\n")
        )));
    }
    let Window { first, last } = windows[0];
    let (cluster, end) = (archive.shard.cluster, time(catalog.end_ms().unwrap_or(last.unix_ms)));
    Ok((
        state,
        format!("archive of the cluster {cluster} from {first} to {end}, state {}:{hash:032x}", last.index),
    ))
}

fn replay_window(archive: &Archive, catalog: &Catalog, window: &Window) -> Result<State, Failure> {
    let folder = tempfile::Builder::new().prefix("pontoon-verify").tempdir().map_err(|error| {
        Failure::new(format_args!("cannot write to {}: {error}; set TMPDIR", env::temp_dir().display()))
    })?;
    let range = window.first.index..=window.last.index;
    let mut state: Option<(Restoring, &Object)> = None;
    for base in catalog.objects(Kind::Base).iter().filter(|base| range.contains(&base.last.index)) {
        let expected = archive.check_base(base)?;
        let replayed = match state.take() {
            Some((restoring, earlier)) => advance(archive, catalog, restoring, earlier, base.last.index)?,
            None => None,
        };
        let restoring = match replayed {
            Some((_, hash)) if hash != expected => {
                return Err(Failure::new(format_args!(
                    "the replay of the log gives the state {hash:032x}, but the object {} has {expected:032x}: \
                     restore earlier moments with the version that has written them",
                    archive.name(base)
                )));
            }
            Some((restoring, hash)) => {
                print_line(format_args!("the replay gives the base of {}, state {hash:032x}", base.last));
                restoring
            }
            None => load_base(archive, base, folder.path())?,
        };
        state = Some((restoring, base));
    }
    let (restoring, base) = state.expect("a window begins with a base");
    let end = advance(archive, catalog, restoring, base, window.last.index)?;
    let (restoring, hash) = end.expect("the log reaches the end of a window");
    Ok(State {
        findings: restoring.find_damage().map_err(Failure::new)?,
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
    let segments = catalog.chain(base.last.index).take_while(|segment| segment.first.index <= last);
    let plan = Plan {
        base: *base,
        segments: segments.copied().collect(),
        last,
        until_ms: u64::MAX,
        is_after_end: false,
    };
    replay(archive, &plan, &mut restoring)?;
    if restoring.machine.applied().index < last {
        return Ok(None);
    }
    let hash = state_hash(restoring.machine.store()).map_err(Failure::new)?;
    Ok(Some((restoring, hash)))
}
