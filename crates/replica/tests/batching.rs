//! A follower applies entries in batches, but only while nobody is waiting for them.

use pontoon_kv::{Change, ClusterTime, Command, ConfState, Index, NodeId, Term};
use pontoon_replica::{Config, Input, Message, MessageKind, Request, SnapshotMeta, Ticket};

use crate::script::{NOTHING, Script, command, config, message};

const EAGER_TICKS: u64 = 10;

fn batching() -> Config {
    Config { apply_batch_bytes_max: 1_000, eager_apply_ticks: EAGER_TICKS, ..config() }
}

fn applies(mut lines: Vec<String>) -> Vec<String> {
    lines.retain(|line| line.contains("apply"));
    lines
}

/// A follower that has collected the committed entries 1 and 2. Entry 3 isn't committed yet.
fn holding() -> Script {
    let mut follower = Script::follower_with(batching());
    for index in 1..=3 {
        assert_eq!(applies(follower.append(index, 10, index - 1)), NOTHING);
    }
    follower
}

fn voters() -> ConfState {
    ConfState::of_voters([1, 2, 3].map(NodeId))
}

#[test]
fn a_batch_ends_at_the_next_tick_or_when_it_is_full() {
    assert_eq!(applies(holding().pass(1)), ["+1 apply 1-2"]);
    let mut follower = holding();
    assert_eq!(applies(follower.append(4, 1_000, 3)), NOTHING);
    assert_eq!(applies(follower.append(5, 10, 4)), ["apply 1-4"]);
}

#[test]
fn a_batch_ends_when_the_whole_log_is_committed() {
    // Raft hands over the newly committed entries in steps, because the last one isn't stored yet.
    assert_eq!(applies(holding().append(4, 10, 4)), ["apply 1-2", "apply 3", "apply 4"]);
}

#[test]
fn a_local_read_gets_the_batch_without_waiting_for_a_tick() {
    let lines = holding().request(1, Request::LocalRead(command("EXISTS other")));
    assert_eq!(lines, ["apply 1-2", "1: 0"]);
}

#[test]
fn a_batch_ends_as_soon_as_anything_may_need_it() {
    let term = holding().term();
    let inputs = [
        Input::Listening(true),
        Input::Stop,
        Input::Message(message(MessageKind::TimeoutNow, 2, term)),
        Input::Request(Ticket(1), Default::default(), Request::Plain(Command::barrier())),
    ];
    for input in inputs {
        let name = format!("{input:?}");
        assert_eq!(applies(holding().step(input)), ["apply 1-2"], "{name}");
    }
    let mut follower = holding();
    follower.append_membership(4, &voters(), 3);
    assert_eq!(applies(follower.append(5, 10, 4)), ["apply 1-4"]);
}

#[test]
fn a_batch_is_applied_before_a_snapshot_replaces_the_state() {
    let mut follower = holding();
    let term = follower.term();
    let meta =
        SnapshotMeta { index: Index(100), term: Term(term), clock: ClusterTime(0), conf_state: voters() };
    let snapshot = Message { snapshot: Some(meta), ..message(MessageKind::Snapshot, 2, term) };
    assert_eq!(follower.step(Input::SnapshotReceived(snapshot))[..2], ["apply 1-2", "install a snapshot"]);
}

#[test]
fn a_follower_with_recent_clients_applies_each_entry_at_once() {
    let mut follower = Script::follower_with(batching());
    follower.request(1, Request::LocalRead(command("EXISTS other")));
    follower.pass(EAGER_TICKS - 1);
    follower.append(1, 10, 0);
    assert_eq!(applies(follower.append(2, 10, 1)), ["apply 1"]);
    follower.pass(1);
    // A proxy sends such heartbeats even to the servers that it doesn't use.
    follower.request(2, Request::LocalRead(Command::barrier()));
    assert_eq!(applies(follower.append(3, 10, 2)), NOTHING);
}

#[test]
fn a_leader_applies_each_entry_at_once() {
    let mut leader = Script::leader_with(batching(), 3);
    leader.step(Input::Propose(Change::ForgetArchive));
    assert_eq!(applies(leader.acknowledge(2, 1)), ["apply 1"]);
}
