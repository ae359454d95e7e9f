//! The pace at which a leader works off a backlog of expired keys.

use std::sync::Arc;

use pontoon_kv::{Change, ClusterTime, FeatureLevel, Levels, Members, Proposal, Proposals};
use pontoon_replica::{Input, Request};

use crate::script::{Script, command};

/// A leader with a backlog. The test decides when its entries are applied.
fn leader_at(level: FeatureLevel) -> Script {
    let mut leader = Script::leader(3);
    let mut members = Members::default();
    members.limits.level = level;
    leader.step(Input::Members(Arc::new(members)));
    leader.applies_nothing = true;
    finish(&mut leader, 0, true);
    leader
}

/// Commits the whole log, and reports it as applied `ms` later.
fn finish(leader: &mut Script, ms: u64, has_overdue_keys: bool) {
    let index = leader.replica.status().last;
    leader.acknowledge(2, leader.last());
    leader.wait(ms);
    let next_work = has_overdue_keys.then_some(ClusterTime(0));
    leader.step(Input::Applied { index, outcomes: Vec::new(), next_work, has_overdue_keys, slow_steps: 0 });
}

/// The number of keys in each entry of the log, or `None` for an entry that isn't a slice.
fn slices(leader: &Script) -> Vec<Option<u32>> {
    let keys = |index| match Proposals::decode(leader.entry(index).data.clone()).ok()?[..] {
        [Proposal::Admin { change: Change::Expire { keys }, .. }] => Some(keys),
        _ => None,
    };
    (1..=leader.last()).map(keys).collect()
}

#[test]
fn slices_follow_each_other_one_at_a_time_until_the_backlog_is_gone() {
    let mut leader = leader_at(Levels::KNOWN.highest);
    leader.step(Input::Tick);
    leader.step(Input::Tick);
    assert_eq!(slices(&leader), [Some(256)]);
    finish(&mut leader, 1, true);
    // Slices shrink while there are clients to delay.
    leader.request(1, Request::LocalRead(command("GET k")));
    finish(&mut leader, 1, true);
    finish(&mut leader, 1, false);
    leader.pass(2);
    assert_eq!(slices(&leader), [Some(256), Some(256), Some(128)]);
}

#[test]
fn a_slice_shares_the_fsync_of_a_write_and_leaves_the_log_to_the_next_one() {
    let mut leader = leader_at(Levels::KNOWN.highest);
    assert!(leader.client(1, "INCR n").contains(&"write 0+2".to_string()));
    finish(&mut leader, 2, true);
    assert_eq!(slices(&leader), [None, Some(256)]);
    leader.client(2, "INCR n");
    assert_eq!(slices(&leader)[2..], [None, Some(64)], "2 ms earn a quarter of that");

    finish(&mut leader, 0, true);
    leader.client(3, "INCR n");
    leader.wait(2);
    leader.client(4, "INCR n");
    assert_eq!(slices(&leader)[4..], [None, None, Some(32)], "a busy log earns half as much");
}

#[test]
fn slices_grow_if_commits_keep_being_slow() {
    let mut leader = leader_at(Levels::KNOWN.highest);
    leader.step(Input::Tick);
    for commit_ms in [6, 6, 50, 50, 1] {
        leader.wait(commit_ms);
        finish(&mut leader, 1, true);
    }
    assert_eq!(slices(&leader), [256, 256, 384, 384, 512, 256].map(Some));
}

#[test]
fn a_slow_slice_is_followed_by_a_pause() {
    let mut leader = leader_at(Levels::KNOWN.highest);
    leader.step(Input::Tick);
    finish(&mut leader, 200, true);
    // The leader had saved a tick's time.
    leader.wait(174);
    assert_eq!(leader.last(), 1);
    leader.wait(1);
    assert_eq!(leader.last(), 2);
}

#[test]
fn a_frozen_level_gets_only_empty_entries() {
    let mut leader = leader_at(FeatureLevel::THIRD);
    leader.step(Input::Tick);
    finish(&mut leader, 1, true);
    leader.client(1, "INCR n");
    assert_eq!(slices(&leader), [None, None]);
    assert!(leader.entry(1).data.is_empty());
}
