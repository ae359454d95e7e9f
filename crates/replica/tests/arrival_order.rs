//! A read waits for the writes of its keys that arrived before it. See [`script`] for the notation.

use bytes::Bytes;
use pontoon_kv::{Command, Guard, NodeId, Seq, SessionId, Term, WriteId, WriteKind};
use pontoon_replica::{Input, Message, MessageKind, Request, Sender, Ticket};

use crate::script::{NOTHING, Script, command};

/// Returns only the answers to clients.
fn answers(mut lines: Vec<String>) -> Vec<String> {
    lines.retain(|line| line.starts_with(|first: char| first.is_ascii_digit()));
    lines.sort();
    lines
}

/// A leader whose client has sent this write, which no follower has yet.
fn leader_with(write: &str) -> Script {
    let mut leader = Script::leader(3);
    leader.client(1, write);
    leader
}

/// Sends a read on a connection, and confirms its round.
fn read(leader: &mut Script, ticket: u64, connection: u32, request: Request) -> Vec<String> {
    let asked =
        leader.step(Input::Request(Ticket(ticket), Sender { connection, ..Sender::default() }, request));
    let round = asked.iter().find_map(|line| line.strip_prefix("n2 < confirm ")?.chars().next());
    answers([asked, round.map_or(Vec::new(), |round| leader.confirm(2, round))].concat())
}

fn plain(text: &str) -> Request {
    Request::Plain(command(text))
}

/// Returns a follower's latest message of this kind, as if member `from` had sent it to `leader`.
fn message_of(follower: &Script, kind: MessageKind, from: u64, leader: &Script) -> Message {
    Message { from: NodeId(from), to: NodeId(1), term: Term(leader.term()), ..follower.latest(kind) }
}

/// The leader n2 answers the follower's latest round, and reports no pending writes.
fn answer_round(follower: &mut Script) -> Vec<String> {
    let request = follower.latest(MessageKind::ReadIndex);
    let (kind, index) = (MessageKind::ReadIndexResponse, follower.replica.status().commit);
    let response = Message { kind, from: NodeId(2), to: NodeId(1), index, context: Bytes::new(), ..request };
    answers(follower.step(Input::Message(response)))
}

#[test]
fn a_read_waits_for_an_earlier_write_of_its_key() {
    for write in ["APPEND k x", "MSETNX l x k x", "EVAL return(redis.call('APPEND',KEYS[1],'x')) 1 k"] {
        let mut leader = leader_with(write);
        assert_eq!(read(&mut leader, 2, 2, plain("EXISTS other k")), NOTHING);
        assert_eq!(answers(leader.acknowledge(2, 1)), ["1: 1", "2: 1"], "{write}");
    }
}

#[test]
fn a_read_does_not_wait_for_a_later_write() {
    let mut leader = Script::leader(3);
    leader.client(1, "EXISTS k");
    leader.client(2, "INCR k");
    assert_eq!(answers(leader.confirm(2, 'a')), ["1: 0"]);

    let mut leader = leader_with("INCR k");
    read(&mut leader, 2, 2, plain("EXISTS k"));
    leader.client(3, "DEL k");
    assert_eq!(answers(leader.acknowledge(2, 1)), ["1: 1", "2: 1"]);
}

#[test]
fn other_keys_blocked_clients_and_local_reads_do_not_wait() {
    let exists = || command("EXISTS k");
    for request in [
        plain("EXISTS l"),
        Request::BlockedRead(exists()),
        Request::LocalRead(exists()),
        Request::RecentRead(exists()),
    ] {
        assert_eq!(read(&mut leader_with("INCR k"), 2, 2, request), ["2: 0"]);
    }
}

#[test]
fn a_key_that_a_transaction_only_reads_delays_nobody() {
    let mut leader = Script::leader(3);
    leader.request(1, Request::Plain(Command::batch(vec![command("GET k"), command("INCR l")])));
    assert_eq!(read(&mut leader, 2, 2, plain("EXISTS k")), ["2: 0"]);
}

