//! The life cycle of a call: queueing, sending, backing off, retrying and finishing.

mod moved;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use pontoon_resp::{Reply, cluster::Slot};

use super::{
    CallId, ClerkRequest, ConnectionId, Output, WireRequest,
    disposition::Disposition,
    keys,
    session::{Session, WriteId},
    shard::{RequestId, Shard, Timer},
};
use crate::ClerkError;

/// The part of a call that passes from one shard to another.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) request: ClerkRequest,
    pub(super) deadline: Duration,
    /// The slot that the caller or a server has named.
    pub(super) slot: Option<Slot>,
}

/// A call that hasn't finished yet.
#[derive(Debug)]
pub(super) struct Call {
    job: Job,
    state: State,
    /// The write's place in its session. `None` for reads, and before the first attempt in that
    /// session.
    write_id: Option<WriteId>,
    /// Number of attempts without a reply. There is at most one on each connection.
    attempts: usize,
    /// Whether the outcome of an earlier attempt is unknown. If so, only a result can settle the
    /// call.
    uncertain: bool,
    failures: u32,
    /// The longest time that a server has taken to refuse an attempt.
    refusal_time: Duration,
    last_error: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The call waits to be sent for the first time in its present session.
    New,
    /// The call waits for replies.
    Sent,
    /// The call pauses until this moment after a failure.
    Pausing(Duration),
    /// The call waits to be sent again.
    Retrying,
}

/// Calls that wait to be sent. Calls that have ended in the meantime are skipped.
#[derive(Debug, Default)]
pub(super) struct Queues {
    pub(super) retries: VecDeque<CallId>,
    pub(super) reads: VecDeque<CallId>,
    pub(super) writes: VecDeque<CallId>,
}

impl Queues {
    pub(super) fn retry(&mut self, calls: &BTreeMap<CallId, Call>) -> Option<CallId> {
        front(&mut self.retries, calls, State::Retrying)
    }

    pub(super) fn read(&mut self, calls: &BTreeMap<CallId, Call>) -> Option<CallId> {
        front(&mut self.reads, calls, State::New)
    }

    pub(super) fn write(&mut self, calls: &BTreeMap<CallId, Call>) -> Option<CallId> {
        front(&mut self.writes, calls, State::New)
    }
}

fn front(queue: &mut VecDeque<CallId>, calls: &BTreeMap<CallId, Call>, state: State) -> Option<CallId> {
    while let Some(id) = queue.front() {
        if calls.get(id).is_some_and(|call| call.state == state) {
            return Some(*id);
        }
        queue.pop_front();
    }
    None
}

impl Job {
    /// Returns the slot used to route the call. `pin` is the slot that database 0 is pinned to.
    pub(super) fn slot(&self, pin: Option<Slot>) -> Slot {
        self.slot
            .or(pin)
            .or_else(|| keys::first(self.request.words()).map(|key| Slot::of(key)))
            .unwrap_or_default()
    }
}

impl Call {
    fn is_write(&self) -> bool {
        matches!(self.job.request, ClerkRequest::Write(_))
    }

    /// Whether an attempt may have been executed, or may still be.
    fn may_be_executed(&self) -> bool {
        self.is_write() && (self.uncertain || self.attempts > 0)
    }

    /// Returns the outcome of a call that ends now without a result.
    fn error(&self, reason: String) -> ClerkError {
        if self.may_be_executed() {
            ClerkError::Unknown { reason }
        } else {
            ClerkError::NotExecuted { reason }
        }
    }

    /// Whether an attempt at the time `at` can improve the outcome. If the deadline passes before a
    /// server refuses the attempt, the attempt only turns *not executed* into *unknown*.
    fn is_worth_an_attempt(&self, at: Duration) -> bool {
        !self.is_write() || self.uncertain || at + self.refusal_time < self.job.deadline
    }
}

impl Shard {
    pub(super) fn submit(&mut self, id: CallId, job: Job) {
        self.timers.insert((job.deadline, Timer::Deadline(id)));
        let queue = match job.request {
            ClerkRequest::Read(_) => &mut self.queues.reads,
            ClerkRequest::Write(_) => &mut self.queues.writes,
        };
        queue.push_back(id);
        let call = Call {
            job,
            state: State::New,
            write_id: None,
            attempts: 0,
            uncertain: false,
            failures: 0,
            refusal_time: Duration::ZERO,
            last_error: None,
        };
        assert!(self.calls.insert(id, call).is_none(), "call {} was submitted twice", id.0);
    }

