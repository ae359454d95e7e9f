//! Client and server sessions on a single-voter cluster. See [`script`] for the notation.

use pontoon_kv::{Index, Outcome, Refusal, Seq, SessionId, WaitKey, WriteId, WriteKind};
use pontoon_replica::{Input, Request};

use crate::script::{NOTHING, Script, command, config, once};

#[test]
fn a_once_request_cannot_disturb_a_server_session() {
    let mut leader = Script::leader(1);
    let session = leader.replica.session().expect("the session is open");
    for number in 1..=3 {
        let outputs = leader.client(number, "INCR n");
        assert_eq!(outputs.last(), Some(&format!("{number}: {number}")));
        let outputs = leader.request(9, once(session, number, command("INCR n")));
        assert_eq!(outputs.last(), Some(&"9: not executed (Refused(SessionUnknown))".to_string()));
    }
}

/// The server must not attribute the refusal to its own session, which would end that session or
/// make the write unknown.
#[test]
fn a_write_whose_id_is_refused_is_not_executed() {
    let mut leader = Script::leader(1);
    let own = leader.replica.session();
    leader.request(1, Request::OpenSession { random: 0, owner: Default::default() });
    let session = SessionId(leader.replica.status().last.0 << 16);
    for (session, seq, after, answer) in [
        (session, 2, 0, "1"),
        (session, 1, 0, "not executed (Refused(Stale))"),
        (session, 4, 3, "not executed (Refused(OutsideWindow))"),
        (SessionId(7), 3, 0, "not executed (Refused(SessionUnknown))"),
        (session, 3, 2, "2"),
    ] {
        let write_id = WriteId {
            session,
            seq: Seq(seq),
            ack: Seq(1),
            kind: WriteKind::Ordered { after: Seq(after) },
            sender: Default::default(),
        };
        let outputs = leader.request(2, Request::WithId(write_id.into(), command("INCR n")));
        assert_eq!(outputs.last(), Some(&format!("2: {answer}")));
    }
    assert_eq!(leader.replica.session(), own);
}

#[test]
fn a_once_request_submitted_twice_is_executed_once() {
    let mut follower = Script::follower();
    follower.request(1, Request::OpenSession { random: 0, owner: Default::default() });
    follower.commit_forwarded();
    let session = SessionId(follower.replica.status().last.0 << 16);
    for ticket in [2, 3] {
        follower.request(ticket, once(session, 1, command("INCR n")));
    }
    let outputs = follower.commit_forwarded();
    assert_eq!(outputs[outputs.len() - 2..], ["2: 1", "3: 1"]);
}

/// Otherwise the client would hear *not executed*, and nothing else, about a write in the log.
#[test]
fn a_proposed_once_request_ends_before_its_unproposed_retry() {
    let mut leader = Script::leader(1);
    leader.disk_hangs = true;
    assert_eq!(leader.request(1, once(SessionId(7), 1, command("INCR n"))), ["write 0+1"]);
    assert_eq!(leader.request(2, once(SessionId(7), 1, command("INCR n"))), NOTHING);
    assert_eq!(leader.step(Input::Abandon), ["1: unknown (Stopping)", "2: not executed (Stopping)"]);
}

#[test]
fn a_read_in_a_once_request_stays_out_of_the_log() {
    let mut leader = Script::leader(1);
    leader.request(1, once(SessionId(7), 1, command("GET n")));
    assert_eq!(leader.last(), 0);
}

#[test]
fn a_client_cannot_close_or_keep_alive_a_server_session() {
    let mut leader = Script::leader(1);
    let session = leader.replica.session().expect("the session is open");
    for request in [
        Request::CloseSession(session, Default::default()),
        Request::KeepAliveSession(session, Default::default()),
    ] {
        let outputs = leader.request(1, request);
        assert_eq!(outputs.last(), Some(&"1: not executed (Refused(SessionUnknown))".to_string()));
    }
    assert_eq!(leader.machine.sessions(), 1);
}

