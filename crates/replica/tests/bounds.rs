//! Clients and followers can't fill a member's memory. See [`script`] for the notation.

use pontoon_kv::{Index, SessionId};
use pontoon_replica::{Config, Input, Message, MessageKind, Request};

use crate::script::{NOTHING, Script, append_of, config, message, once};

/// A request in a client's session, with a value of this many bytes.
fn append(seq: u64, bytes: usize) -> Request {
    once(SessionId(1), seq, append_of(bytes))
}

#[test]
fn unanswered_requests_of_all_clients_are_bounded_in_number() {
    let mut leader = Script::leader_with(Config { waiting_max: 4, ..config() }, 3);
    leader.client(1, "GET k");
    leader.client(2, "INCR n");
    leader.request(3, append(1, 1));
    leader.request(4, Request::OpenSession { random: 0, owner: Default::default() });
    assert_eq!(leader.client(5, "GET k"), ["5: not executed (Busy(PendingRequests))"]);
    assert_eq!(leader.request(6, append(2, 1)), ["6: not executed (Busy(PendingRequests))"]);
}

#[test]
fn unanswered_writes_of_all_clients_are_bounded_in_bytes() {
    let mut leader = Script::leader_with(Config { waiting_bytes_max: 10_000, ..config() }, 3);
    leader.request(1, Request::Plain(append_of(4_000)));
    leader.request(2, append(1, 4_000));
    assert_eq!(leader.request(3, append(2, 4_000)), ["3: not executed (Busy(PendingRequests))"]);
    assert_eq!(
        leader.request(4, Request::Plain(append_of(4_000))),
        ["4: not executed (Busy(PendingRequests))"]
    );
}

#[test]
fn a_single_write_may_exceed_the_limit_for_all_writes() {
    let mut leader = Script::leader_with(Config { waiting_bytes_max: 10_000, ..config() }, 3);
    let busy = |lines: Vec<String>| lines.iter().any(|line| line.contains("Busy"));
    assert!(!busy(leader.request(1, Request::Plain(append_of(20_000)))));
    assert!(busy(leader.request(2, Request::Plain(append_of(20_000)))));
}

/// Timed-out requests make room for new ones, but their entries remain in the log.
#[test]
fn a_leaders_uncommitted_entries_are_bounded() {
    let config = Config { uncommitted_bytes_max: 10_000, append_bytes_max: 10_000, ..config() };
    let mut leader = Script::leader_with(config, 3);
    leader.other_disks_hang = true;
    for seq in 1..=30 {
        leader.request(seq, append(seq, 1_000));
        leader.pass(20);
    }
    assert_eq!(leader.last(), 9);
}

#[test]
fn a_leader_notifies_members_when_it_drops_their_proposals() {
    let config = Config { uncommitted_bytes_max: 400, append_bytes_max: 400, ..config() };
    let mut leader = Script::leader_with(config, 3);
    leader.disk_hangs = true;
    leader.forward(2);
    for _ in 0..10 {
        assert_eq!(leader.forward(3), NOTHING);
    }
    let appends =
        ["write 1+3", "n2 < append 1+3 commit 0", "n3 < repeat after 4", "n3 < append 1+3 commit 0"];
    assert_eq!(leader.finish_writes(1), appends);
}

#[test]
fn dropped_proposals_are_retried_without_a_timeout() {
    let mut follower = Script::follower();
    let index = Index(follower.replica.status().last.0 + 1);
    follower.client(1, "INCR n");
    let accepted = follower.lose_forwarded().remove(0);
    follower.client(2, "INCR n");
    follower.request(3, Request::OpenSession { random: 0, owner: Default::default() });
    follower.lose_forwarded();
    let dropped = Message { index, ..message(MessageKind::ProposalsDropped, 2, 0) };
    assert_eq!(follower.step(Input::Message(dropped)), NOTHING, "the first write may have been accepted");
    follower.commit_proposal(accepted);
    assert_eq!(follower.lose_forwarded().len(), 2);
}

#[test]
fn entries_in_flight_to_a_follower_are_bounded() {
    let mut leader = Script::leader(3);
    let to_n3 = |lines: Vec<String>| lines.into_iter().filter(|line| line.starts_with("n3 <")).count();
    let mut appends = 0;
    for seq in 1..=40 {
        appends += to_n3(leader.request(seq, append(seq, 300 << 10)));
        appends += to_n3(leader.acknowledge(2, seq));
    }
    assert_eq!(appends, 32);
    let rest = ["n3 < append 32+3 commit 40", "n3 < append 35+3 commit 40", "n3 < append 38+2 commit 40"];
    assert_eq!(leader.acknowledge(3, 32), rest, "an append has up to 1 MiB");
}

#[test]
fn applied_and_written_entries_are_freed_from_memory() {
    let mut leader = Script::leader_with(Config { window_bytes_max: 5_000, ..config() }, 3);
    for seq in 1..=20 {
        leader.request(seq, append(seq, 1_000));
    }
    assert!(leader.replica.status().window_bytes > 20_000, "the state needs them");
    assert_ne!(leader.acknowledge(2, leader.last()), NOTHING);
    let bytes = leader.replica.status().window_bytes;
    assert!((3_000..=5_000).contains(&bytes), "{bytes} bytes");
}

#[test]
fn a_member_that_lags_in_applying_accepts_no_requests() {
    let mut leader = Script::leader(3);
    leader.applies_nothing = true;
    leader.client(1, "INCR n");
    leader.acknowledge(2, 1);
    let half = config().request_timeout_ticks / 2;
    leader.pass(half);
    assert_ne!(leader.client(2, "INCR n"), ["2: not executed (Busy(ApplyLag))"]);
    leader.pass(2);
    assert_eq!(leader.client(3, "INCR n"), ["3: not executed (Busy(ApplyLag))"]);
    let index = Index(leader.replica.status().last.0);
    leader.step(Input::Applied {
        index,
        outcomes: Vec::new(),
        next_work: None,
        has_overdue_keys: false,
        slow_steps: 0,
    });
    assert_ne!(leader.client(4, "INCR n"), ["4: not executed (Busy(ApplyLag))"]);
}
