//! The server's own session, in which it proposes the writes of all its clients.

use std::collections::VecDeque;

use pontoon_kv::{CallId, Command, Guard, Outcome, Proposal, Refusal, Seq, SessionId, SessionKind, WriteId};

use super::{Answers, GiveUp, RetryTimeout, Waiter};
use crate::io::Ticket;

/// Writes that wait for their outcomes, in order of arrival.
///
/// The state machine executes a server's session strictly in order
/// ([`SessionKind::Server`](pontoon_kv::SessionKind::Server)). If a proposal is lost, the state
/// machine refuses the later proposals because of the gap. Then the session starts another
/// *attempt*: it proposes all waiting writes again.
///
/// The state machine also skips the rest of an entry whose replies are too large. If each attempt
/// then had all writes, the log would grow with the square of their number. So there's a congestion
/// window, as in TCP (RFC 5681): a gap halves the writes in flight, and each outcome adds one.
///
/// A client's retry counts as a separate write here. The state machine deduplicates it by its
/// [`WriteId`], just as if the retry had gone to another server.
///
/// - In `writes`, numbered writes come first, in ascending order.
/// - The present attempt has proposed the first `proposed` writes.
pub(crate) struct ServerSession {
    id: Option<SessionId>,
    /// The pending call that opens the session or keeps it alive.
    call: Option<CallId>,
    called_at: u64,
    writes: VecDeque<Write>,
    proposed: usize,
    /// The congestion window: the limit for `proposed`.
    proposed_max: usize,
    next_seq: u64,
    attempt: u32,
    /// Whether the state machine has skipped the oldest write since it was last proposed.
    has_priority: bool,
    bytes: u64,
    /// The tick of the last outcome or proposal.
    active_at: u64,
    retry_timeout: RetryTimeout,
    /// Number of attempts that timed out since the last outcome.
    retries: u32,
}

struct Write {
    /// The write's number in the session. 0: none yet.
    seq: u64,
    write_id: Option<WriteId>,
    guard: Guard,
    command: Command,
    waiter: Waiter,
}

impl ServerSession {
    pub(crate) fn new(retry_timeout: RetryTimeout) -> ServerSession {
        ServerSession {
            id: None,
            call: None,
            called_at: 0,
            writes: VecDeque::new(),
            proposed: 0,
            proposed_max: usize::MAX,
            next_seq: 1,
            attempt: 0,
            has_priority: false,
            bytes: 0,
            active_at: 0,
            retry_timeout,
            retries: 0,
        }
    }

    pub(crate) fn id(&self) -> Option<SessionId> {
        self.id
    }

    pub(crate) fn len(&self) -> usize {
        self.writes.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the session should be opened, or kept alive because it has been idle.
    pub(crate) fn needs_call(&self, now: u64, idle_ticks_max: u64) -> bool {
        let idle = now >= self.active_at.max(self.called_at) + idle_ticks_max;
        self.call.is_none() && (self.id.is_none() || idle)
    }

    /// Returns the proposal that opens the session or keeps it alive. `random` becomes part of the
    /// session's id.
    pub(crate) fn start_call(&mut self, call: CallId, random: u64, now: u64) -> Proposal {
        self.call = Some(call);
        self.called_at = now;
        let kind = SessionKind::Server;
        match self.id {
            None => Proposal::Open { call, kind, random },
            Some(session) => Proposal::KeepAlive { call, kind, session },
        }
    }

    pub(crate) fn is_pending_call(&self, call: CallId) -> bool {
        self.call == Some(call)
    }

    pub(crate) fn on_call_outcome(&mut self, outcome: &Outcome, now: u64, answers: &mut Answers) {
        self.call = None;
        match outcome {
            Outcome::Opened(session) => {
                self.id = Some(*session);
                self.next_seq = 1;
                self.attempt = 0;
                self.proposed = 0;
                self.active_at = now;
            }
            Outcome::Refused(Refusal::SessionUnknown) => self.on_session_lost(answers),
            _ => {}
        }
    }

    pub(crate) fn push(
        &mut self,
        ticket: Ticket,
        write_id: Option<WriteId>,
        guard: Guard,
        command: Command,
        bytes: u64,
        deadline: u64,
    ) {
        self.bytes += bytes;
        self.writes.push_back(Write {
            seq: 0,
            write_id,
            guard,
            command,
            waiter: Waiter::new(ticket, bytes, deadline),
        });
    }

    /// Sets whether a write waits for its outcome beyond its deadline, once it's proposed.
    pub(crate) fn set_needs_outcome(&mut self, ticket: Ticket, needs_outcome: bool) {
        if let Some(write) = self.writes.iter_mut().rfind(|write| write.waiter.ticket() == ticket) {
            write.waiter.set_needs_outcome(needs_outcome);
        }
    }

    /// Whether the next proposals go into a priority entry.
    pub(crate) fn has_priority(&self) -> bool {
        self.has_priority
    }

    /// Returns the next proposals of the present attempt, in order. There are none without a
    /// session.
    pub(crate) fn unproposed(&mut self) -> impl Iterator<Item = Proposal> + '_ {
        let session = self.id;
        let from = if session.is_some() { self.proposed } else { self.writes.len() };
        let due = from..self.writes.len().min(self.proposed_max).max(from);
        for write in self.writes.range_mut(due.clone()).filter(|write| write.seq == 0) {
            write.seq = self.next_seq;
            self.next_seq += 1;
        }
        let ack = Seq(self.writes.front().map_or(0, |write| write.seq));
        let attempt = self.attempt;
        self.writes.range(due).map(move |write| Proposal::Server {
            session: session.expect("without a session, there are no proposals"),
            seq: Seq(write.seq),
            ack,
            attempt,
            guard: write.guard,
            write_id: write.write_id,
            command: write.command.clone(),
        })
    }

