//! Keeps a connection's replies in request order, and limits its requests in flight.

mod in_flight_limit;
mod order;
mod slot;
mod timer;
mod unordered;

use std::{collections::VecDeque, sync::Arc, time::Instant};

use pontoon_kv::{Command, Refusal};
use pontoon_replica::{Answer, NotExecuted, Request};
use pontoon_resp::{self as resp, Protocol, Reply, Sink};

pub(crate) use self::{
    in_flight_limit::InFlightLimit,
    order::{Access, Chaining, fits_chain},
};
use self::{
    order::Order,
    slot::{Slot, State, Waiting},
    unordered::Unordered,
};
pub use self::{
    order::{LOOKAHEAD_REQUESTS, TRIAL_BACKOFF, UNCHAINED_BYTES},
    timer::{RequestTimer, copies},
};
use crate::{
    notify::{Invalidation, Mailbox},
    protocol::{Notice, UNORDERED_REPLY_BYTES_MAX},
    reply::{self, Wording},
};

/// A connection with this many bytes of unanswered requests submits no further request.
pub(crate) const REQUEST_BYTES_MAX: u64 = 32 << 20;

/// A connection with this many bytes of replies, including expected ones, submits no further
/// request.
pub(crate) const REPLY_BYTES_MAX: usize = 32 << 20;

/// Initial estimate of a value's size. A large estimate lets a connection start with only a few
/// reads in flight.
const VALUE_BYTES_EXPECTED: usize = 1 << 20;

/// A write that asks for more values than this is a **bulk write**, and later requests wait for its
/// answer. A size estimate isn't good enough for writes: the core can postpone a read that turns
/// out to be large, but a write's reply is lost if there is no room for it.
const WRITE_VALUES_MAX: usize = REPLY_BYTES_MAX / VALUE_BYTES_EXPECTED;

/// The state machine defers a [trial read](pontoon_kv::Guard::Trial) with a larger reply.
const TRIAL_REPLY_BYTES: usize = REPLY_BYTES_MAX / in_flight_limit::REQUESTS_MAX;

const REPLY_OVERHEAD_BYTES: usize = 64;

const ARGUMENT_OVERHEAD_BYTES: u64 = 64;

/// A connection's requests, from their submission until their replies are encoded.
///
/// The core **postpones** a read when the replies to earlier reads use too much memory. After the
/// client has taken some replies, the read is submitted again. All reads behind it are submitted
/// again, too, because their first answers may be older than the new answer to the postponed read.
/// For the same reason, the pipeline postpones a read that has overtaken an earlier one. That's
/// rare: the earlier read has lost its read index, or its key expires about now.
///
/// The deferred requests of a [chain](order) are postponed, too. They never join another chain.
///
/// Invariants:
///
/// - `slots[i]` belongs to request number `first + i`.
/// - `waiting`, `postponed`, `request_bytes`, `reply_bytes`, `values`, `trials` and `order` are
///   sums over the slots.
/// - `bulk_write` is the number of an unanswered request.
/// - `postponed_from` is the number of the first postponed request, if there is one.
#[derive(Debug)]
pub(crate) struct Pipeline {
    first: u32,
    slots: VecDeque<Slot>,
    /// Unanswered requests.
    waiting: usize,
    /// Numbers of the unanswered reads that may be postponed, in order.
    reads: VecDeque<u32>,
    postponed: usize,
    postponed_from: u32,
    request_bytes: u64,
    reply_bytes: usize,
    /// Expected number of values in the replies to unanswered requests, other than `trials`.
    values: usize,
    /// Unanswered trial reads, whose replies have a fixed limit.
    trials: usize,
    /// Expected size of each value in a reply: the size of the largest recent value, reduced by 1/8
    /// with each reply.
    value_bytes: usize,
    /// Number of the unanswered [bulk write](WRITE_VALUES_MAX).
    bulk_write: Option<u32>,
    order: Order,
    /// Set from the first unordered read on.
    unordered: Option<Box<Unordered>>,
}