    pub(super) fn start_attempt(&mut self, id: CallId) -> (RequestId, WireRequest) {
        self.set_state(id, State::Sent);
        let call = self.calls.get_mut(&id).expect("the queues return calls without an outcome");
        call.attempts += 1;
        let command = call.job.request.words().clone();
        let request = match call.write_id {
            None => WireRequest::Plain(command),
            Some(WriteId { sid, seq }) => {
                let Session::Open(open) = &self.session else {
                    unreachable!("a write_id belongs to the open session")
                };
                assert_eq!(open.sid, sid, "a call is sent in the open session only");
                WireRequest::Once { sid, seq, ack: open.ack(), command }
            }
        };
        (RequestId::Call(id), request)
    }

    pub(super) fn assign_write_id(&mut self, id: CallId) {
        let Session::Open(open) = &mut self.session else {
            unreachable!("only an open session has write ids")
        };
        let write_id = open.take_write_id();
        self.calls.get_mut(&id).expect("the queues return calls without an outcome").write_id =
            Some(write_id);
    }

    /// Waits for earlier attempts instead of starting a new one, because the chosen server already
    /// has the request.
    pub(super) fn await_attempts(&mut self, id: CallId) {
        self.set_state(id, State::Sent);
    }

    /// Hedges the call by also sending it to another server, because the first is silent.
    pub(super) fn hedge_call(&mut self, id: CallId) {
        let current = self.session.sid();
        let Some(call) = self.calls.get(&id) else { return };
        let is_current = call.write_id.is_none_or(|write_id| current == Some(write_id.sid));
        if call.state == State::Sent && is_current && call.is_worth_an_attempt(self.now) {
            self.queues.retries.push_back(id);
            self.set_state(id, State::Retrying);
        }
    }

    pub(super) fn on_call_reply(
        &mut self,
        id: CallId,
        connection: ConnectionId,
        sent_at: Duration,
        value: Reply,
    ) {
        let disposition = Disposition::of(value);
        // The call may have ended at its deadline, or with another attempt.
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.attempts -= 1;
        match disposition {
            // The write was executed, now or by an earlier attempt.
            Disposition::Result(value) => {
                self.on_session_used(id, sent_at);
                self.finish(id, Ok(value));
            }
            // Every server would reject this request.
            Disposition::Rejected(error) => self.finish(id, Err(ClerkError::Rejected(error))),
            // This attempt exceeds a limit or lacks a permission. An earlier attempt may have been
            // executed before the limit or the permissions changed.
            Disposition::Refused(error) => {
                let error = match call.may_be_executed() {
                    true => ClerkError::Unknown { reason: error },
                    false => ClerkError::Rejected(error),
                };
                self.finish(id, Err(error));
            }
            // The server requires another password. The next server may accept ours.
            Disposition::AuthFailed(error) => {
                self.retry_or_end(id, error.clone());
                self.pool.on_password_refused(connection, error);
            }
            // This attempt was not executed. A later attempt may succeed.
            Disposition::Retry { reason, elsewhere } => {
                call.refusal_time = call.refusal_time.max(self.now - sent_at);
                if elsewhere {
                    self.pool.avoid(connection);
                }
                self.retry_or_end(id, reason);
            }
            Disposition::Moved(moved) => self.on_moved(id, connection, &moved),
            // The session has expired: no attempt is executed from now on.
            Disposition::SessionExpired(error) => {
                let write_id = call.write_id;
                self.on_session_expired(write_id);
                self.retry_or_end(id, error);
            }
            // The seq was given up: no attempt is executed from now on.
            Disposition::Stale(reason) => {
                let error = call.error(reason);
                self.finish(id, Err(error));
            }
            // Each later attempt would get the same error.
            Disposition::ReplyLost(reason) => self.finish(id, Err(ClerkError::Unknown { reason })),
            // The server doesn't know the outcome of this attempt.
            Disposition::Unknown(reason) => {
                self.pool.avoid(connection);
                call.uncertain = true;
                self.retry_or_end(id, reason);
            }
        }
    }