    pub(crate) fn mark_proposed(&mut self, count: usize, now: u64) {
        for write in self.writes.range_mut(self.proposed..self.proposed + count) {
            write.waiter.on_proposed(now);
        }
        self.proposed += count;
        if count > 0 {
            self.active_at = now;
            self.has_priority = false;
        }
    }

    /// Starts another attempt, because the leader changed or a proposal was lost.
    pub(crate) fn propose_again(&mut self, now: u64) {
        if self.proposed > 0 {
            self.attempt += 1;
            self.proposed = 0;
            self.active_at = now;
        }
    }

    /// Starts another attempt if there has been no outcome for too long.
    pub(crate) fn retry(&mut self, now: u64) {
        if self.proposed > 0 && now >= self.active_at + self.retry_timeout.ticks(self.retries) {
            self.retries += 1;
            self.propose_again(now);
        }
    }

    pub(crate) fn on_outcome(&mut self, seq: Seq, outcome: Outcome, now: u64, answers: &mut Answers) {
        let Some(at) = self.position(seq) else { return };
        match outcome {
            Outcome::Reply(reply) => answers.push(self.finish(at, now).executed(reply)),
            // An earlier write is missing, or this one was skipped. A gap in an older attempt says
            // nothing about the present attempt.
            Outcome::Refused(Refusal::Gap { attempt }) => {
                if attempt == self.attempt {
                    self.has_priority = at == 0;
                    self.proposed_max = self.proposed.div_ceil(2).max(1);
                    self.propose_again(now);
                }
            }
            Outcome::Refused(Refusal::SessionUnknown) => self.on_session_lost(answers),
            // An earlier copy of the write was executed. The outcome hasn't arrived, so a snapshot
            // must have replaced the log entry.
            Outcome::Refused(Refusal::Stale) => answers.push(self.finish(at, now).missed()),
            Outcome::Refused(refusal) => answers.push(self.finish(at, now).refused(refusal)),
            // This session has accepted the write only now, so no earlier copy has run unseen.
            Outcome::IdRefused(refusal) => answers.push(self.finish(at, now).not_executed(refusal)),
            Outcome::Opened(_) | Outcome::Done => {
                panic!("a write has a reply or a refusal, not {outcome:?}")
            }
        }
    }

    fn position(&self, seq: Seq) -> Option<usize> {
        let at = match self.writes.front() {
            Some(write) if write.seq == seq.0 => 0,
            _ => self.writes.partition_point(|write| write.seq != 0 && write.seq < seq.0),
        };
        self.writes.get(at).filter(|write| write.seq == seq.0).map(|_| at)
    }

    fn finish(&mut self, at: usize, now: u64) -> Waiter {
        let waiter = self.remove(at);
        self.active_at = now;
        self.retries = 0;
        self.proposed_max = self.proposed_max.saturating_add(1);
        self.retry_timeout.on_outcome(waiter.latency(now));
        waiter
    }

