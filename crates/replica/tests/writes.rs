//! Writes, from the client to the reply, as transcripts. See [`script`] for the notation.

use pontoon_kv::{Change, ClusterTime, NodeId};
use pontoon_replica::{Config, Input, MessageKind, Request, Ticket};

use crate::script::{NOTHING, Script, command, config, empty_entry, message};

#[test]
fn a_write_is_answered_once_a_majority_has_it() {
    let mut leader = Script::leader(3);
    let outputs = leader.client(1, "INCR n");
    assert_eq!(outputs, ["write 0+1", "n2 < append 0+1 commit 0", "n3 < append 0+1 commit 0"]);
    assert_eq!(leader.acknowledge(2, 1), ["apply 1", "1: 1"]);
    assert_eq!(leader.acknowledge(3, 1), NOTHING);
}

#[test]
fn a_follower_forwards_a_write_and_answers_it() {
    let mut follower = Script::follower();
    assert_eq!(follower.client(1, "INCR n"), ["n2 < propose 1"]);
    let outputs = follower.commit_forwarded();
    assert_eq!(outputs, ["write 0+1", "apply 1", "n2 < acknowledge 1", "1: 1"]);
}

#[test]
fn requests_during_a_leaders_write_share_the_next_one() {
    let mut leader = Script::leader(1);
    leader.disk_hangs = true;
    assert_eq!(leader.client(1, "INCR n"), ["write 0+1"]);
    assert_eq!(leader.client(2, "INCR n"), NOTHING);
    assert_eq!(leader.client(3, "INCR n"), NOTHING);
    assert_eq!(leader.finish_writes(1), ["apply 1", "write 1+1", "1: 1"]);
    assert_eq!(leader.finish_writes(1), ["apply 2", "2: 2", "3: 3"]);
}

/// Found by the simulator: with a timeout shorter than an election, a lost proposal was never
/// repeated.
#[test]
fn a_lost_proposal_is_retried_before_the_timeout() {
    let mut follower = Script::follower_with(Config { request_timeout_ticks: 20, ..config() });
    assert_eq!(follower.client(1, "INCR n"), ["n2 < propose 1"]);
    let outputs = follower.pass(20);
    assert_eq!(outputs, ["+5 n2 < propose 1", "+15 n2 < propose 1", "+20 1: unknown (TimedOut)"]);
}

#[test]
fn a_proposed_pop_has_no_deadline_until_its_client_leaves() {
    let mut follower = Script::follower_with(Config { request_timeout_ticks: 20, ..config() });
    for ticket in [1, 2] {
        follower.request(ticket, Request::Take(command("INCR n")));
    }
    let outputs = follower.pass(100);
    assert!(outputs.iter().all(|line| line.contains("propose")), "{outputs:?}");
    follower.step(Input::ClientLeft(Ticket(2)));
    assert!(follower.pass(1).contains(&"+1 2: unknown (TimedOut)".to_string()));
    assert!(follower.commit_forwarded().contains(&"1: 1".to_string()));
}

#[test]
fn a_pop_that_is_not_proposed_in_time_is_not_executed() {
    let mut alone = Script::new(Config { request_timeout_ticks: 5, ..config() }, 3);
    alone.request(1, Request::Take(command("INCR n")));
    assert_eq!(alone.pass(5), ["+5 1: not executed (NoMajority)"]);
}

#[test]
fn a_follower_proposes_again_after_a_leader_change() {
    let mut follower = Script::follower();
    follower.client(1, "INCR n");
    let outputs = follower.heartbeat(3, 6);
    assert_eq!(outputs, ["write term 6", "n3 < heartbeat response", "n3 < propose 1"]);
}

/// raft-rs would forward them, and panic because of their term.
#[test]
fn a_follower_drops_messages_for_the_leader() {
    let mut follower = Script::follower();
    assert_eq!(follower.forward(3), NOTHING);
    assert_eq!(follower.ask_read_index(3, 5), NOTHING);
    assert_eq!(follower.step(Input::Message(message(MessageKind::TransferLeader, 3, 5))), NOTHING);
}

#[test]
fn a_member_that_waits_for_a_commit_is_notified_at_once() {
    let mut leader = Script::leader(3);
    let outputs = leader.forward(3);
    assert_eq!(outputs, ["write 0+1", "n2 < append 0+1 commit 0", "n3 < append 0+1 commit 0"]);
    assert_eq!(leader.acknowledge(2, 1), ["apply 1", "n3 < append 1+0 commit 1"]);
    assert_eq!(leader.acknowledge(3, 1), NOTHING, "n2 gets the commit index with the next message");
}

/// Only the last commit used to be announced, so the first client had to wait for the second
/// commit.
#[test]
fn a_member_that_waits_for_two_commits_is_notified_of_each() {
    let mut leader = Script::leader(3);
    leader.forward(3);
    leader.forward(3);
    assert_eq!(leader.acknowledge(2, 1), ["apply 1", "n3 < append 2+0 commit 1"]);
}