    /// The connection of an attempt is lost. The attempt may have been executed, or may still be.
    pub(super) fn on_attempt_lost(&mut self, id: CallId, reason: &str) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.attempts -= 1;
        call.uncertain = true;
        self.retry_or_end(id, reason.to_string());
    }

    /// Continues a call after an attempt without a result.
    fn retry_or_end(&mut self, id: CallId, reason: String) {
        let current = self.session.sid();
        // The call may have ended with its session.
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.last_error = Some(reason.clone());
        if let Some(write_id) = call.write_id
            && current != Some(write_id.sid)
        {
            if call.attempts > 0 {
                // The other attempts may still have a result.
                return;
            }
            if call.uncertain {
                // In another session, the write might be executed a second time.
                return self.finish(id, Err(ClerkError::Unknown { reason }));
            }
            call.write_id = None;
        }
        if call.must_leave(self.slots, self.pin) {
            return self.hand_over(id);
        }
        let until = self.now + self.backoff.pause(&self.options, call.failures);
        if !call.is_worth_an_attempt(until) {
            return match call.attempts {
                0 => self.finish(id, Err(ClerkError::NotExecuted { reason })),
                _ => self.set_state(id, State::Sent),
            };
        }
        if call.state == State::Sent {
            call.failures += 1;
            self.set_state(id, State::Pausing(until));
            self.timers.insert((until, Timer::Retry(id)));
        }
    }

    pub(super) fn on_retry_due(&mut self, id: CallId) {
        let call = &self.calls[&id];
        if call.is_write() && call.write_id.is_none() {
            self.queues.writes.push_front(id);
            self.set_state(id, State::New);
        } else {
            self.queues.retries.push_back(id);
            self.set_state(id, State::Retrying);
        }
    }

    /// Takes calls out of an expired session. Calls with pending attempts stay, and wait for their
    /// outcomes.
    pub(super) fn leave_session(&mut self, sid: u64) {
        let in_session = |call: &Call| {
            call.write_id.is_some_and(|write_id| write_id.sid == sid) && call.state != State::Sent
        };
        let waiting: Vec<CallId> =
            self.calls.iter().filter(|(_, call)| in_session(call)).map(|(&id, _)| id).collect();
        // From the last to the first: each call goes to the front of the queue, so the calls keep
        // their order.
        for id in waiting.into_iter().rev() {
            let call = self.calls.get_mut(&id).expect("it was just found");
            if call.attempts > 0 {
                self.set_state(id, State::Sent);
                continue;
            }
            if call.uncertain {
                let reason = "the session expired before a retry returned a result".to_string();
                self.finish(id, Err(ClerkError::Unknown { reason }));
                continue;
            }
            call.write_id = None;
            if call.state == State::Retrying {
                self.queues.writes.push_front(id);
                self.set_state(id, State::New);
            }
        }
    }

    pub(super) fn on_abandoned(&mut self, id: CallId) {
        if self.calls.contains_key(&id) {
            self.on_deadline(id);
        }
    }

    pub(super) fn on_deadline(&mut self, id: CallId) {
        let call = &self.calls[&id];
        let errors = [&self.map_error, &call.last_error, &self.last_error];
        let error = self.pool.refusal().or(errors.into_iter().find_map(Option::as_deref));
        let reason = match error {
            Some(error) => format!("no reply before the deadline; the last error was: {error}"),
            None => "no reply before the deadline".to_string(),
        };
        let error = call.error(reason);
        self.finish(id, Err(error));
    }

    pub(super) fn reject_new_writes(&mut self, error: &str) {
        self.reject_unsent(error, |call| call.is_write() && call.write_id.is_none());
    }

    /// Rejects calls that have no pending attempt and were certainly not executed.
    pub(super) fn reject_unsent(&mut self, error: &str, which: impl Fn(&Call) -> bool) {
        let unsent = |call: &Call| call.attempts == 0 && !call.may_be_executed() && which(call);
        let rejected: Vec<CallId> =
            self.calls.iter().filter(|(_, call)| unsent(call)).map(|(&id, _)| id).collect();
        for id in rejected {
            self.finish(id, Err(ClerkError::Rejected(error.to_string())));
        }
    }

    pub(super) fn write_id_of(&self, id: CallId) -> Option<WriteId> {
        self.calls.get(&id).and_then(|call| call.write_id)
    }

    fn finish(&mut self, id: CallId, outcome: Result<Reply, ClerkError>) {
        self.remove(id, matches!(outcome, Err(ClerkError::Unknown { .. })));
        self.pool.push_output(Output::Finish { call: id, outcome });
    }

    /// Takes a call out of this shard and its session.
    fn remove(&mut self, id: CallId, may_be_executed: bool) -> Job {
        self.set_state(id, State::New);
        let call = self.calls.remove(&id).expect("a call has one outcome");
        self.timers.remove(&(call.job.deadline, Timer::Deadline(id)));
        if let (Some(write_id), Session::Open(open)) = (call.write_id, &mut self.session)
            && open.sid == write_id.sid
        {
            match may_be_executed {
                true => open.give_up(write_id.seq),
                false => open.release(write_id.seq),
            }
        }
        call.job
    }

    /// Changes a call's state, the number of active calls, and the retry timer.
    fn set_state(&mut self, id: CallId, state: State) {
        let call = self.calls.get_mut(&id).expect("only calls without an outcome have a state");
        if let State::Pausing(until) = call.state {
            self.timers.remove(&(until, Timer::Retry(id)));
        }
        self.active += usize::from(state != State::New);
        self.active -= usize::from(call.state != State::New);
        call.state = state;
    }
}