impl Default for Pipeline {
    fn default() -> Pipeline {
        Pipeline {
            first: 0,
            slots: VecDeque::new(),
            waiting: 0,
            reads: VecDeque::new(),
            postponed: 0,
            postponed_from: 0,
            request_bytes: 0,
            reply_bytes: 0,
            values: 0,
            trials: 0,
            value_bytes: VALUE_BYTES_EXPECTED,
            bulk_write: None,
            order: Order::default(),
            unordered: None,
        }
    }
}

impl Pipeline {
    /// Whether another request may be submitted. `encoded_bytes` counts the encoded replies that
    /// the client hasn't taken.
    pub(crate) fn has_room(&self, encoded_bytes: usize) -> bool {
        self.postponed == 0
            && self.bulk_write.is_none()
            && self.request_bytes < REQUEST_BYTES_MAX
            && self.has_room_for_replies(encoded_bytes)
    }

    pub(crate) fn has_room_for_replies(&self, encoded_bytes: usize) -> bool {
        let expected = self.values * self.value_bytes + self.trials * TRIAL_REPLY_BYTES;
        encoded_bytes + self.reply_bytes + expected < REPLY_BYTES_MAX
    }

    pub(crate) fn bytes(&self) -> usize {
        self.reply_bytes + self.request_bytes as usize
    }

    pub(crate) fn reply_bytes(&self) -> usize {
        self.reply_bytes
    }

    /// Whether all replies have been encoded.
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Number of the oldest request whose reply hasn't been encoded yet. `None` if all requests are
    /// answered.
    pub(crate) fn oldest(&self) -> Option<u32> {
        self.is_waiting().then_some(self.first)
    }

    /// Number of unanswered requests.
    pub(crate) fn in_flight(&self) -> usize {
        self.waiting
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting > 0
    }

    /// Returns how a request can be submitted now, or `None` if it must wait for earlier requests.
    pub(crate) fn access(&self, request: &Request, chaining: impl FnOnce() -> Chaining) -> Option<Access> {
        self.order.access(request, chaining)
    }

    /// See [`Order::may_lead`].
    #[inline]
    pub(crate) fn may_lead(&self, request: &Request) -> bool {
        self.order.may_lead(request)
    }

    /// Whether the unanswered request with this number belongs to a chain.
    pub(crate) fn is_chained(&self, number: u32) -> bool {
        let state = &self.slots[number.wrapping_sub(self.first) as usize].state;
        matches!(state, State::Waiting(Waiting { access: Access::Guarded(_), .. }))
    }

    /// Whether any read is unanswered.
    pub(crate) fn has_reads(&self) -> bool {
        self.order.has_reads()
    }

    /// Adds a request that has this [`access`](Pipeline::access). Returns the request's number, and
    /// the request to submit to the core.
    pub(crate) fn submit(
        &mut self,
        request: Request,
        access: Access,
        protocol: Option<Protocol>,
        timer: RequestTimer,
    ) -> (u32, Request) {
        let number = self.first.wrapping_add(self.slots.len() as u32);
        if access == Access::UnorderedRead && self.unordered.is_none() {
            self.unordered = Some(Box::new(Unordered::new(self.first, &self.slots)));
        }
        let command = request.command();
        let bytes = command.map_or(0, memory_bytes);
        let mut values = command.map_or(0, Command::values);
        if values > WRITE_VALUES_MAX && !command.is_some_and(Command::is_read) {
            self.bulk_write = Some(number);
            // The reply may have far fewer values, so it tells nothing about their size.
            values = 0;
        }
        let may_write = match access {
            Access::Guarded(_) => !command.is_some_and(Command::is_read),
            access => access == Access::Write,
        };
        let mut waiting = Waiting { bytes, values, is_trial: false, access, copy: None, timer };
        let request = self.begin(number, request, &mut waiting);
        self.request_bytes += bytes;
        self.slots.push_back(Slot { protocol, may_write, state: State::Waiting(waiting) });
        (number, request)
    }

