//! Power cuts: after each disk operation by a real server, this test builds the directories that a
//! power cut could leave. The real recovery opens them, and must find all acknowledged writes. (The
//! method follows Pillai et al., *All file systems are not created equal*, OSDI 2014.)
//!
//! - `recorder` records each write, sync and rename in the log, the state and the data directory.
//! - `disk` builds the directories that a power cut could leave.
//! - `history` is the server's work, and the expected contents after each step.
//! - `cuts` runs the recovery on each directory.
//! - `ranges` cuts the power while the state removes garbage.
//! - `in_place` cuts the power during `pontoon recover`.

#![cfg(target_os = "linux")]
#![allow(clippy::print_stderr, reason = "shows the number of steps and directories")]
#![allow(unreachable_pub, reason = "modules of a test")]

#[path = "../common/mod.rs"]
mod common;
mod cuts;
mod disk;
mod history;
mod in_place;
mod ranges;
mod recorder;

use std::{path::Path, time::Instant};

use common::{Directory, log};
use cuts::Cuts;
use disk::{Disk, NodeId, Step};
use history::{Expected, History, Moment, Said, Work};
use recorder::record;

/// Environment variable with the number of servers to record.
const SERVERS_VARIABLE: &str = "PONTOON_POWER_CUTS";

/// Number of rounds of work per server.
fn turns() -> u64 {
    pontoon_random::short_or_long(8, 20)
}

/// Records the work of a server in a new data directory.
fn record_server(work: impl FnOnce(&Path) -> History) -> (Disk, Vec<Step>, History) {
    let directory = Directory::in_memory();
    record(directory.path(), || work(&directory.path().join("data")))
}

#[test]
fn a_power_cut_loses_no_acknowledged_write() {
    let servers: u64 =
        std::env::var(SERVERS_VARIABLE).map_or(1, |servers| servers.parse().expect("a number"));
    let started = Instant::now();
    let mut cuts = Cuts::default();
    for seed in 1..=servers {
        let (before, steps, history) = record_server(|data| Work::run(data, seed, turns()));
        cuts.enumerate(&format!("server {seed}"), before, &steps, &history, Expected::nothing(), true);
    }
    eprintln!("{servers} servers, {cuts}, {} s", started.elapsed().as_secs());
    cuts.assert_no_failure();
}

/// A start deletes the files that the newest manifest and generation have replaced.
#[test]
fn a_power_cut_after_a_kill_between_a_rename_and_its_sync_loses_nothing() {
    let (mut disk, steps, history) = record_server(|data| Work::run(data, 1, turns()));
    let mut expected = Expected::nothing();
    let mut cuts = Cuts::default();
    let mut kills = 0;
    for (number, step) in steps.iter().enumerate() {
        disk.step(step);
        expected.step(step, &history);
        if matches!(step, Step::Rename { to, .. } if to.eq_ignore_ascii_case("current")) {
            kills += 1;
            cuts.enumerate_restart(&format!("killed after step {number}"), &disk, &history, &expected);
        }
    }
    eprintln!("{kills} kills, {cuts}");
    assert!(kills > 0);
    cuts.assert_no_failure();
}

#[test]
fn a_power_cut_during_a_purge_or_a_close_loses_nothing() {
    cut_during(&[Moment::Purge, Moment::PurgeAndTrim, Moment::PurgeAndReplace, Moment::Close]);
}

#[test]
fn a_power_cut_leaves_the_log_of_the_parent_or_of_the_child() {
    cut_during(&[Moment::Found]);
}

fn cut_during(moments: &[Moment]) {
    let mut cuts = Cuts::default();
    for &moment in moments {
        let (mut disk, steps, history) = record_server(|data| Work::run_until(moment, data));
        let mut parts = steps.split(|step| matches!(step, Step::Say(Said::Moment)));
        let [before, during] = [(); 2].map(|()| parts.next().expect("the moment has a start and an end"));
        let mut expected = Expected::nothing();
        for step in before {
            disk.step(step);
            expected.step(step, &history);
        }
        cuts.enumerate(&format!("{moment:?}"), disk, during, &history, expected, false);
    }
    eprintln!("{moments:?}: {cuts}");
    cuts.assert_no_failure();
}

/// After a failed sync, Linux keeps the data in memory, but never writes it to the disk.
#[test]
fn a_restart_rewrites_the_tail_of_the_log() {
    let directory = Directory::in_memory();
    let log = log::open(directory.path());
    let entry = log::entry(1, 1, 100);
    log::write(&log, log::append(vec![entry.clone()]));
    // Taken from the running server, because a clean stop would sync.
    let killed = common::copy(directory.path());
    let (_, steps, _) = record(killed.path(), || log::open(killed.path()));
    let writes_entry = |step: &Step| match step {
        Step::Write { bytes, .. } => bytes.windows(100).any(|part| part == &entry.data[..]),
        _ => false,
    };
    assert!(steps.iter().any(writes_entry), "the entry is only in memory");
}

#[test]
fn a_missing_sync_would_be_detected() {
    let (before, steps, history) = record_server(|data| Work::run(data, 1, turns()));
    let directories: Vec<NodeId> = steps
        .iter()
        .filter_map(|step| match step {
            Step::Create { node, is_directory: true, .. } => Some(*node),
            _ => None,
        })
        .collect();
    for drops_directory_syncs in [true, false] {
        let is_removed = |step: &Step| matches!(step, Step::Sync { node } if directories.contains(node) == drops_directory_syncs);
        let steps: Vec<Step> = steps.iter().filter(|step| !is_removed(step)).cloned().collect();
        let mut cuts = Cuts::default();
        cuts.enumerate("without some syncs", before.clone(), &steps, &history, Expected::nothing(), false);
        assert!(!cuts.failures.is_empty(), "{cuts}, and no write is missing");
    }
}
