//! Pending session management calls and cluster changes.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_kv::{CallId, Change, Outcome, Proposal, WaitKey};

use super::{Answers, GiveUp, RetryTimeout, Waiter};
use crate::io::{Answer, Ticket};

/// Proposals without a command, which wait for their outcomes independently of each other.
///
/// - Calls get ascending numbers when they arrive.
/// - `unproposed` has the calls to propose, by number.
/// - `waiters` has the clients of the calls, by number. The replica's own calls have none.
///   Deadlines ascend with the numbers, because all calls have the same timeout.
pub(crate) struct Calls {
    calls: BTreeMap<CallId, Call>,
    unproposed: BTreeMap<u64, CallId>,
    waiters: BTreeMap<u64, (Waiter, CallId)>,
    /// The numbers of the clients' calls that are changes.
    awaited_changes: BTreeSet<u64>,
    next_number: u64,
    retry_timeout: RetryTimeout,
}

struct Call {
    proposal: Proposal,
    number: u64,
    first_proposed_at: Option<u64>,
    /// The tick of the latest proposal. `None`: the call is in `unproposed`.
    proposed_at: Option<u64>,
    attempts: u32,
}

impl Calls {
    pub(crate) fn new(retry_timeout: RetryTimeout) -> Calls {
        Calls {
            calls: BTreeMap::new(),
            unproposed: BTreeMap::new(),
            waiters: BTreeMap::new(),
            awaited_changes: BTreeSet::new(),
            next_number: 0,
            retry_timeout,
        }
    }

    /// The number of waiting clients.
    pub(crate) fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Whether no call is pending, not even one of the replica's own.
    pub(crate) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(crate) fn awaited_changes(&self) -> usize {
        self.awaited_changes.len()
    }

    /// Adds a client's call.
    pub(crate) fn push(&mut self, ticket: Ticket, proposal: Proposal, deadline: u64) {
        if matches!(proposal, Proposal::Admin { .. }) {
            self.awaited_changes.insert(self.next_number);
        }
        let (number, id) = self.enter(proposal);
        self.waiters.insert(number, (Waiter::new(ticket, 0, deadline), id));
    }

    /// Adds a call that the replica itself makes.
    pub(crate) fn push_own(&mut self, proposal: Proposal) {
        self.enter(proposal);
    }

    fn enter(&mut self, proposal: Proposal) -> (u64, CallId) {
        let WaitKey::Call(id) = proposal.wait_key() else { panic!("a command is no call") };
        let number = self.next_number;
        self.next_number += 1;
        self.unproposed.insert(number, id);
        self.calls
            .insert(id, Call { proposal, number, first_proposed_at: None, proposed_at: None, attempts: 0 });
        (number, id)
    }

    /// Whether such a change is waiting for its outcome.
    pub(crate) fn has_change(&self, wanted: impl Fn(&Change) -> bool) -> bool {
        let is_wanted =
            |call: &Call| matches!(&call.proposal, Proposal::Admin { change, .. } if wanted(change));
        self.calls.values().any(is_wanted)
    }

    /// Stops proposing the replica's own changes that are obsolete.
    pub(crate) fn withdraw_changes(&mut self, is_obsolete: impl Fn(&Change) -> bool) {
        self.calls.retain(|_, call| {
            let Proposal::Admin { change, .. } = &call.proposal else { return true };
            let stays = self.waiters.contains_key(&call.number) || !is_obsolete(change);
            if !stays {
                self.unproposed.remove(&call.number);
            }
            stays
        });
    }