#[test]
fn only_the_ordered_reads_of_its_connection_wait_behind_a_held_read() {
    let mut leader = leader_with("INCR k");
    assert_eq!(read(&mut leader, 2, 2, plain("EXISTS k")), NOTHING);
    assert_eq!(read(&mut leader, 3, 2, plain("EXISTS l")), NOTHING);
    assert_eq!(read(&mut leader, 4, 3, plain("EXISTS l")), ["4: 0"]);
    let unordered = Request::UnorderedRead { command: command("EXISTS l"), is_recent: false };
    assert_eq!(read(&mut leader, 5, 2, unordered), ["5: 0"]);
    assert!(leader.acknowledge(2, 1).join(",").contains("2: 1,3: 0"));
}

#[test]
fn a_read_stops_waiting_for_a_write_that_never_commits() {
    let mut leader = leader_with("INCR k");
    leader.other_disks_hang = true;
    read(&mut leader, 2, 2, plain("EXISTS k"));
    let lines = leader.pass(12);
    assert!(lines.contains(&"+10 2: 0".to_string()), "{lines:?}");
    assert_eq!(leader.replica.status().waiting, 1);
}

#[test]
fn a_read_keeps_waiting_for_a_long_write_that_is_committed() {
    let mut leader = leader_with("INCR k");
    leader.applies_nothing = true;
    read(&mut leader, 2, 2, plain("EXISTS k"));
    leader.acknowledge(2, 1);
    leader.pass(12);
    assert_eq!(answers(leader.catch_up()), ["1: 1", "2: 1"]);
}

#[test]
fn a_held_read_ends_when_the_server_stops() {
    let mut leader = leader_with("INCR k");
    read(&mut leader, 2, 2, plain("EXISTS k"));
    assert_eq!(answers(leader.step(Input::Abandon))[1], "2: not executed (Stopping)");
    assert_eq!(leader.replica.status().waiting, 0);
}

/// An older leader reports no writes either.
#[test]
fn a_follower_waits_for_its_own_writes_without_the_leaders_help() {
    let mut follower = Script::follower();
    follower.client(1, "INCR k");
    follower.client(2, "EXISTS k");
    assert_eq!(answer_round(&mut follower), NOTHING);
    assert_eq!(answers(follower.commit_forwarded()), ["1: 1", "2: 1"]);
}

#[test]
fn a_leader_reports_a_forwarded_write_only_to_the_other_followers() {
    let (mut leader, mut follower) = (Script::leader(3), Script::follower());
    follower.client(1, "EXISTS k other");
    follower.client(2, "INCR k");
    leader.step(Input::Message(message_of(&follower, MessageKind::Propose, 2, &leader)));
    let reported = [2, 3].map(|from| {
        leader.step(Input::Message(message_of(&follower, MessageKind::ReadIndex, from, &leader)));
        leader.latest(MessageKind::ReadIndexResponse).context.len()
    });
    assert_eq!(reported, [0, 12]);
    assert!(leader.acknowledge(2, 1).contains(&"n3 < append 1+0 commit 1".to_string()));
}

#[test]
fn a_leaders_logged_read_follows_a_forwarded_write_that_waits_for_the_same_append() {
    let (mut leader, mut follower) = (Script::leader(3), Script::follower());
    leader.disk_hangs = true;
    leader.client(1, "INCR other");
    follower.client(1, "INCR k");
    leader.step(Input::Message(message_of(&follower, MessageKind::Propose, 2, &leader)));
    let before = leader.replica.status().last;
    leader.request(2, Request::LoggedRead(command("EXISTS l")));
    assert_eq!(leader.replica.status().last, before, "other reads share the next append");
    leader.request(3, Request::LoggedRead(command("EXISTS k")));
    assert_eq!(leader.replica.status().last.0, before.0 + 2, "the earlier read and the write are appended");
    leader.acknowledge(2, 3);
    assert_eq!(answers(leader.acknowledge(3, 3)), ["1: 1", "2: 0"], "the read comes after the write");
}

#[test]
fn a_chained_read_follows_a_forwarded_write_without_breaking_its_chain() {
    let (mut leader, mut follower) = (Script::leader(3), Script::follower());
    leader.disk_hangs = true;
    leader.client(1, "INCR other");
    follower.client(1, "INCR k");
    leader.step(Input::Message(message_of(&follower, MessageKind::Propose, 2, &leader)));
    let before = leader.replica.status().last;
    leader.request(2, Request::Guarded(Guard::Trial, command("EXISTS l")));
    leader.request(3, Request::Guarded(Guard::Chained, command("EXISTS k")));
    assert_eq!(leader.replica.status().last.0, before.0 + 1, "only the forwarded write is appended");
}

