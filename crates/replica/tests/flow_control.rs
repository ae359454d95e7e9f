//! A follower on a slow link, as transcripts. See [`script`] for the notation.

use pontoon_kv::{Index, NodeId};
use pontoon_replica::{Config, Input, Message, MessageKind};

use crate::script::{NOTHING, Script, config, message};

/// n1 has lost its connection to n3, and has then sent it entry 1.
fn probing_leader() -> Script {
    let mut leader = Script::leader(3);
    leader.step(Input::Unreachable(NodeId(3)));
    assert!(leader.client(1, "INCR n").contains(&"n3 < append 0+1 commit 0".to_string()));
    leader
}

#[test]
fn a_heartbeat_response_does_not_resend_entries() {
    let mut leader = probing_leader();
    assert_eq!(leader.confirm_heartbeat(3), ["n3 < append 0+0 commit 0"]);
    assert_eq!(leader.confirm_heartbeat(3), NOTHING, "once in a tick is enough");
    assert!(leader.acknowledge(3, 1).contains(&"1: 1".to_string()));
    assert_eq!(leader.acknowledge(3, 0), NOTHING);
}

#[test]
fn lost_entries_are_resent_after_an_empty_append_is_answered() {
    let mut leader = probing_leader();
    leader.confirm_heartbeat(3);
    assert_eq!(leader.acknowledge(3, 0), ["n3 < append 0+1 commit 0"]);
    assert_eq!(leader.acknowledge(3, 0), NOTHING);
}

#[test]
fn heartbeats_do_not_widen_the_append_window() {
    let mut leader = Script::leader_with(Config { append_inflight_max: 2, ..config() }, 3);
    for ticket in 1..=3 {
        leader.client(ticket, "INCR n");
    }
    assert_eq!(leader.confirm_heartbeat(3), ["n3 < append 2+0 commit 0"]);
}

/// raft-rs 0.7.0 lacks the fix from its pull request 557, and would send entry 1 again.
#[test]
fn a_stale_rejection_does_not_resend_acknowledged_entries() {
    let mut leader = Script::leader(3);
    leader.client(1, "INCR n");
    let index = leader.replica.status().last;
    leader.acknowledge(3, 1);
    leader.step(Input::Unreachable(NodeId(3)));
    let response = message(MessageKind::AppendResponse, 3, leader.term());
    let rejection = Message { reject: true, index, reject_hint: Index(index.0 - 1), ..response };
    assert_eq!(leader.step(Input::Message(rejection)), NOTHING);
}

#[test]
fn an_empty_append_never_overtakes_entries() {
    let mut leader = Script::leader(3);
    leader.client(1, "INCR n");
    let index = leader.replica.status().last;
    let response = message(MessageKind::AppendResponse, 3, leader.term());
    let rejection = Message { reject: true, index, reject_hint: Index(index.0 - 1), ..response };
    leader.replica.step(Input::Message(rejection));
    assert_eq!(leader.confirm_heartbeat(3), ["n3 < append 0+1 commit 0"]);
}

#[test]
fn reconnecting_to_the_leader_resends_lost_proposals() {
    let mut follower = Script::follower();
    follower.client(1, "INCR n");
    follower.lose_forwarded();
    assert_eq!(follower.step(Input::Reconnected(NodeId(3))), NOTHING);
    assert_eq!(follower.step(Input::Reconnected(NodeId(2))), ["n2 < propose 1"]);
}

#[test]
fn a_flapping_link_costs_a_few_copies_per_write() {
    const WRITES: usize = 200;
    let mut follower = Script::follower();
    let mut answers = 0;
    for ticket in 1..=WRITES {
        follower.client(ticket as u64, "INCR n");
    }
    let mut copies = 0;
    for _ in 0..50 {
        copies += follower.lose_forwarded().len();
        follower.step(Input::Reconnected(NodeId(2)));
    }
    assert!(copies < 3 * WRITES, "{copies}");
    // The window doubles with each round trip.
    for _ in 0..=WRITES.ilog2() {
        answers +=
            follower.commit_forwarded().iter().filter(|line| line.starts_with(char::is_numeric)).count();
    }
    assert_eq!(answers, WRITES);
}