#[test]
fn a_session_that_opens_too_late_for_its_client_is_closed() {
    let mut leader = Script::leader(1);
    leader.disk_hangs = true;
    assert_eq!(
        leader.request(1, Request::OpenSession { random: 77, owner: Default::default() }),
        ["write 0+1"]
    );
    let timeout = config().request_timeout_ticks;
    assert_eq!(leader.pass(timeout), [format!("+{timeout} 1: unknown (TimedOut)")]);
    leader.disk_hangs = false;
    assert_eq!(leader.finish_writes(1), ["apply 1", "write 1+1", "apply 2"]);
    assert_eq!(leader.machine.sessions(), 1, "only the server's own is left");
}

/// A duplicate of the proposal used to open a second session, which leaked.
#[test]
fn a_client_that_opens_a_session_gets_one() {
    let mut follower = Script::follower();
    assert_eq!(
        follower.request(1, Request::OpenSession { random: 77, owner: Default::default() }),
        ["n2 < propose 1"]
    );
    assert_eq!(follower.heartbeat(2, 5), ["n2 < heartbeat response"]);
    assert_eq!(follower.pass(32), ["+32 n2 < propose 1"], "the first copy is late");
    let outputs = follower.commit_forwarded();
    assert_eq!(outputs, ["write 0+2", "apply 1-2", "n2 < acknowledge 2", "n2 < propose 1", "1: opened"]);
    follower.commit_forwarded();
    assert_eq!(follower.machine.sessions(), 2, "the server's own, and the client's");
}

/// A duplicate of the proposal used to open a second session, which leaked.
#[test]
fn a_server_has_one_session_for_itself() {
    let mut follower = Script::new(config(), 3);
    assert_eq!(follower.heartbeat(2, 5).last().unwrap(), "n2 < propose 1");
    assert_eq!(follower.pass(32), ["+32 n2 < propose 1"], "the first copy is late");
    follower.commit_forwarded();
    assert_eq!(follower.machine.sessions(), 2);
    follower.commit_forwarded();
    assert_eq!(follower.machine.sessions(), 1);
}

#[test]
fn a_stopped_server_answers_all_clients() {
    let mut leader = Script::leader(3);
    leader.client(1, "INCR n");
    leader.client(2, "GET k");
    let outputs = leader.step(Input::Abandon);
    assert_eq!(outputs, ["1: unknown (Stopping)", "2: not executed (Stopping)"]);
}

#[test]
fn a_gap_in_another_servers_session_reaches_no_client() {
    let mut leader = Script::leader(3);
    let (session, seq) = (SessionId(3 << 16), 5);
    leader.request(1, once(session, seq, command("INCR n")));
    let gap = (WaitKey::Server(session, Seq(seq)), Outcome::Refused(Refusal::Gap { attempt: 0 }));
    assert_eq!(
        leader.step(Input::Applied {
            index: Index(0),
            outcomes: vec![gap],
            next_work: None,
            has_overdue_keys: false,
            slow_steps: 0
        }),
        NOTHING
    );
}

#[test]
fn a_proxied_read_never_stores_a_large_reply() {
    let mut leader = Script::leader(1);
    leader.request(1, Request::OpenSession { random: 0, owner: Default::default() });
    let (session, kind) =
        (SessionId(leader.replica.status().last.0 << 16), WriteKind::Ordered { after: Seq(0) });
    for (seq, bytes, is_deferred) in [(Seq(1), 30_000, false), (Seq(2), 40_000, true)] {
        leader.client(2, &format!("SETRANGE page {bytes} x"));
        let write_id = WriteId { session, seq, ack: seq, kind, sender: Default::default() };
        let answer = leader.request(3, Request::WithId(write_id.into(), command("GET page"))).pop().unwrap();
        let expected = if is_deferred { "3: not executed (Refused(Deferred))" } else { "3: Bytes" };
        assert!(answer.starts_with(expected), "{answer:.80}");
    }
}
