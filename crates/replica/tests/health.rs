//! Degraded members, as transcripts. See [`script`] for the notation.

use pontoon_kv::NodeId;
use pontoon_replica::{Condition, Fault, Input, MessageKind, Part, Role, health::Latency};

use crate::script::{NOTHING, Script, message};

const SECOND: u64 = 40;

fn healthy_leader(members: u64) -> Script {
    let mut leader = Script::leader(members);
    leader.pass(SECOND);
    assert_eq!(verdict(&leader), ((members as usize - 1) / 2, vec![]));
    leader
}

/// The number of failures that the group survives, and the members' faults.
fn verdict(leader: &Script) -> (usize, Vec<(u64, Fault)>) {
    let health = leader.replica.health().expect("n1 leads");
    let faults = health.members.iter().filter_map(|member| Some((member.node.0, member.fault?)));
    (health.failures_survived, faults.collect())
}

/// Ticks until n1 hands over leadership, and returns whether it did.
fn resigns_within(leader: &mut Script, ticks: u64) -> bool {
    (0..ticks).any(|_| leader.pass(1).iter().any(|line| line.ends_with("lead")))
}

fn always_ms(ms: u64) -> Latency {
    Latency { mean_us: 1_000 * ms, min_us: 1_000 * ms }
}

#[test]
fn a_group_survives_the_failure_of_any_minority() {
    (1..=5).for_each(|members| drop(healthy_leader(members)));
}

#[test]
fn heartbeats_alone_do_not_make_a_member_healthy() {
    let mut leader = healthy_leader(3);
    for _ in 0..SECOND {
        leader.pass_in_silence(1);
        leader.confirm_heartbeat(2);
        leader.confirm_heartbeat(3);
    }
    assert_eq!(verdict(&leader), (0, vec![(2, Fault::Silent), (3, Fault::Silent)]));
}

#[test]
fn any_broken_link_in_an_idle_group_is_reported() {
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)] {
        for members in [3, 5] {
            let mut leader = healthy_leader(members);
            leader.network.cuts = vec![(from, to)];
            assert_eq!(leader.pass(3 * SECOND), NOTHING);
            let health = leader.replica.health().expect("n1 leads");
            assert_eq!(health.broken_links, [(NodeId(from), NodeId(to))]);
            assert_eq!(health.failures_survived as u64, members / 2 - 1);
            leader.network.cuts.clear();
            leader.pass(SECOND);
            assert_eq!(verdict(&leader), (members as usize / 2, vec![]));
        }
    }
}

#[test]
fn a_leader_that_gets_only_small_messages_steps_down() {
    let mut leader = healthy_leader(3);
    leader.network.loses_padding = true;
    assert!(resigns_within(&mut leader, 6 * SECOND));
}

#[test]
fn a_leader_that_cannot_replicate_steps_down_and_abstains() {
    let mut leader = healthy_leader(3);
    leader.network.holds_appends = true;
    leader.client(1, "INCR n");
    assert!(!resigns_within(&mut leader, SECOND) && resigns_within(&mut leader, SECOND / 2));
    assert_eq!(leader.replica.status().role, Role::Follower);
    assert_eq!(leader.pass(2 * SECOND - 4), NOTHING);
    leader.pass(SECOND);
    assert_eq!(leader.replica.status().role, Role::Leader, "nobody else has campaigned");
}

#[test]
fn a_large_entry_is_allowed_extra_time() {
    let mut leader = healthy_leader(3);
    leader.network.holds_appends = true;
    leader.network.is_receiving = true;
    leader.client(1, "INCR n");
    assert!(!resigns_within(&mut leader, 10 * SECOND));
}

#[test]
fn a_leader_stays_if_the_others_cannot_replicate_either() {
    let mut leader = healthy_leader(3);
    leader.network.cuts = vec![(1, 2), (1, 3), (2, 3)];
    assert!(!resigns_within(&mut leader, 10 * SECOND));
    assert!(!leader.replica.health().expect("n1 leads").has_quorum);
    assert_eq!(leader.replica.condition(), Condition::Healthy, "its clients have no better place");
}

#[test]
fn a_leader_whose_idle_log_hangs_hands_over() {
    let mut leader = healthy_leader(3);
    leader.disk_hangs = true;
    leader.pass(2 * SECOND + 4);
    assert_eq!(verdict(&leader), (0, vec![(1, Fault::LogStalled)]));
    assert_eq!(leader.replica.condition(), Condition::Faulty);
    assert!(resigns_within(&mut leader, 2 * SECOND));
}

#[test]
fn a_leader_that_applies_nothing_hands_over() {
    let mut leader = healthy_leader(3);
    leader.applies_nothing = true;
    leader.client(1, "INCR n");
    leader.pass(3 * SECOND);
    assert_eq!(verdict(&leader), (0, vec![(1, Fault::StateStalled)]));
    assert!(resigns_within(&mut leader, 2 * SECOND));
}