    /// Counts a request as in flight. Returns the form in which the core gets it.
    #[inline(always)]
    fn begin(&mut self, number: u32, request: Request, waiting: &mut Waiting) -> Request {
        self.order.enter(waiting.access, waiting.bytes);
        waiting.is_trial = match (&request, waiting.access) {
            (_, Access::Guarded(_)) | (Request::WithId(..), Access::Write) => {
                request.command().is_some_and(Command::is_read)
            }
            _ => false,
        };
        match waiting.is_trial {
            true => self.trials += 1,
            false => self.values += waiting.values,
        }
        self.waiting += 1;
        match (request, waiting.access) {
            // A logged read is never postponed. Submitted again, it would see later writes.
            (Request::Plain(command) | Request::RecentRead(command), Access::LoggedRead) => {
                Request::LoggedRead(command)
            }
            (Request::Plain(command) | Request::RecentRead(command), Access::Guarded(guard)) => {
                waiting.copy = Some(Box::new(Request::Plain(command.clone())));
                Request::Guarded(guard, command)
            }
            // Otherwise the read would overtake the earlier one, and have to be repeated.
            (Request::RecentRead(command), _) if self.order.has_linearizable_reads() => {
                waiting.copy = Some(Box::new(Request::Plain(command.clone())));
                self.reads.push_back(number);
                Request::Plain(command)
            }
            (request, access @ (Access::Read | Access::RecentRead | Access::Unordered))
                if access != Access::Unordered || request.command().is_some_and(Command::is_read) =>
            {
                waiting.copy = Some(Box::new(request.clone()));
                self.reads.push_back(number);
                request
            }
            (request, _) => request,
        }
    }

    /// Counts a request as no longer in flight.
    #[inline(always)]
    fn leave(&mut self, number: u32, was: &Waiting) {
        self.order.leave(was.access);
        match was.is_trial {
            true => self.trials -= 1,
            false => self.values -= was.values,
        }
        self.waiting -= 1;
        if was.is_unlogged_read() {
            remove(&mut self.reads, number);
        }
    }

    /// Returns a number for a request outside of the pipeline, which must be empty.
    pub(crate) fn skip(&mut self) -> u32 {
        assert!(self.is_empty(), "a task runs alone");
        let number = self.first;
        self.first = number.wrapping_add(1);
        if let Some(unordered) = &mut self.unordered {
            unordered.on_skip();
        }
        number
    }

    /// Whether the reply to the request with this number is still to be encoded.
    pub(crate) fn contains(&self, number: u32) -> bool {
        (number.wrapping_sub(self.first) as usize) < self.slots.len()
    }

    /// Adds a request together with its reply.
    pub(crate) fn complete(&mut self, reply: Reply, protocol: Option<Protocol>) {
        self.push_done(State::Done(reply), protocol);
    }

    /// Adds notices for a proxy.
    pub(crate) fn notify(&mut self, notices: impl IntoIterator<Item = Notice>) {
        for notice in notices {
            self.complete(notice.into(), Some(Protocol::Resp3));
        }
    }

    /// Passes invalidations to another connection, once the replies so far are encoded.
    pub(crate) fn redirect(&mut self, target: Arc<Mailbox>, invalidations: Vec<Invalidation>) {
        self.push_done(State::Redirected(target, invalidations), None);
    }

    /// Adds a request that isn't executed.
    pub(crate) fn refuse(&mut self, reason: NotExecuted, error: Reply, protocol: Option<Protocol>) {
        self.push_done(State::Refused(reason, error), protocol);
    }

    fn push_done(&mut self, state: State, protocol: Option<Protocol>) {
        if let Some(unordered) = &mut self.unordered {
            unordered.on_done(self.first.wrapping_add(self.slots.len() as u32));
        }
        self.reply_bytes += state.reply_bytes();
        self.slots.push_back(Slot { protocol, may_write: false, state });
    }

