//! Submits a connection's requests to the core, and takes the core's answers.

use pontoon_connection::reply::Outcome;
use pontoon_kv::CommandError;
use pontoon_replica::{Answer, NotExecuted, Request, Unknown};
use pontoon_wire::resp::Value;
use tokio::time::Instant;

use super::{
    Connection, Submission,
    held::{HeldRequest, Pending, Ready},
    order::Access,
    timer::RequestTimer,
};
use crate::{
    client::{
        command::{Continuation, Deferred, NoReply, Reject, retry_login},
        reply,
    },
    core::{
        SubmitError,
        admission::{Admission, Permit, PermitFuture},
    },
};

impl Connection<'_> {
    pub(super) fn hold(&mut self, request: Request, continuation: Option<Continuation>, timer: RequestTimer) {
        if self.service.core.is_disk_full() && request.stores_data() {
            return self.end(&timer, Outcome::Rejected, reply::error(CommandError::DISK_FULL));
        }
        match request.command().map_or(Ok(()), |command| command.check(&self.input.limits)) {
            Ok(()) => self.held = Some(HeldRequest::Pending(Pending { request, continuation, timer })),
            Err(limit) => self.end(&timer, Outcome::Rejected, reply::error(Reject::from(limit))),
        }
    }

    /// Adds the next request to the batch, or refuses it. Returns false if the request must wait.
    pub(super) fn admit(&mut self, request: HeldRequest, batch: &mut Vec<Submission>) -> bool {
        if let (Some(refusal), Some(timer)) = (self.refusal.clone(), request.timer()) {
            self.refuse(refusal, timer);
            return true;
        }
        // Remove answered requests from the pipeline, even those that need no reply. The held
        // request may be waiting for an empty pipeline.
        self.pipeline.encode(&mut self.output);
        self.held = match request {
            HeldRequest::Pending(pending) => match self.access(&pending) {
                None => Some(HeldRequest::Pending(pending)),
                Some(access) => match self.acquire_permit(&pending.request) {
                    Ok(permit) => self.start(pending, access, permit, batch),
                    Err(permit) => Some(HeldRequest::LargeWrite(pending, access, permit)),
                },
            },
            HeldRequest::Deferred(deferred, mut timer) if self.pipeline.is_empty() => {
                let blocked_bytes = match &deferred {
                    Deferred::WaitForData(call) => Some(call.bytes()),
                    Deferred::Shutdown => {
                        self.has_stopped_server = true;
                        Some(0)
                    }
                    _ => None,
                };
                match blocked_bytes {
                    Some(_) => timer.words = Vec::new(),
                    None => timer.start(self.time_slice.started()),
                }
                let number = self.pipeline.defer(self.state.reply_protocol(), timer);
                let reply = deferred.start(&self.state.client, self.service);
                Some(match blocked_bytes {
                    Some(bytes) => HeldRequest::Blocked(number, reply, bytes),
                    None => HeldRequest::RunningDeferred(number, reply),
                })
            }
            blocked => Some(blocked),
        };
        self.held.is_none()
    }

    /// Continues with a held request that has got its permit or its result.
    pub(super) fn on_ready(&mut self, ready: Ready) {
        match ready {
            Ready::LargeWrite(pending, access, Some(permit)) => {
                let mut batch = Vec::new();
                self.held = self.start(pending, access, Some(permit), &mut batch);
                self.submit(batch);
            }
            Ready::LargeWrite(pending, _, None) => {
                self.refuse(NotExecuted::Busy, &pending.timer);
                self.pending_refusal = Some(NotExecuted::Busy);
            }
            Ready::Deferred(number, result) => {
                let was_authenticated = self.state.is_authenticated();
                let reply = match result {
                    Ok(reply) => reply,
                    Err(NoReply::RetryLogin(words)) => retry_login(&words, &mut self.state, self.service),
                    Err(NoReply::Disconnect(disconnect)) => return self.on_disconnect(number, disconnect),
                };
                self.on_login(was_authenticated);
                self.pipeline.set_protocol(number, self.state.protocol);
                let outcome = Outcome::of(&reply);
                self.count_error(&reply);
                let timer = self.pipeline.finish(number, reply);
                self.count(&timer, timer.time(Instant::now()), outcome);
                self.is_closing |= self.state.leaving;
            }
        }
    }

    /// Returns how a request can start now, or `None` if it must wait for earlier requests.
    fn access(&self, pending: &Pending) -> Option<Access> {
        match pending.continuation {
            // Messages of the new subscriptions must not come before earlier replies.
            Some(Continuation::Subscribe(..)) if !self.pipeline.is_empty() => None,
            _ => self.pipeline.access(&pending.request),
        }
    }

    /// Adds a request to the batch. Returns the request if later requests must wait for its result.
    fn start(
        &mut self,
        pending: Pending,
        access: Access,
        permit: Option<Permit>,
        batch: &mut Vec<Submission>,
    ) -> Option<HeldRequest> {
        let Pending { request, continuation, mut timer } = pending;
        timer.start(self.time_slice.started());
        let protocol = match continuation {
            Some(Continuation::Subscribe(..)) => Some(self.state.protocol),
            _ => self.state.reply_protocol(),
        };
        let (number, request) = self.pipeline.submit(request, access, protocol, timer);
        batch.push((number, request, permit));
        continuation.map(|continuation| HeldRequest::Running(number, continuation))
    }

    /// Returns the request's permit (`None` if it needs none), or a future that waits for it.
    fn acquire_permit(&self, request: &Request) -> Result<Option<Permit>, PermitFuture> {
        let Some(bytes) = Admission::bytes_needed(request) else {
            return Ok(None);
        };
        let admission = &self.service.admission;
        admission.try_admit(bytes).map(Some).ok_or_else(|| admission.admit(bytes))
    }

    /// Submits requests to the core. If the core doesn't accept them, refuses them immediately.
    pub(super) fn submit(&mut self, batch: Vec<Submission>) {
        if batch.is_empty() {
            return;
        }
        let numbers: Vec<u32> = batch.iter().map(|(number, ..)| *number).collect();
        let Err(error) = self.core.submit(batch) else {
            return;
        };
        let refusal = match error {
            SubmitError::Busy => NotExecuted::Busy,
            SubmitError::Stopped => NotExecuted::Stopping,
        };
        for number in numbers {
            self.on_answer(number, Answer::NotExecuted(refusal.clone()), self.time_slice.started());
        }
        self.pending_refusal = Some(refusal);
    }

    pub(super) fn count_error(&self, reply: &Value) {
        if let Value::Error(text) = reply {
            self.core.reactor.counters.on_error(text);
        }
    }

    fn on_answer(&mut self, number: u32, answer: Answer, now: Instant) {
        let (outcome, error) = reply::outcome(&answer);
        let is_held = matches!(&self.held, Some(HeldRequest::Running(running, _)) if *running == number);
        let ended =
            if is_held { self.on_held_answer(number, answer) } else { self.pipeline.answer(number, answer) };
        // Without a timer, the request is a postponed read, which will get another answer.
        if let Some(timer) = ended {
            if matches!(outcome, Outcome::Done | Outcome::Nil) {
                timer.submitted().inspect(|submitted| self.state.on_executed(*submitted));
            }
            self.count(&timer, timer.time(now), outcome);
            error.inspect(|error| self.core.reactor.counters.on_error(error));
        }
    }

    /// Finishes the request that later requests wait for, unless the core has postponed it.
    fn on_held_answer(&mut self, number: u32, answer: Answer) -> Option<RequestTimer> {
        if self.pipeline.postpones(number, &answer) {
            return None;
        }
        if let Some(HeldRequest::Running(_, Continuation::Change(record))) = &mut self.held {
            record.on_answer(&answer);
            self.state.confirm_login();
        }
        match (self.held.take(), answer) {
            (Some(HeldRequest::Running(_, continuation)), Answer::Reply(reply)) => {
                let mut replies = continuation.finish(reply, &mut self.state, self.service).into_iter();
                let timer = self.pipeline.finish(number, replies.next().expect("each request has a reply"));
                replies.for_each(|reply| self.complete(reply));
                // Update `CLIENT LIST`, because the client may be a subscriber now.
                self.state.publish(self.time_slice.started(), self.state.input_bytes);
                self.is_closing |= self.state.leaving;
                Some(timer)
            }
            (_, answer) => self.pipeline.answer(number, answer),
        }
    }

    /// Takes all answers that have arrived, so that their replies leave with one write.
    pub(super) fn on_answers(&mut self, mut answers: Vec<(u32, Answer)>) {
        let now = Instant::now();
        loop {
            for (number, answer) in answers {
                match &answer {
                    Answer::NotExecuted(reason @ (NotExecuted::NoMajority | NotExecuted::Busy)) => {
                        self.pending_refusal = Some(reason.clone());
                    }
                    Answer::Unknown(Unknown::TimedOut) => {
                        self.pending_refusal = Some(NotExecuted::NoMajority)
                    }
                    // The client must find another server.
                    Answer::NotExecuted(NotExecuted::Stopping) => {
                        self.refusal = Some(NotExecuted::Stopping);
                    }
                    _ => {}
                }
                self.on_answer(number, answer, now);
            }
            match self.core.answers.try_recv() {
                Ok(more) => answers = more,
                Err(_) => return,
            }
        }
    }
}