#[test]
fn a_leader_may_finish_a_slow_write_later_than_the_others() {
    let mut leader = healthy_leader(3);
    leader.applies_nothing = true;
    leader.network.applied = Some(leader.replica.status().commit);
    leader.client(1, "INCR n");
    leader.pass(2 * SECOND);
    leader.network.applied = None;
    leader.state_delay_us = 3_000_000;
    assert!(!resigns_within(&mut leader, 4 * SECOND));
    assert_eq!(leader.replica.condition(), Condition::Healthy, "its clients may stay");
    assert_eq!(verdict(&leader), (0, vec![(1, Fault::StateStalled)]));
    assert!(resigns_within(&mut leader, 4 * SECOND), "it has taken four times as long");
}

/// Returns a leader that is still executing a write which took the others 20 seconds.
fn leader_in_long_write() -> Script {
    let mut leader = healthy_leader(3);
    leader.applies_nothing = true;
    leader.is_in_long_write = true;
    leader.network.applied = Some(leader.replica.status().commit);
    leader.client(1, "INCR n");
    assert!(!resigns_within(&mut leader, 20 * SECOND));
    leader.network.applied = None;
    leader
}

#[test]
fn a_long_write_unseats_only_a_much_slower_leader() {
    let mut leader = leader_in_long_write();
    assert!(!resigns_within(&mut leader, 55 * SECOND));
    assert_eq!(leader.replica.condition(), Condition::Healthy);
    assert_eq!(verdict(&leader), (0, vec![(1, Fault::LongWrite)]));
    assert!(resigns_within(&mut leader, 10 * SECOND), "it has taken four times as long");
}

#[test]
fn a_long_write_does_not_excuse_a_hung_disk() {
    let mut leader = leader_in_long_write();
    leader.is_in_long_write = false;
    leader.pass(3 * SECOND);
    assert_eq!(verdict(&leader), (0, vec![(1, Fault::StateStalled)]));
    assert!(resigns_within(&mut leader, 2 * SECOND));
}

#[test]
fn a_slow_write_does_not_excuse_a_later_stall() {
    let mut leader = healthy_leader(3);
    leader.network.applied = Some(leader.replica.status().commit);
    leader.client(1, "INCR n");
    leader.pass(2 * SECOND);
    leader.network.applied = None;
    leader.pass(SECOND / 2);
    leader.applies_nothing = true;
    leader.client(1, "INCR n");
    leader.pass(3 * SECOND);
    assert_eq!(leader.replica.condition(), Condition::Faulty);
}

#[test]
fn a_slow_leader_hands_over_but_has_no_fault() {
    let mut leader = healthy_leader(3);
    leader.network.to_n1 = always_ms(100);
    assert!(!resigns_within(&mut leader, 12 * SECOND));
    let slowness = leader.replica.health().expect("n1 leads").members[0].slowness;
    assert_eq!(slowness.map(|slowness| slowness.part), Some(Part::Network));
    assert_eq!((verdict(&leader), leader.replica.condition()), ((1, vec![]), Condition::Slow));
    assert!(resigns_within(&mut leader, 5 * SECOND));
}

#[test]
fn missed_ticks_do_not_delay_the_handover_of_a_slow_leader() {
    let mut leader = healthy_leader(3);
    leader.network.to_n1 = always_ms(100);
    leader.tick_ms *= 4;
    assert!(resigns_within(&mut leader, 18 * SECOND / 4));
}

#[test]
fn an_alternately_slow_and_stalled_leader_hands_over() {
    let mut leader = healthy_leader(3);
    assert!([500_000, 3_000_000].repeat(12).into_iter().any(|delay_us| {
        leader.state_delay_us = delay_us;
        resigns_within(&mut leader, SECOND)
    }));
}

#[test]
fn a_leader_stays_if_all_are_slow_or_if_load_explains_it() {
    let queues = Latency { mean_us: 300_000, min_us: 20_000 };
    for (to_n1, others_ms, is_loaded) in
        [(always_ms(100), 20, false), (always_ms(5), 0, false), (queues, 0, true)]
    {
        let mut leader = healthy_leader(3);
        leader.network.to_n1 = to_n1;
        leader.network.between_others = always_ms(others_ms);
        leader.network.is_loaded = is_loaded;
        assert!(!resigns_within(&mut leader, 60 * SECOND), "{to_n1:?}");
    }
}

#[test]
fn a_candidate_learns_to_wait_for_the_vote_of_a_slow_disk() {
    let mut candidate = Script::follower();
    candidate.pass_in_silence(SECOND);
    let attempts = [(); 2].map(|()| {
        let term = candidate.term() + 1;
        candidate.step(Input::Message(message(MessageKind::RequestPreVoteResponse, 3, term)));
        candidate.pass_in_silence(SECOND + SECOND / 5);
        candidate.step(Input::Message(message(MessageKind::RequestVoteResponse, 3, term)));
        candidate.replica.status().role
    });
    assert_eq!(attempts, [Role::Candidate, Role::Leader]);
}