    /// Sets the core's answer to a request. Returns the request's timer, unless the request was
    /// postponed.
    pub(crate) fn answer(
        &mut self,
        number: u32,
        answer: Answer,
        wording: impl Wording,
    ) -> Option<RequestTimer> {
        if self.postpones(number, &answer) {
            return None;
        }
        Some(match answer {
            Answer::NotExecuted(reason) => {
                self.slots[number.wrapping_sub(self.first) as usize].may_write = false;
                let error = wording(&reason);
                self.end(number, State::Refused(reason, error))
            }
            answer => self.end(number, State::Done(reply::answer(answer, wording))),
        })
    }

    /// Like `answer`, for a proxy connection, where a failed attempt becomes a notice.
    pub(crate) fn answer_proxy(
        &mut self,
        number: u32,
        mut answer: Answer,
        wording: impl Wording,
    ) -> Option<RequestTimer> {
        if self.unordered.is_some()
            && matches!(&answer, Answer::Reply(reply) if reply.bytes() > UNORDERED_REPLY_BYTES_MAX as u64)
            && let State::Waiting(Waiting { access: Access::UnorderedRead, .. }) =
                self.slots[number.wrapping_sub(self.first) as usize].state
        {
            answer = Answer::NotExecuted(NotExecuted::Refused(Refusal::Deferred));
        }
        let Some(notice) = reply::notice(&answer, &wording) else {
            return self.answer(number, answer, wording);
        };
        if self.postpones(number, &answer) {
            return None;
        }
        self.slots[number.wrapping_sub(self.first) as usize].protocol = Some(Protocol::Resp3);
        Some(self.end(number, State::Done(notice.into())))
    }

    /// Postpones a deferred request of a chain. Also postpones a read if the core has postponed
    /// that read or an earlier one, or if the read has overtaken an earlier one. Returns whether
    /// the request is postponed.
    fn postpones(&mut self, number: u32, answer: &Answer) -> bool {
        let at = number.wrapping_sub(self.first) as usize;
        let behind = self.postponed > 0 && at > self.postponed_from.wrapping_sub(self.first) as usize;
        let state = &mut self.slots[at].state;
        let State::Waiting(waiting) = state else { panic!("request {number} was answered twice") };
        let is_postponed = match answer {
            Answer::NotExecuted(NotExecuted::Postponed | NotExecuted::Refused(Refusal::Deferred)) => {
                waiting.copy.is_some()
            }
            Answer::Reply(_) => waiting.is_unlogged_read() && (behind || self.reads.front() != Some(&number)),
            _ => waiting.is_unlogged_read() && behind,
        };
        if is_postponed && let State::Waiting(was) = std::mem::replace(state, State::Done(Reply::Nil)) {
            self.leave(number, &was);
            if !behind {
                self.postponed_from = number;
            }
            self.postponed += 1;
            self.slots[at].state = State::Postponed(was);
        }
        is_postponed
    }

    /// Returns the postponed requests that needn't wait any more. The caller must submit them again
    /// with the same numbers. Returns none while the core has other reads, because reads must stay
    /// in order. Also returns none until the client has taken enough replies.
    pub(crate) fn resume(&mut self, encoded_bytes: usize, now: Instant) -> Vec<(u32, Request)> {
        let mut resumed = Vec::new();
        if !self.reads.is_empty() || encoded_bytes >= REPLY_BYTES_MAX {
            return resumed;
        }
        while self.postponed > 0 {
            let number = self.postponed_from;
            let at = self.postponed_from.wrapping_sub(self.first) as usize;
            if let State::Postponed(Waiting { copy: Some(request), .. }) = &self.slots[at].state {
                // Always let one request through, since later replies may be using all the room.
                let has_room = self.waiting == 0 || self.has_room_for_replies(encoded_bytes);
                match self.order.access(request, || Chaining::Never) {
                    Some(access) if has_room => resumed.push((number, self.begin_again(number, access, now))),
                    _ => break,
                }
            }
            self.postponed_from = number.wrapping_add(1);
        }
        resumed
    }

    pub(crate) fn has_postponed(&self) -> bool {
        self.postponed > 0
    }

