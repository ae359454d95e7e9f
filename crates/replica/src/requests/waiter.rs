//! Tracks one waiting request, and decides whether a failure is *unknown* or *not executed*.

use pontoon_kv::{Refusal, Reply};

use crate::io::{Answer, NotExecuted, Outage, Ticket, Unknown};

/// A client's request that waits for its outcome. The request may be proposed several times, so the
/// log may contain several copies of it.
///
/// Every request ends in one of three ways. Only this type chooses between the last two:
///
/// - with a **result**: a copy was executed, and this member got the outcome;
/// - as **not executed**: the request was never proposed, or the state machine refused it;
/// - as **unknown**: a copy may be in the log, or may have been executed in entries that a snapshot
///   replaced (a snapshot has no outcomes).
#[derive(Debug, Clone, Copy)]
pub(crate) struct Waiter {
    ticket: Ticket,
    deadline: u64,
    bytes: u64,
    /// The tick of the first proposal. Since then, a copy of the request may be in the log.
    proposed_at: Option<u64>,
    /// Whether a snapshot has replaced entries that may have contained a copy of the request.
    missed: bool,
    /// Whether the deadline is suspended while a copy of the request may be in the log.
    needs_outcome: bool,
}

/// The reason for answering requests that have no outcome yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GiveUp {
    /// The deadlines up to tick `now` have passed.
    TimedOut { now: u64 },
    /// The deadlines up to tick `now` have passed, but a long write is delaying the outcomes. So
    /// proposed requests end only if their deadline is no later than the tick `proposed`.
    LongWrite { now: u64, proposed: u64 },
    /// The server stops.
    Stopping,
    /// The server will serve no more requests.
    OutOfService(Outage),
}

impl GiveUp {
    /// Whether a request with this deadline must be answered now, unless it was proposed.
    pub(crate) fn ends(self, deadline: u64) -> bool {
        match self {
            GiveUp::TimedOut { now } | GiveUp::LongWrite { now, .. } => deadline <= now,
            GiveUp::Stopping | GiveUp::OutOfService(_) => true,
        }
    }

    /// The answer to a request that can't have been executed.
    pub(crate) fn not_executed(self) -> Answer {
        Answer::NotExecuted(match self {
            GiveUp::TimedOut { .. } | GiveUp::LongWrite { .. } => NotExecuted::NoMajority,
            GiveUp::Stopping => NotExecuted::Stopping,
            GiveUp::OutOfService(outage) => NotExecuted::OutOfService(outage),
        })
    }

    fn unknown(self) -> Answer {
        Answer::Unknown(match self {
            GiveUp::TimedOut { .. } | GiveUp::LongWrite { .. } => Unknown::TimedOut,
            GiveUp::Stopping | GiveUp::OutOfService(_) => Unknown::Stopping,
        })
    }
}

impl Waiter {
    pub(crate) fn new(ticket: Ticket, bytes: u64, deadline: u64) -> Waiter {
        Waiter { ticket, deadline, bytes, proposed_at: None, missed: false, needs_outcome: false }
    }

    pub(crate) fn deadline(&self) -> u64 {
        if self.needs_outcome && self.proposed_at.is_some() { u64::MAX } else { self.deadline }
    }

    /// The tick at which the request arrived, given the request timeout.
    pub(crate) fn arrived_at(&self, timeout_ticks: u64) -> u64 {
        self.deadline.saturating_sub(timeout_ticks)
    }

    pub(crate) fn may_be_in_log(&self) -> bool {
        self.proposed_at.is_some()
    }

    /// Whether the request must be answered now, without its outcome.
    pub(crate) fn must_end(&self, why: GiveUp) -> bool {
        match why {
            GiveUp::LongWrite { proposed, .. } if self.proposed_at.is_some() => self.deadline() <= proposed,
            _ => why.ends(self.deadline()),
        }
    }

    pub(crate) fn ticket(&self) -> Ticket {
        self.ticket
    }