/// A leader whose connection 1 has a large trial read and a write of `k` in the log, and whose
/// connection 2 is waiting to read `k`. The log has just deferred the first two.
fn leader_with_deferred_write() -> Script {
    let mut leader = leader_with("SETRANGE large 40000 x");
    leader.acknowledge(2, 1);
    let sender = Sender { connection: 1, ..Sender::default() };
    leader.replica.step(Input::Request(
        Ticket(2),
        sender,
        Request::Guarded(Guard::Trial, command("GET large")),
    ));
    leader.step(Input::Request(Ticket(3), sender, Request::Guarded(Guard::Chained, command("INCR k"))));
    assert_eq!(read(&mut leader, 4, 2, plain("EXISTS k")), NOTHING);
    let deferred = [2, 3].map(|ticket| format!("{ticket}: not executed (Refused(Deferred))"));
    assert_eq!(answers(leader.acknowledge(2, 2)), deferred);
    leader
}

#[test]
fn a_read_keeps_waiting_for_a_write_that_was_deferred() {
    let mut leader = leader_with_deferred_write();
    assert_eq!(read(&mut leader, 5, 3, plain("EXISTS k")), NOTHING, "this one arrives in the meantime");
    assert_eq!(read(&mut leader, 6, 1, plain("EXISTS large k")), ["6: 1"], "the write waits for this one");
    leader.step(Input::Request(Ticket(7), Sender { connection: 1, ..Sender::default() }, plain("INCR k")));
    assert_eq!(answers(leader.acknowledge(2, 3)), ["4: 1", "5: 1", "7: 1"]);
}

#[test]
fn a_read_stops_waiting_for_a_deferred_write_that_never_returns() {
    let lines = leader_with_deferred_write().pass(12);
    assert!(lines.contains(&"+10 4: 0".to_string()), "{lines:?}");
}

#[test]
fn a_read_waits_for_a_write_that_was_deferred_for_another_server() {
    let mut follower = Script::follower();
    follower.applies_nothing = true;
    follower.append(1, 1, 1);
    // Both reads have their read index, and wait only for the entry.
    for (ticket, read) in [(1, "EXISTS k"), (2, "EXISTS other")] {
        follower.client(ticket, read);
        assert_eq!(answer_round(&mut follower), NOTHING);
    }
    follower.replica.step(Input::DeferredWrites(vec![command("INCR k")]));
    assert_eq!(answers(follower.catch_up()), NOTHING);
    let mut lines = follower.step(Input::DeferredWrites(Vec::new()));
    lines.retain(|line| line.contains(':'));
    assert_eq!(lines, ["1: 0", "2: 0"]);
}

#[test]
fn a_read_waits_for_a_proxys_write_behind_a_deferred_read() {
    let mut leader = Script::leader(1);
    leader.request(1, Request::OpenSession { random: 0, owner: Default::default() });
    let session = SessionId(leader.replica.status().last.0 << 16);
    leader.client(2, "SETRANGE large 40000 x");
    let mut numbered = |seq: u64, ack, text| {
        let kind = WriteKind::Ordered { after: Seq(seq - 1) };
        let id = WriteId { session, seq: Seq(seq), ack: Seq(ack), kind, sender: Default::default() };
        let sender = Sender { connection: 1, ..Sender::default() };
        answers(leader.step(Input::Request(Ticket(3), sender, Request::WithId(id.into(), command(text)))))
    };
    assert_eq!(numbered(1, 1, "GET large"), ["3: not executed (Refused(Deferred))"]);
    assert_eq!(numbered(2, 1, "INCR k"), ["3: not executed (Refused(OutsideWindow))"]);
    assert_eq!(read(&mut leader, 4, 2, plain("EXISTS k")), NOTHING);
    assert_eq!(answers(leader.client(5, "INCR k")), ["4: 1", "5: 1"]);
}