    fn begin_again(&mut self, number: u32, access: Access, now: Instant) -> Request {
        let at = number.wrapping_sub(self.first) as usize;
        let state = std::mem::replace(&mut self.slots[at].state, State::Done(Reply::Nil));
        let State::Postponed(mut waiting) = state else { panic!("request {number} isn't postponed") };
        let request = *waiting.copy.take().expect("a postponed request has a copy");
        waiting.access = access;
        waiting.timer.start(now);
        let request = self.begin(number, request, &mut waiting);
        self.slots[at].state = State::Waiting(waiting);
        self.postponed -= 1;
        request
    }

    fn end(&mut self, number: u32, done: State) -> RequestTimer {
        let slot = self.slots.get_mut(number.wrapping_sub(self.first) as usize);
        let state = slot.map(|slot| &mut slot.state).expect("only requests in flight are answered");
        let reply_bytes = done.reply_bytes();
        let State::Waiting(was) = std::mem::replace(state, done) else {
            panic!("request {number} was answered twice");
        };
        self.leave(number, &was);
        if let Some(unordered) = &mut self.unordered {
            unordered.on_done(number);
        }
        self.bulk_write.take_if(|write| *write == number);
        self.request_bytes -= was.bytes;
        self.reply_bytes += reply_bytes;
        if let Some(value_bytes) = reply_bytes.checked_div(was.values) {
            let faded = self.value_bytes - self.value_bytes / 8;
            self.value_bytes = faded.max(value_bytes);
        }
        was.timer
    }

    /// Encodes the replies up to the first unanswered request, or all of them if [`Unordered`].
    ///
    /// Some clients retry a whole pipeline if its first request is refused. So the error code of a
    /// refusal allows a retry only if no write behind the refused request may have been
    /// executed.
    #[inline]
    pub(crate) fn encode(&mut self, out: &mut impl Sink) {
        if let Some(unordered) = &mut self.unordered {
            self.reply_bytes -= unordered.encode(self.first, &mut self.slots, out);
        }
        // Between the requests of a pipeline, there's usually nothing to encode.
        if self.slots.front().is_some_and(|first| !matches!(first.state, State::Waiting(_))) {
            self.encode_answered(out);
        }
    }

    fn encode_answered(&mut self, out: &mut impl Sink) {
        let mut last_write = None;
        while let Some(slot) = self.slots.front() {
            match &slot.state {
                State::Waiting(_) | State::Postponed(_) => break,
                State::Redirected(target, all) => all.iter().for_each(|one| target.push(one.clone())),
                State::Sent => {}
                _ if slot.protocol.is_none() => {}
                State::Done(reply) | State::Refused(NotExecuted::Refused(_), reply) => {
                    resp::encode(reply, slot.protocol.unwrap_or_default(), out)
                }
                State::Refused(reason, error) => {
                    let find = || self.slots.iter().rposition(|slot| slot.may_write);
                    let find = || find().map(|at| self.first.wrapping_add(at as u32));
                    let is_last = |write: u32| write.wrapping_sub(self.first) as i32 <= 0;
                    let may_retry = last_write.get_or_insert_with(find).is_none_or(is_last);
                    let error = if may_retry { error } else { &reply::refusal(reason, false) };
                    resp::encode(error, slot.protocol.unwrap_or_default(), out);
                }
            }
            self.reply_bytes -= slot.state.reply_bytes();
            self.slots.pop_front();
            self.first = self.first.wrapping_add(1);
        }
    }
}

/// Removes an answered read, which is usually the first one.
fn remove(reads: &mut VecDeque<u32>, number: u32) {
    reads.remove(reads.iter().position(|read| *read == number).expect("an unanswered read is listed"));
}

/// Estimates the memory that a command takes, in bytes.
fn memory_bytes(command: &Command) -> u64 {
    let args: usize = command.parts().iter().map(|part| part.args().len()).sum();
    // Commands with one or two arguments keep them without an allocation.
    let overhead = if args > 2 { ARGUMENT_OVERHEAD_BYTES * args as u64 } else { 0 };
    command.bytes() + overhead
}

#[cfg(test)]
mod tests;
