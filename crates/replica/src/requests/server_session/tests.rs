//! Tests of the server's session.

use pontoon_kv::{GroupId, NodeId, Reply};

use super::*;
use crate::{Answer, Unknown};

const CALL: CallId = CallId { node: NodeId(1), nonce: 1 };

fn config() -> Config {
    Config::new(GroupId(1), NodeId(1), 7)
}

/// An open session with this many writes. Write 1 times out at tick 100, and write 2 at 200.
fn session_with(writes: u64) -> ServerSession {
    let mut session = ServerSession::new(&config());
    session.on_call_outcome(&Outcome::Opened(SessionId(7)), 0, &mut Vec::new());
    (1..=writes).for_each(|ticket| push(&mut session, ticket));
    session
}

fn push(session: &mut ServerSession, ticket: u64) {
    session.push(Ticket(ticket), Sender::default(), None, Guard::None, Command::get("k"), 100 * ticket);
}

/// Proposes all writes that are due. Returns seq, ack and attempt of each.
fn propose(session: &mut ServerSession, now: u64) -> Vec<(u64, u64, u32)> {
    let step_limits = StepLimits::new(&config());
    let proposals = session.unproposed(&step_limits, now).map(|(proposal, _)| match proposal {
        Proposal::Server { seq, ack, attempt, .. } => (seq.0, ack.0, attempt),
        other => panic!("{other:?}"),
    });
    let proposals: Vec<_> = proposals.collect();
    session.mark_proposed(proposals.len(), now);
    proposals
}

fn on_outcome(session: &mut ServerSession, seq: u64, outcome: Outcome, now: u64) -> Answers {
    let mut answers = Vec::new();
    session.on_outcome(Seq(seq), outcome, now, &mut answers);
    answers
}

fn reply() -> Outcome {
    Outcome::Reply(Reply::Integer(1))
}

fn gap(attempt: u32) -> Outcome {
    Outcome::Refused(Refusal::Gap { attempt })
}

#[test]
fn writes_are_numbered_in_order() {
    let mut session = session_with(2);
    assert_eq!(propose(&mut session, 0), [(1, 1, 0), (2, 1, 0)]);
    assert_eq!(propose(&mut session, 0), []);
    for seq in [1, 2] {
        let answer = Answer::Reply(Reply::Integer(1));
        assert_eq!(on_outcome(&mut session, seq, reply(), 0), [(Ticket(seq), answer)]);
    }
    assert_eq!((session.len(), session.bytes()), (0, 0));
}

#[test]
fn after_a_gap_all_writes_are_proposed_again_once() {
    let mut session = session_with(3);
    propose(&mut session, 0);
    on_outcome(&mut session, 2, gap(0), 0);
    on_outcome(&mut session, 3, gap(0), 0);
    assert_eq!(propose(&mut session, 0), [(1, 1, 1), (2, 1, 1)]);
    on_outcome(&mut session, 3, gap(0), 0);
    assert_eq!(propose(&mut session, 0), [], "a gap in an old attempt says nothing about the new one");
    on_outcome(&mut session, 1, reply(), 0);
    assert_eq!(propose(&mut session, 0), [(3, 2, 1)]);
}

#[test]
fn skipped_writes_cost_a_few_proposals_each() {
    let mut session = session_with(1_000);
    let mut proposals = 0;
    while let entry @ [(executed, ..), skipped @ ..] = &propose(&mut session, 0)[..] {
        proposals += entry.len();
        on_outcome(&mut session, *executed, reply(), 0);
        for (seq, _, attempt) in skipped {
            on_outcome(&mut session, *seq, gap(*attempt), 0);
        }
    }
    assert!(session.len() == 0 && proposals < 4_000, "{proposals}");
}

/// With a shorter timeout, a slow disk would get each write several times, and become even
/// slower.
#[test]
fn a_retry_waits_for_twice_the_latest_latency() {
    let mut session = session_with(1);
    propose(&mut session, 0);
    session.retry(31);
    assert_eq!(propose(&mut session, 31), []);
    session.retry(32);
    assert_eq!(propose(&mut session, 32).len(), 1, "the latency isn't known yet");
    on_outcome(&mut session, 1, reply(), 50);
    push(&mut session, 2);
    propose(&mut session, 50);
    session.retry(149);
    assert_eq!(propose(&mut session, 149), []);
    session.retry(150);
    assert_eq!(propose(&mut session, 150).len(), 1);
}

/// If calls counted as activity, the server wouldn't keep its own session alive, and the next
/// write would find it expired.
#[test]
fn only_its_own_writes_count_as_activity() {
    let mut session = session_with(0);
    session.mark_proposed(0, 50);
    assert!(session.needs_call(100, 100));
    push(&mut session, 1);
    propose(&mut session, 60);
    assert!(!session.needs_call(159, 100) && session.needs_call(160, 100));
}

/// If a keepalive counted as activity, a lost write might never be proposed again.
#[test]
fn keepalives_do_not_postpone_a_retry() {
    let mut session = session_with(1);
    propose(&mut session, 0);
    for now in 1..=32 {
        session.start_call(CALL, 0, now);
        session.on_call_outcome(&Outcome::Done, now, &mut Vec::new());
        session.retry(now);
    }
    assert_eq!(propose(&mut session, 32), [(1, 1, 1)]);
}

#[test]
fn a_write_that_timed_out_is_acknowledged_so_that_it_never_runs() {
    let mut session = session_with(2);
    let mut answers = Vec::new();
    propose(&mut session, 0);
    session.give_up(GiveUp::TimedOut { now: 100 }, &mut answers);
    assert_eq!(answers, [(Ticket(1), Answer::Unknown(Unknown::TimedOut))]);
    session.propose_again(101);
    assert_eq!(propose(&mut session, 101), [(2, 2, 1)]);
}

#[test]
fn a_request_ends_at_its_deadline_before_older_ones() {
    let mut session = session_with(1);
    let mut answers = Vec::new();
    session.push(Ticket(2), Sender::default(), None, Guard::None, Command::get("k"), 50);
    push(&mut session, 3);
    propose(&mut session, 0);
    session.give_up(GiveUp::TimedOut { now: 50 }, &mut answers);
    assert_eq!(answers, [(Ticket(2), Answer::Unknown(Unknown::TimedOut))]);
    push(&mut session, 4);
    assert_eq!(
        (propose(&mut session, 50), session.bytes()),
        (vec![(4, 1, 0)], 3 * Command::get("k").bytes())
    );
}

#[test]
fn writes_of_a_lost_session_continue_in_the_next() {
    let mut session = session_with(1);
    propose(&mut session, 0);
    session.on_snapshot_installed(0);
    push(&mut session, 2);
    propose(&mut session, 0);
    let lost = on_outcome(&mut session, 2, Outcome::Refused(Refusal::SessionUnknown), 0);
    assert_eq!(lost, [(Ticket(1), Answer::Unknown(Unknown::Missed))], "the snapshot may include it");
    assert_eq!((propose(&mut session, 0), session.bytes()), (vec![], Command::get("k").bytes()));
    session.on_call_outcome(&Outcome::Opened(SessionId(8)), 0, &mut Vec::new());
    assert_eq!(propose(&mut session, 0), [(1, 1, 0)]);
}

#[test]
fn a_write_whose_outcome_was_missed_is_unknown() {
    let mut session = session_with(1);
    propose(&mut session, 0);
    let answers = on_outcome(&mut session, 1, Outcome::Refused(Refusal::Stale), 0);
    assert_eq!(answers, [(Ticket(1), Answer::Unknown(Unknown::Missed))]);
}
