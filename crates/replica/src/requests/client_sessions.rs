//! Requests in clients' sessions (`ONCE`), calls that manage sessions, and changes of the cluster.

use std::collections::{BTreeMap, VecDeque};

use pontoon_kv::{
    Change, Outcome, Proposal, Refusal, WaitKey,
    mutants::{Mutant, planted},
};

use super::{Answers, GiveUp, RetryTimeout, Waiter};
use crate::io::{Answer, Ticket};

/// Requests that wait for their outcomes independently of each other.
///
/// - Requests and their clients get ascending numbers when they arrive.
/// - `unproposed` has the requests to propose, by number.
/// - `deadlines` has all waiting clients, by number: the deadline of each, and the key of its
///   request. Deadlines ascend with the numbers, because all requests have the same timeout.
pub(crate) struct ClientSessions {
    requests: BTreeMap<WaitKey, Request>,
    unproposed: BTreeMap<u64, WaitKey>,
    deadlines: BTreeMap<u64, (u64, WaitKey)>,
    /// Whether the state machine has skipped the request of the oldest client since the last
    /// proposal.
    has_priority: bool,
    next_number: u64,
    bytes: u64,
    retry_timeout: RetryTimeout,
}

struct Request {
    proposal: Proposal,
    number: u64,
    /// The waiting clients with their numbers, ascending. There are several if a client has
    /// repeated the request, and none if the replica itself made it.
    waiters: VecDeque<(u64, Waiter)>,
    first_proposed_at: Option<u64>,
    /// The tick of the latest proposal. `None`: the request is in `unproposed`.
    proposed_at: Option<u64>,
    attempts: u32,
}

impl ClientSessions {
    pub(crate) fn new(retry_timeout: RetryTimeout) -> ClientSessions {
        ClientSessions {
            requests: BTreeMap::new(),
            unproposed: BTreeMap::new(),
            deadlines: BTreeMap::new(),
            has_priority: false,
            next_number: 0,
            bytes: 0,
            retry_timeout,
        }
    }

    /// The number of waiting clients.
    pub(crate) fn len(&self) -> usize {
        self.deadlines.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds a client's request. If the same request is already waiting, both clients will get its
    /// answer.
    pub(crate) fn push(&mut self, ticket: Ticket, proposal: Proposal, bytes: u64, deadline: u64) {
        let (number, key) = (self.next_number, proposal.wait_key());
        let waiters = &mut self.enter(proposal).waiters;
        let waiter = match waiters.back() {
            Some((_, earlier)) => earlier.repeated(ticket, deadline),
            None => Waiter::new(ticket, bytes, deadline),
        };
        waiters.push_back((number, waiter));
        self.bytes += waiter.bytes();
        self.deadlines.insert(number, (deadline, key));
    }

    /// Adds a request that the replica itself makes.
    pub(crate) fn push_own(&mut self, proposal: Proposal) {
        self.enter(proposal);
    }

    /// Whether this change is waiting for its outcome.
    pub(crate) fn has_change(&self, wanted: &Change) -> bool {
        let is_wanted = |request: &Request| matches!(&request.proposal, Proposal::Admin { change, .. } if change == wanted);
        self.requests.values().any(is_wanted)
    }

    /// Stops proposing the replica's own changes that are obsolete.
    pub(crate) fn withdraw_changes(&mut self, is_obsolete: impl Fn(&Change) -> bool) {
        self.requests.retain(|_, request| {
            let Proposal::Admin { change, .. } = &request.proposal else { return true };
            let stays = !request.waiters.is_empty() || !is_obsolete(change);
            if !stays {
                self.unproposed.remove(&request.number);
            }
            stays
        });
    }

    fn enter(&mut self, proposal: Proposal) -> &mut Request {
        let (key, number) = (proposal.wait_key(), self.next_number);
        self.next_number += 1;
        self.requests.entry(key).or_insert_with(|| {
            self.unproposed.insert(number, key);
            Request {
                proposal,
                number,
                waiters: VecDeque::new(),
                first_proposed_at: None,
                proposed_at: None,
                attempts: 0,
            }
        })
    }

    /// Whether the next proposals go into a priority entry.
    pub(crate) fn has_priority(&self) -> bool {
        self.has_priority
    }

    /// Returns the requests to propose, in order.
    pub(crate) fn unproposed(&self) -> impl Iterator<Item = &Proposal> + '_ {
        self.unproposed.values().map(|key| &self.requests[key].proposal)
    }

    pub(crate) fn mark_proposed(&mut self, count: usize, now: u64) {
        for _ in 0..count {
            self.has_priority = false;
            let (_, key) = self.unproposed.pop_first().expect("the caller has seen this many");
            let request = self.requests.get_mut(&key).expect("an unproposed request waits");
            request.first_proposed_at.get_or_insert(now);
            request.proposed_at = Some(now);
            request.attempts += 1;
            request.waiters.iter_mut().for_each(|(_, waiter)| waiter.on_proposed(now));
        }
    }

