//! `pontoon verify` of an archive: replays the log from each base to the next, and compares the
//! states.

use std::env;

use pontoon_cli_support::terminal::{failure::Failure, output::print_line};
use pontoon_kv::{Findings, Index, state_hash};
use pontoon_storage::new_cluster::Restoring;

use crate::{
    archive::Archive,
    restore::{check_segments, load_base, replay},
    rules::{Catalog, Kind, Object, Plan, Refusal, Window, time},
};

/// Checks all objects and replays the whole log, in TMPDIR. Returns the damage in the newest state,
/// and a sentence that describes the archive.
pub fn run(archive: &Archive) -> Result<(Findings, String), Failure> {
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
    let (findings, hash) = newest.ok_or_else(|| archive.location.unusable(Refusal::NoBase))?;
    let gaps: Vec<String> = catalog.gaps().iter().map(ToString::to_string).collect();
    if !gaps.is_empty() {
        return Err(Failure::new(gaps.join("\n")));
    }
    let Window { first, last } = windows[0];
    let (cluster, end) = (archive.shard.cluster, time(catalog.end_ms().unwrap_or(last.unix_ms)));
    Ok((
        findings,
        format!("archive of the cluster {cluster} from {first} to {end}, state {}:{hash:032x}", last.index),
    ))
}

/// Returns the damage in the window's last state, and the hash of that state.
fn replay_window(archive: &Archive, catalog: &Catalog, window: &Window) -> Result<(Findings, u128), Failure> {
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
    Ok((restoring.find_damage().map_err(Failure::new)?, hash))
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