    fn remove(&mut self, at: usize) -> Waiter {
        let write = self.writes.remove(at).expect("the caller found a write there");
        self.bytes -= write.waiter.bytes();
        self.proposed -= usize::from(at < self.proposed);
        write.waiter
    }

    /// Handles the loss of an expired session. The waiting writes continue in the next session,
    /// except for those that may have been executed already.
    fn on_session_lost(&mut self, answers: &mut Answers) {
        self.id = None;
        self.proposed = 0;
        for mut write in std::mem::take(&mut self.writes) {
            if let Some(answer) = write.waiter.on_session_lost() {
                self.bytes -= write.waiter.bytes();
                answers.push(answer);
            } else {
                self.writes.push_back(Write { seq: 0, ..write });
            }
        }
    }

    /// Proposes all writes again, because a snapshot may have replaced the entries that contain
    /// them.
    pub(crate) fn on_snapshot_installed(&mut self, now: u64) {
        self.writes.iter_mut().for_each(|write| write.waiter.on_snapshot_installed());
        self.propose_again(now);
    }

    /// Leaves the session, because this member has moved to another log. The old log may still
    /// execute the proposed writes, so their outcomes are unknown.
    pub(crate) fn start_over(&mut self, answers: &mut Answers) {
        self.writes.iter_mut().for_each(|write| write.waiter.on_snapshot_installed());
        self.on_session_lost(answers);
    }

    /// Answers the writes that can't wait any longer. Later proposals acknowledge the numbers of
    /// these writes, so the state machine accepts the gap, and never executes these writes later.
    ///
    /// Deadlines aren't in order, because a read from `Input::ReadsUndecided` keeps its original
    /// deadline.
    pub(crate) fn give_up(&mut self, why: GiveUp, answers: &mut Answers) {
        let mut proposed = std::mem::take(&mut self.proposed);
        self.writes.retain(|Write { waiter, .. }| {
            let (ends, was_proposed) = (waiter.must_end(why), proposed > 0);
            proposed = proposed.saturating_sub(1);
            if ends {
                self.bytes -= waiter.bytes();
                answers.push(waiter.give_up(why));
            }
            self.proposed += usize::from(was_proposed && !ends);
            !ends
        });
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::{GroupId, NodeId, Reply};

    use super::*;
    use crate::{Answer, Config, Unknown};

    const CALL: CallId = CallId { node: NodeId(1), nonce: 1 };

    /// An open session with this many writes. Write 1 times out at tick 100, and write 2 at 200.
    fn session_with(writes: u64) -> ServerSession {
        let config = Config::new(GroupId(1), NodeId(1), 7);
        let mut session = ServerSession::new(RetryTimeout::new(&config));
        session.on_call_outcome(&Outcome::Opened(SessionId(7)), 0, &mut Vec::new());
        (1..=writes).for_each(|ticket| push(&mut session, ticket));
        session
    }

    fn push(session: &mut ServerSession, ticket: u64) {
        session.push(Ticket(ticket), None, Guard::None, Command::incrby("k", 1), 1, 100 * ticket);
    }

    /// Proposes all writes that are due. Returns seq, ack and attempt of each.
    fn propose(session: &mut ServerSession, now: u64) -> Vec<(u64, u64, u32)> {
        let proposals = session.unproposed().map(|proposal| match proposal {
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
        let (mut session, mut proposals) = (session_with(1_000), 0);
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
        let (mut session, mut answers) = (session_with(2), Vec::new());
        propose(&mut session, 0);
        session.give_up(GiveUp::TimedOut { now: 100 }, &mut answers);
        assert_eq!(answers, [(Ticket(1), Answer::Unknown(Unknown::TimedOut))]);
        session.propose_again(101);
        assert_eq!(propose(&mut session, 101), [(2, 2, 1)]);
    }

    #[test]
    fn a_request_ends_at_its_deadline_before_older_ones() {
        let (mut session, mut answers) = (session_with(1), Vec::new());
        session.push(Ticket(2), None, Guard::None, Command::get("k"), 1, 50);
        push(&mut session, 3);
        propose(&mut session, 0);
        session.give_up(GiveUp::TimedOut { now: 50 }, &mut answers);
        assert_eq!(answers, [(Ticket(2), Answer::Unknown(Unknown::TimedOut))]);
        push(&mut session, 4);
        assert_eq!((propose(&mut session, 50), session.bytes()), (vec![(4, 1, 0)], 3));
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
        assert_eq!((propose(&mut session, 0), session.bytes()), (vec![], 1));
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
}