    /// Proposes all requests again, because the leader changed or proposals were lost.
    pub(crate) fn propose_again(&mut self) {
        self.propose_again_if(|_| true);
    }

    /// Proposes requests again if they have had no outcome for too long.
    pub(crate) fn retry(&mut self, now: u64) {
        let timeout = self.retry_timeout;
        self.propose_again_if(|request| {
            let ticks = timeout.ticks(request.attempts.saturating_sub(1));
            request.proposed_at.is_some_and(|at| now >= at + ticks)
        });
    }

    fn propose_again_if(&mut self, condition: impl Fn(&Request) -> bool) {
        for (key, request) in self.requests.iter_mut().filter(|(_, request)| condition(request)) {
            if request.proposed_at.take().is_some() {
                self.unproposed.insert(request.number, *key);
            }
        }
    }

    /// Proposes all requests again, because a snapshot may have replaced the entries that contain
    /// them.
    pub(crate) fn on_snapshot_installed(&mut self) {
        for (_, waiter) in self.requests.values_mut().flat_map(|request| &mut request.waiters) {
            waiter.on_snapshot_installed();
        }
        self.propose_again();
    }

    /// Answers all clients of a request. Returns false if the request wasn't waiting.
    pub(crate) fn on_outcome(
        &mut self,
        key: WaitKey,
        outcome: &Outcome,
        now: u64,
        answers: &mut Answers,
    ) -> bool {
        let key = if planted(Mutant::WokenByIndex) { self.mistaken(key) } else { key };
        if let Outcome::Refused(Refusal::EntryFull) = outcome {
            // The log entry was full, or has waited behind slow writes. A later one will have room.
            let Some(request) = self.requests.get_mut(&key) else { return false };
            if request.proposed_at.take().is_some() {
                self.unproposed.insert(request.number, key);
                self.has_priority |= self.deadlines.values().next().is_some_and(|(_, oldest)| *oldest == key);
            }
            return true;
        }
        let Some(request) = self.remove(key) else { return false };
        self.retry_timeout.on_outcome(request.first_proposed_at.map_or(0, |at| now - at));
        for (number, waiter) in request.waiters {
            self.deadlines.remove(&number);
            self.bytes -= waiter.bytes();
            answers.push(match outcome {
                Outcome::Reply(reply) => waiter.executed(reply.clone()),
                Outcome::Opened(session) => waiter.done(Answer::Opened(*session)),
                Outcome::Done => waiter.done(Answer::Done),
                Outcome::Refused(refusal) | Outcome::SlotRefused(refusal) => waiter.refused(*refusal),
            });
        }
        true
    }

    fn remove(&mut self, key: WaitKey) -> Option<Request> {
        let request = self.requests.remove(&key)?;
        if request.proposed_at.is_none() {
            self.unproposed.remove(&request.number);
        }
        Some(request)
    }

    /// Answers the clients that can't wait any longer.
    pub(crate) fn give_up(&mut self, why: GiveUp, answers: &mut Answers) {
        while let Some(first) = self.deadlines.first_entry()
            && why.ends(first.get().0)
        {
            let (_, key) = first.remove();
            let request = self.requests.get_mut(&key).expect("a client waits for a request");
            let (_, waiter) = request.waiters.pop_front().expect("the first client has the first deadline");
            self.bytes -= waiter.bytes();
            answers.push(waiter.give_up(why));
            if request.waiters.is_empty() {
                self.remove(key);
            }
        }
    }