    /// Returns the calls to propose, in order.
    pub(crate) fn unproposed(&self) -> impl Iterator<Item = &Proposal> + '_ {
        self.unproposed.values().map(|id| &self.calls[id].proposal)
    }

    pub(crate) fn mark_proposed(&mut self, count: usize, now: u64) {
        for _ in 0..count {
            let (number, id) = self.unproposed.pop_first().expect("the caller has seen this many");
            let call = self.calls.get_mut(&id).expect("an unproposed call waits");
            call.first_proposed_at.get_or_insert(now);
            call.proposed_at = Some(now);
            call.attempts += 1;
            if let Some((waiter, _)) = self.waiters.get_mut(&number) {
                waiter.on_proposed(now);
            }
        }
    }

    /// Proposes all calls again, because the leader changed or proposals were lost.
    pub(crate) fn propose_again(&mut self) {
        self.propose_again_if(|_| true);
    }

    /// Proposes calls again if they have had no outcome for too long.
    pub(crate) fn retry(&mut self, now: u64) {
        let timeout = self.retry_timeout;
        self.propose_again_if(|call| {
            let ticks = timeout.ticks(call.attempts.saturating_sub(1));
            call.proposed_at.is_some_and(|at| now >= at + ticks)
        });
    }

    fn propose_again_if(&mut self, condition: impl Fn(&Call) -> bool) {
        for (id, call) in self.calls.iter_mut().filter(|(_, call)| condition(call)) {
            if call.proposed_at.take().is_some() {
                self.unproposed.insert(call.number, *id);
            }
        }
    }

    /// Proposes all calls again, because a snapshot may have replaced the entries that contain
    /// them.
    pub(crate) fn on_snapshot_installed(&mut self) {
        for (waiter, _) in self.waiters.values_mut() {
            waiter.on_snapshot_installed();
        }
        self.propose_again();
    }

    /// Answers the client of a call. Returns false if the call wasn't waiting.
    pub(crate) fn on_outcome(
        &mut self,
        id: CallId,
        outcome: &Outcome,
        now: u64,
        answers: &mut Answers,
    ) -> bool {
        let Some(call) = self.remove(id) else { return false };
        self.retry_timeout.on_outcome(call.first_proposed_at.map_or(0, |at| now - at));
        if let Some((waiter, _)) = self.waiters.remove(&call.number) {
            answers.push(match outcome {
                Outcome::Reply(reply) => waiter.executed(reply.clone()),
                Outcome::Opened(session) => waiter.done(Answer::Opened(*session)),
                Outcome::Done => waiter.done(Answer::Done),
                Outcome::Refused(refusal) => waiter.refused(*refusal),
                Outcome::IdRefused(_) => panic!("a call has no write_id"),
            });
        }
        true
    }

    fn remove(&mut self, id: CallId) -> Option<Call> {
        let call = self.calls.remove(&id)?;
        self.unproposed.remove(&call.number);
        self.awaited_changes.remove(&call.number);
        Some(call)
    }

    /// Answers the clients that can't wait any longer.
    pub(crate) fn give_up(&mut self, why: GiveUp, answers: &mut Answers) {
        let overdue = self.waiters.iter().take_while(|(_, (waiter, _))| why.ends(waiter.deadline()));
        let ended = overdue.filter(|(_, (waiter, _))| waiter.must_end(why)).map(|(number, _)| *number);
        for number in ended.collect::<Vec<_>>() {
            let (waiter, id) = self.waiters.remove(&number).expect("it was just found");
            answers.push(waiter.give_up(why));
            self.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::{GroupId, NodeId, SessionId, SessionKind};
    use pontoon_watchdog::Watchdog;

    use super::*;
    use crate::{Config, NotExecuted, Unknown};

    fn id(nonce: u64) -> CallId {
        CallId { node: NodeId(1), nonce }
    }

    fn keep_alive(nonce: u64) -> Proposal {
        Proposal::KeepAlive {
            call: id(nonce),
            kind: SessionKind::Client(Default::default()),
            session: SessionId(9),
        }
    }

    fn empty() -> Calls {
        Calls::new(RetryTimeout::new(&Config::new(GroupId(1), NodeId(1), 7)))
    }

    fn time_out(calls: &mut Calls, now: u64) -> Answers {
        let mut answers = Vec::new();
        calls.give_up(GiveUp::TimedOut { now }, &mut answers);
        answers
    }

    fn is_empty(calls: &Calls) -> bool {
        calls.calls.is_empty() && calls.waiters.is_empty() && calls.unproposed.is_empty()
    }

    #[test]
    fn a_change_is_tracked_until_its_outcome_arrives() {
        let mut calls = empty();
        let change = Change::Remove { node: NodeId(3) };
        calls.push_own(Proposal::Admin { call: id(1), change: change.clone() });
        assert!(calls.has_change(|it| *it == change) && !calls.has_change(|it| *it != change));
        calls.on_outcome(id(1), &Outcome::Done, 0, &mut Vec::new());
        assert!(!calls.has_change(|it| *it == change));
    }

    #[test]
    fn a_call_ends_at_its_deadline() {
        let mut calls = empty();
        calls.push(Ticket(1), keep_alive(1), 100);
        calls.mark_proposed(1, 0);
        calls.push(Ticket(2), keep_alive(2), 200);
        assert_eq!(time_out(&mut calls, 99), []);
        assert_eq!(time_out(&mut calls, 100), [(Ticket(1), Answer::Unknown(Unknown::TimedOut))]);
        assert_eq!(time_out(&mut calls, 200), [(Ticket(2), Answer::NotExecuted(NotExecuted::NoMajority))]);
        assert!(is_empty(&calls));
    }

    /// In a slow cluster, all clients may time out, so that only the replica's own calls have
    /// outcomes. If the latency of those calls didn't count, the replica would repeat its proposals
    /// too early, and the cluster would never catch up.
    #[test]
    fn the_replicas_own_calls_measure_the_latency_too() {
        let mut calls = empty();
        calls.push_own(keep_alive(1));
        calls.mark_proposed(1, 0);
        calls.on_outcome(id(1), &Outcome::Done, 40, &mut Vec::new());
        calls.push(Ticket(2), keep_alive(2), 200);
        calls.mark_proposed(1, 40);
        calls.retry(119);
        assert_eq!(calls.unproposed().count(), 0);
        calls.retry(120);
        assert_eq!(calls.unproposed().count(), 1);
    }

    /// If each timeout searched the whole queue, many timeouts at once would block the core for
    /// seconds.
    #[test]
    fn a_timeout_does_not_scan_the_queue() {
        // A search for each client would take longer than the watchdog allows.
        const CLIENTS: u64 = 300_000;
        let _watchdog = Watchdog::start();
        let mut calls = empty();
        for ticket in 0..CLIENTS {
            calls.push(Ticket(ticket), keep_alive(ticket), 100);
        }
        assert_eq!(time_out(&mut calls, 100).len(), CLIENTS as usize);
    }

    #[test]
    fn an_answered_client_leaves_nothing_behind() {
        let mut calls = empty();
        let mut answers = Vec::new();
        calls.push(Ticket(1), keep_alive(1), 100);
        calls.mark_proposed(1, 0);
        calls.propose_again();
        calls.on_outcome(id(1), &Outcome::Done, 0, &mut answers);
        assert_eq!(answers, [(Ticket(1), Answer::Done)]);
        assert!(is_empty(&calls));
    }
}