    pub(crate) fn set_needs_outcome(&mut self, needs_outcome: bool) {
        self.needs_outcome = needs_outcome;
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Ticks since the first proposal.
    pub(crate) fn latency(&self, now: u64) -> u64 {
        self.proposed_at.map_or(0, |at| now - at)
    }

    pub(crate) fn on_proposed(&mut self, now: u64) {
        self.proposed_at.get_or_insert(now);
    }

    pub(crate) fn on_snapshot_installed(&mut self) {
        self.missed |= self.proposed_at.is_some();
    }

    /// Handles the loss of the request's session: from now on, all copies of the request are
    /// refused. Returns the answer if a copy may have been executed before. Otherwise the request
    /// can continue in another session.
    pub(crate) fn on_session_lost(&mut self) -> Option<(Ticket, Answer)> {
        self.proposed_at = None;
        self.missed.then(|| self.missed())
    }

    pub(crate) fn executed(&self, reply: Reply) -> (Ticket, Answer) {
        (self.ticket, Answer::Reply(reply))
    }

    /// The answer to a request whose latest copy was refused. An earlier copy may still have been
    /// executed, in entries that a snapshot replaced.
    pub(crate) fn refused(&self, refusal: Refusal) -> (Ticket, Answer) {
        match self.missed {
            true => self.missed(),
            false => self.not_executed(refusal),
        }
    }

    /// The answer to a refused request of which no copy can have been executed.
    pub(crate) fn not_executed(&self, refusal: Refusal) -> (Ticket, Answer) {
        (self.ticket, Answer::NotExecuted(NotExecuted::Refused(refusal)))
    }

    /// The answer to a request that was executed in entries that a snapshot replaced.
    pub(crate) fn missed(&self) -> (Ticket, Answer) {
        (self.ticket, Answer::Unknown(Unknown::Missed))
    }

    pub(crate) fn give_up(&self, why: GiveUp) -> (Ticket, Answer) {
        let answer = if self.proposed_at.is_some() { why.unknown() } else { why.not_executed() };
        (self.ticket, answer)
    }

    /// The answer to a call that opens, keeps alive or closes a session.
    pub(crate) fn done(&self, answer: Answer) -> (Ticket, Answer) {
        (self.ticket, answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REFUSAL: Refusal = Refusal::SessionUnknown;
    const REFUSED: Answer = Answer::NotExecuted(NotExecuted::Refused(REFUSAL));
    const MISSED: Answer = Answer::Unknown(Unknown::Missed);

    /// The answers at the deadline, when the server stops, and after a refusal.
    fn answers(events: &[fn(&mut Waiter)]) -> [Answer; 3] {
        let mut waiter = Waiter::new(Ticket(1), 0, 100);
        events.iter().for_each(|event| event(&mut waiter));
        let ends = [GiveUp::TimedOut { now: 100 }, GiveUp::Stopping].map(|why| waiter.give_up(why));
        let [timed_out, stopping] = ends;
        [timed_out, stopping, waiter.refused(REFUSAL)].map(|(_, answer)| answer)
    }

    #[test]
    fn a_request_counts_as_unknown_once_it_is_proposed() {
        let [not_ready, stopping] = [NotExecuted::NoMajority, NotExecuted::Stopping].map(Answer::NotExecuted);
        let [timed_out, stopped] = [Unknown::TimedOut, Unknown::Stopping].map(Answer::Unknown);
        assert_eq!(answers(&[]), [not_ready.clone(), stopping.clone(), REFUSED]);
        assert_eq!(answers(&[|it| it.on_proposed(7)]), [timed_out, stopped, REFUSED]);
        let moved: [fn(&mut Waiter); 2] = [|it| it.on_proposed(7), |it| drop(it.on_session_lost())];
        assert_eq!(answers(&moved), [not_ready, stopping, REFUSED], "no copy can run without its session");
    }

    /// The request may have been executed in the entries that the snapshot replaced, before its
    /// session expired. (The simulator found this case.)
    #[test]
    fn a_refusal_after_a_snapshot_proves_nothing() {
        let missed: [fn(&mut Waiter); 2] = [|it| it.on_proposed(7), Waiter::on_snapshot_installed];
        assert_eq!(answers(&missed)[2], MISSED);
        assert_eq!(answers(&[Waiter::on_snapshot_installed])[2], REFUSED, "no entry had a copy");
    }
}