    /// Planted bug: if no request waits for this outcome, returns the key of a request that has
    /// been proposed more than once.
    fn mistaken(&self, key: WaitKey) -> WaitKey {
        if self.requests.contains_key(&key) {
            return key;
        }
        let mut requests = self.requests.iter();
        let lost =
            requests.find(|(key, request)| matches!(key, WaitKey::Request(..)) && request.attempts > 1);
        lost.map_or(key, |(key, _)| *key)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::{CallId, Command, GroupId, NodeId, Reply, Seq, SessionId};
    use pontoon_watchdog::Watchdog;

    use super::*;
    use crate::{Config, NotExecuted, Unknown};

    fn once(seq: u64) -> Proposal {
        let command = Command::get("");
        Proposal::Once { session: SessionId(9), seq: Seq(seq), ack: Seq(1), command }
    }

    fn empty() -> ClientSessions {
        ClientSessions::new(RetryTimeout::new(&Config::new(GroupId(1), NodeId(1), 7)))
    }

    /// Returns sessions in which request 1 has been proposed. Clients with these tickets wait for
    /// it.
    fn proposed(tickets: &[u64]) -> ClientSessions {
        let mut sessions = empty();
        tickets.iter().for_each(|ticket| sessions.push(Ticket(*ticket), once(1), 2, 100));
        assert_eq!(sessions.unproposed().count(), 1, "a repeated request joins the first");
        sessions.mark_proposed(1, 0);
        sessions
    }

    fn on_outcome(sessions: &mut ClientSessions, outcome: &Outcome) -> Answers {
        let mut answers = Vec::new();
        sessions.on_outcome(once(1).wait_key(), outcome, 0, &mut answers);
        answers
    }

    fn time_out(sessions: &mut ClientSessions, now: u64) -> Answers {
        let mut answers = Vec::new();
        sessions.give_up(GiveUp::TimedOut { now }, &mut answers);
        answers
    }

    #[test]
    fn a_change_is_known_until_its_outcome() {
        let mut sessions = empty();
        let (change, call) = (Change::Remove { node: NodeId(3) }, CallId { node: NodeId(1), nonce: 1 });
        sessions.push_own(Proposal::Admin { call, change: change.clone() });
        assert!(sessions.has_change(&change) && !sessions.has_change(&Change::Remove { node: NodeId(4) }));
        sessions.on_outcome(WaitKey::Call(call), &Outcome::Done, 0, &mut Vec::new());
        assert!(!sessions.has_change(&change));
    }

    #[test]
    fn all_clients_of_a_request_get_its_one_reply() {
        let mut sessions = proposed(&[1, 2]);
        let answers = [1, 2].map(|ticket| (Ticket(ticket), Answer::Reply(Reply::Ok)));
        assert_eq!(on_outcome(&mut sessions, &Outcome::Reply(Reply::Ok)), answers);
        assert_eq!((sessions.len(), sessions.bytes()), (0, 0));
    }

    #[test]
    fn a_request_is_proposed_again_if_its_entry_was_full() {
        let mut sessions = proposed(&[1]);
        for _ in 0..2 {
            assert_eq!(on_outcome(&mut sessions, &Outcome::Refused(Refusal::EntryFull)), []);
        }
        assert_eq!(sessions.unproposed().count(), 1);
        sessions.mark_proposed(1, 0);
        assert_eq!(on_outcome(&mut sessions, &Outcome::Reply(Reply::Ok)).len(), 1);
    }

    #[test]
    fn a_request_ends_at_its_deadline() {
        let mut sessions = proposed(&[1]);
        assert_eq!(time_out(&mut sessions, 99), []);
        assert_eq!(time_out(&mut sessions, 100), [(Ticket(1), Answer::Unknown(Unknown::TimedOut))]);
        sessions.push(Ticket(2), once(1), 2, 200);
        let not_ready = Answer::NotExecuted(NotExecuted::NoMajority);
        assert_eq!(time_out(&mut sessions, 200), [(Ticket(2), not_ready)]);
        assert_eq!((sessions.len(), sessions.bytes(), sessions.unproposed().count()), (0, 0, 0));
    }

    /// In a slow cluster, all clients may time out, so that only the replica's own calls have
    /// outcomes. If the latency of those calls didn't count, the replica would repeat its proposals
    /// too early, and the cluster would never catch up.
    #[test]
    fn the_replicas_own_calls_measure_the_latency_too() {
        let mut sessions = empty();
        sessions.push_own(once(1));
        sessions.mark_proposed(1, 0);
        sessions.on_outcome(once(1).wait_key(), &Outcome::Done, 40, &mut Vec::new());
        sessions.push(Ticket(2), once(2), 2, 200);
        sessions.mark_proposed(1, 40);
        sessions.retry(119);
        assert_eq!(sessions.unproposed().count(), 0);
        sessions.retry(120);
        assert_eq!(sessions.unproposed().count(), 1);
    }

    /// If each timeout searched the whole queue, many timeouts at once would block the core for
    /// seconds.
    #[test]
    fn a_timeout_searches_no_queue() {
        // A search for each client would take longer than the watchdog allows.
        const CLIENTS: u64 = 1_000_000;
        let _watchdog = Watchdog::start();
        let numbers: [fn(u64) -> u64; 2] = [|ticket| ticket, |_| 1];
        for seq in numbers {
            let mut sessions = empty();
            for ticket in 0..CLIENTS {
                sessions.push(Ticket(ticket), once(seq(ticket)), 1, 100);
            }
            assert_eq!(time_out(&mut sessions, 100).len(), CLIENTS as usize);
        }
    }

    #[test]
    fn an_answered_client_leaves_nothing_behind() {
        let mut sessions = empty();
        for seq in 0..1000 {
            sessions.push(Ticket(seq), once(seq), 1, 100);
            sessions.mark_proposed(1, 0);
            sessions.on_outcome(once(seq).wait_key(), &Outcome::Done, 0, &mut Vec::new());
        }
        let left = (sessions.requests.len(), sessions.deadlines.len(), sessions.unproposed.len());
        assert_eq!((left, sessions.bytes()), ((0, 0, 0), 0));
    }

    #[test]
    fn a_request_repeated_after_its_timeout_is_proposed_once() {
        let mut sessions = empty();
        sessions.push(Ticket(1), once(1), 2, 100);
        sessions.push(Ticket(2), once(2), 2, 200);
        time_out(&mut sessions, 100);
        sessions.push(Ticket(3), once(1), 2, 200);
        assert_eq!(sessions.unproposed().cloned().collect::<Vec<_>>(), [once(2), once(1)]);
        sessions.mark_proposed(2, 100);
        assert_eq!(sessions.unproposed().count(), 0);
    }
}