#[test]
fn a_leader_appends_an_empty_entry_when_a_key_expires() {
    let mut leader = Script::leader(1);
    leader.client(1, "SET k v PX 1000");
    assert_eq!(leader.pass(80), ["+40 write 1+1", "+40 apply 2"]);
}

/// Found by the simulator: the log ended with a new leader's entry, which has no clock. After a
/// restart, the cluster clock stood still until it had caught up with the older entries.
#[test]
fn after_a_restart_the_clock_continues_from_the_log() {
    let log = vec![empty_entry(1, 1, ClusterTime(60_000)), empty_entry(2, 2, ClusterTime(0))];
    let mut member = Script::restored(config(), 1, log);
    member.pass(100);
    member.client(1, "INCR n");
    let clock = member.machine.applied().clock;
    assert!(clock > ClusterTime(60_000), "{clock:?}");
}

#[test]
fn the_first_leader_initializes_the_cluster_settings() {
    let mut config = config();
    config.limits.sessions_max = 7;
    let mut leader = Script::leader_with(config, 1);
    assert_eq!(leader.machine.limits().sessions_max, 7);
    assert_eq!(leader.pass(100), NOTHING, "it proposes them once");
}

#[test]
fn a_stopping_leader_refuses_requests_and_hands_over() {
    let mut leader = Script::leader(3);
    assert_eq!(leader.step(Input::Stop), ["n3 < lead"]);
    assert_eq!(leader.client(1, "INCR n"), ["1: not executed (Stopping)"]);
    assert_eq!(
        leader.request(2, Request::OpenSession { random: 7, owner: Default::default() }),
        ["2: not executed (Stopping)"]
    );
}

#[test]
fn a_stopping_leader_hands_over_again_if_its_successor_fails() {
    let mut leader = Script::leader(3);
    leader.step(Input::Stop);
    let outputs = leader.pass(2 * u64::from(config().election_ticks));
    assert!(outputs.iter().any(|line| line.ends_with("n3 < lead")), "{outputs:?}");
}

/// The sender of the claim may be an impostor.
#[test]
fn a_removed_server_refuses_requests_until_it_hears_a_leader() {
    let mut member = Script::follower();
    assert_eq!(member.step(Input::Removed), NOTHING);
    assert_eq!(member.client(1, "INCR n"), ["n2 < propose 1"], "its leader proves the opposite");
    member.pass_in_silence(config().request_timeout_ticks);
    assert_eq!(member.client(2, "INCR n"), NOTHING, "the claim has expired");
    assert_eq!(member.step(Input::Removed), ["2: not executed (OutOfService(Removed))"]);
    assert_eq!(member.client(3, "INCR n"), ["3: not executed (OutOfService(Removed))"]);
    member.heartbeat(2, 5);
    assert_eq!(member.client(4, "INCR n"), ["n2 < propose 1"]);
}

/// Without the silent voter, the others could commit nothing after the change.
#[test]
fn no_voter_leaves_while_another_one_misses_heartbeats() {
    let check_ticks = 20;
    let mut leader = Script::leader_with(Config { member_check_ticks: check_ticks, ..config() }, 3);
    leader.request(1, Request::Change(Change::Remove { node: NodeId(3) }));
    leader.acknowledge(2, 1);
    let pass_without_2 = |leader: &mut Script, ticks| {
        (0..ticks).flat_map(|_| [leader.step(Input::Tick), leader.confirm_heartbeat(3)].concat()).collect()
    };
    let _: Vec<String> = pass_without_2(&mut leader, 5);
    let members = leader.machine.members().clone();
    leader.step(Input::Members(members));
    let outputs: Vec<String> = pass_without_2(&mut leader, check_ticks);
    assert!(!outputs.iter().any(|line| line.starts_with("write")), "{outputs:?}");
    assert!(leader.replica.health().expect("it leads").members[1].is_awaited);
    let outputs = leader.pass(check_ticks);
    assert!(outputs.iter().any(|line| line.contains("write")), "{outputs:?}");
}

#[test]
fn a_leader_pauses_for_as_long_as_an_empty_entry_took() {
    let mut leader = Script::leader(3);
    leader.applies_nothing = true;
    let finish = |leader: &mut Script| {
        let (index, next_work) = (leader.replica.status().last, Some(ClusterTime(0)));
        leader.step(Input::Applied {
            index,
            outcomes: Vec::new(),
            next_work,
            has_overdue_keys: false,
            slow_steps: 0,
        });
    };
    finish(&mut leader);
    leader.pass(1);
    assert_eq!(leader.last(), 1);
    for (taken, rest) in [(0, 1), (4, 4), (100, 40)] {
        let last = leader.last();
        leader.pass(taken);
        finish(&mut leader);
        leader.pass(rest - 1);
        assert_eq!(leader.last(), last, "after {taken} ticks");
        leader.pass(1);
        assert_eq!(leader.last(), last + 1, "after {taken} ticks");
    }
}
