//! The state machine of a connection.

mod host;
mod phase;
mod running;
mod submission;
mod timers;

use std::{
    task::Waker,
    time::{Duration, Instant},
};

use pontoon_kv::{
    Command,
    mutants::{Mutant, planted},
    registry::{FOR_SUBSCRIBERS, PUBSUB},
};
use pontoon_replica::{Answer, NotExecuted, Outage, Request, Unknown};
use pontoon_resp::Reply;

pub use self::{host::Host, phase::End};
use self::{
    host::{reply_protocol, wording},
    phase::{Close, Phase},
    running::Running,
    timers::Timers,
};
use crate::{
    Action, Progress, RequestTimer,
    pipeline::{InFlightLimit, Pipeline},
    protocol::{Cause, Notice},
    reply::{self, Outcome},
};

/// The requests of a connection, from their arrival until their replies are encoded.
///
/// Call [`advance`](Self::advance) after each other call that changes the machine, when the client
/// has taken replies, when the waker is called, and at [`wake_at`](Self::wake_at). Each time that
/// it returns true, the machine takes one more request. Then write the output, and check
/// [`end`](Self::end).
///
/// Invariants:
///
/// - There's an `unsent` request or a `task`, never both.
/// - After a task has begun, the pipeline is empty until that task ends.
pub struct ConnectionMachine<S> {
    phase: Phase,
    timers: Timers,
    pipeline: Pipeline,
    limit: InFlightLimit,
    /// The next request, while it waits for earlier ones.
    unsent: Option<(Request, RequestTimer)>,
    task: Option<Box<Running<S>>>,
    /// Set after a request was refused or has timed out, until [`Self::end_refusal`].
    refusal: Option<NotExecuted>,
    waker: Waker,
}

impl<S> ConnectionMachine<S> {
    /// Creates the machine of a new connection. Other threads use `waker` to resume its tasks.
    pub fn new(waker: Waker, outage: Option<Outage>, now: Instant) -> ConnectionMachine<S> {
        ConnectionMachine {
            phase: Phase::new(outage, now),
            timers: Timers::default(),
            pipeline: Pipeline::default(),
            limit: InFlightLimit::default(),
            unsent: None,
            task: None,
            refusal: None,
            waker,
        }
    }

    /// Begins or continues the requests that needn't wait, and encodes the replies that are ready.
    /// Returns whether the machine takes another request now.
    pub fn advance(&mut self, host: &mut impl Host<State = S>, now: Instant) -> bool {
        self.phase.advance(self.refusal.is_some(), self.awaits_request(), host, now);
        self.pipeline.encode(host.output());
        if self.pipeline.has_postponed() {
            self.resume_postponed(host, now);
        }
        let may_begin = self.may_begin(host);
        if let Some((request, timer)) = self.unsent.take_if(|_| may_begin) {
            self.begin_request(request, timer, host, now);
        }
        match self.task.take_if(|running| running.has_begun || may_begin) {
            Some(running) if running.has_begun => self.resume(running, host, now),
            Some(running) => self.begin_task(running, host, now),
            None => {}
        }
        self.deliver_invalidations(host);
        self.pipeline.encode(host.output());
        self.deliver_messages(host);
        self.timers.advance_position(host, now);
        self.timers.advance_status(self.is_waiting(), host, now);
        self.timers.advance_moving(self.phase.is_closing(), host, now);
        self.phase.finish(self.is_busy(), self.is_blocked(), host);
        // Further requests wait for held messages, or those might never get their turn.
        let is_ready =
            self.is_idle() && self.may_begin(host) && !(self.awaits_answer() && host.has_messages());
        if self.timers.advance_stall(!is_ready && !self.is_waiting(), host, now) {
            host.on_disconnect("the client has taken no replies for a minute");
            self.phase = Phase::Cut;
        }
        is_ready
    }

    /// Takes the client's next request.
    pub fn on_request(&mut self, action: Action<S>, timer: RequestTimer, host: &mut impl Host) {
        assert!(self.is_idle(), "a request came before the machine was ready");
        self.phase.end_last_request();
        // A library that renews its subscriptions after a reconnect has nobody to pass an error to.
        if self.phase.outage().is_some() && timer.command.has(PUBSUB) && timer.command.has(FOR_SUBSCRIBERS) {
            return self.close();
        }
        match action {
            Action::Reply(reply) => {
                host.on_end(&timer, Some(Duration::ZERO), Outcome::of(&reply));
                self.reply(reply, host);
            }
            Action::Replies(replies) => self.end_request(&timer, Some(Duration::ZERO), replies, host),
            Action::Notices(notices) => self.pipeline.notify(notices),
            Action::Queued => {
                host.on_end(&timer, None, Outcome::Done);
                self.reply(Reply::Status("QUEUED".into()), host);
            }
            Action::Request(request) => self.unsent = Some((host.tracking().0.route(request), timer)),
            Action::Task(task) => self.task = Some(Box::new(Running::new(task, timer))),
        }
    }

    /// Answers the client's next request, without reporting its end to the host.
    pub fn reply(&mut self, reply: Reply, host: &mut impl Host) {
        self.phase.end_last_request();
        if let Reply::Error(text) = &reply {
            host.on_error(text);
        }
        // As in Redis, confirmations of subscriptions are sent in any case.
        let protocol = reply_protocol(host).or(matches!(reply, Reply::Push(_)).then(|| host.protocol()));
        self.pipeline.complete(reply, protocol);
    }

    /// Like [`reply`](Self::reply), with an error that depends on this server's limits, permissions
    /// or disks. So it says nothing about a proxy's earlier attempts.
    pub fn reject(&mut self, error: Reply, host: &mut impl Host) {
        match error {
            Reply::Error(text) if host.is_proxied() => {
                self.phase.end_last_request();
                host.on_error(&text);
                self.pipeline.notify([Notice::Refused(Cause::Rejected, text.into_owned().into())]);
            }
            error => self.reply(error, host),
        }
    }

    /// Takes the core's answer to a request.
    pub fn on_answer(&mut self, number: u32, answer: Answer, host: &mut impl Host, now: Instant) {
        host.tracking().0.on_answer(number, &answer);
        let (outcome, error) = reply::outcome(&answer, wording(host));
        let is_executed = outcome == Outcome::Done;
        if !self.pipeline.contains(number) {
            if let Some(running) = &mut self.task
                && let Some(submitted) = running.on_answer(number, answer)
                && is_executed
            {
                host.on_executed(submitted);
            }
            return;
        }
        self.refuse_after(&answer);
        let timer = match host.is_proxied() {
            true => self.pipeline.answer_proxy(number, answer, wording(host)),
            false => self.pipeline.answer(number, answer, wording(host)),
        };
        // Without a timer, the request is a postponed read, which will get another answer.
        if let Some(timer) = timer {
            timer.submitted().inspect(|at| self.limit.on_answer(*at, now, host.request_timeout()));
            timer.submitted().filter(|_| is_executed).inspect(|at| host.on_executed(*at));
            host.on_end(&timer, timer.time(now), outcome);
            error.inspect(|error| host.on_error(error));
        }
    }

    /// Reports that the machine is ready, but no further request has arrived. Returns whether that
    /// closes the connection, because its client was sent away.
    pub fn on_input_drained(&mut self) -> bool {
        if let Phase::Refusing(_) = self.phase {
            self.close();
        }
        self.is_closing()
    }

    /// Closes the connection, because the client has closed its side. Returns an
    /// [attempt](Self::attempt) for [`Input::ClientLeft`](pontoon_replica::Input::ClientLeft), but
    /// only once. The client may still read, so it gets the data that the attempt takes.
    pub fn on_client_left(&mut self) -> Option<u32> {
        self.close();
        self.task.as_mut()?.abandon()
    }

    /// Sends the client away, because the server is stopping: requests that haven't begun are
    /// refused, and the connection closes after the last reply.
    pub fn on_stop(&mut self, host: &impl Host, now: Instant) {
        self.phase.send_away(self.awaits_request(), host, now);
    }

    /// Reports a change of the server's [outage](pontoon_replica::Replica::outage).
    ///
    /// In an outage, a blocking command closes the connection unless it's taking data. A
    /// subscriber, a client that caches keys, and one whose request fails are sent away at once.
    /// Others may stay for a request timeout.
    pub fn on_outage(&mut self, outage: Option<Outage>, host: &mut impl Host, now: Instant) {
        if outage.is_some() {
            host.tracking().0.invalidate_all();
        }
        self.phase.on_outage(outage, now + host.request_timeout());
    }

    /// Reports that the server has named a successor, to which the client may want to move.
    pub fn on_successor(&mut self) {
        self.timers.on_successor();
    }

    /// Closes the connection after the replies to the requests that have begun. A blocking command
    /// ends without a reply, unless it's taking data. A proxy may move its client.
    pub fn close(&mut self) {
        self.phase.close(Close::Movable);
    }

    /// Like [`close`](Self::close), but a proxy must close its client's connection, too.
    pub fn dismiss(&mut self) {
        self.phase.close(Close::Final);
    }

    /// Like [`dismiss`](Self::dismiss), without waiting for answers or for the client. Only a
    /// blocking command that is taking data gets its reply, because the data would be lost.
    pub fn close_abruptly(&mut self) {
        self.phase.close(Close::Abrupt);
    }

    /// Returns how the driver must end the connection, if it must do so now.
    pub fn end(&self, host: &impl Host) -> Option<End> {
        match self.phase {
            Phase::Flushing if host.output_bytes() == 0 => Some(End::Orderly),
            Phase::Cut => Some(End::Abrupt),
            _ => None,
        }
    }

    /// The reason for refusing requests that haven't begun, if there is one.
    pub fn refusal(&self) -> Option<NotExecuted> {
        self.phase.refusal().or(self.refusal.as_ref()).cloned()
    }

    /// Whether a request was refused or has timed out, and the connection goes on.
    ///
    /// If so, the driver passes the requests that have arrived behind it, before it writes any
    /// reply. Otherwise they could time out one after another. Or a write among them could be
    /// executed, and executed again when the client retries its whole pipeline. Then the driver
    /// calls [`end_refusal`](Self::end_refusal).
    pub fn refuses_pipeline(&self) -> bool {
        self.refusal.is_some() && !self.phase.is_ending()
    }

    /// Accepts requests again, unless the client was sent away.
    pub fn end_refusal(&mut self) {
        self.refusal = None;
    }

    /// Whether the connection waits only for the client to read replies.
    pub fn is_stalled(&self) -> bool {
        self.timers.is_stalled()
    }

    /// Whether the connection takes no more requests.
    pub fn is_closing(&self) -> bool {
        self.phase.is_closing()
    }

    /// Whether a request has begun, and its reply isn't encoded yet.
    pub fn is_busy(&self) -> bool {
        !self.pipeline.is_empty() || self.running().is_some()
    }

    /// Whether a reply waits for the core or for a task, not just for the client.
    pub fn is_waiting(&self) -> bool {
        self.pipeline.is_waiting() || self.running().is_some()
    }

    /// Whether the latest request is a task that hasn't ended.
    pub fn has_task(&self) -> bool {
        self.task.is_some()
    }

    /// Whether the latest request is a blocking task, even if it hasn't begun.
    pub fn has_blocking_task(&self) -> bool {
        self.task.as_ref().is_some_and(|running| running.task.is_blocking)
    }

    /// Whether a [blocking](crate::Task::blocking) task has begun. The connection must stay open
    /// until that task ends, unless the client is gone. Otherwise data could be lost.
    pub fn is_blocked(&self) -> bool {
        self.running().is_some_and(|running| running.task.is_blocking)
    }

    /// Number of a blocking task's unanswered request, which may have no deadline.
    pub fn attempt(&self) -> Option<u32> {
        self.running()?.attempt()
    }

    /// Number of the oldest request in the pipeline, unless all are answered.
    pub fn oldest(&self) -> Option<u32> {
        self.pipeline.oldest()
    }

    /// The time at which the machine must advance, even if nothing else happens.
    pub fn wake_at(&self) -> Option<Instant> {
        let task_at = self.running().and_then(|running| running.wake_at);
        [task_at, self.phase.until(), self.timers.wake_at()].into_iter().flatten().min()
    }

    /// Memory of the requests, and of the replies that aren't encoded yet.
    pub fn bytes(&self) -> usize {
        let unsent =
            self.unsent.as_ref().and_then(|(request, _)| request.command()).map_or(0, Command::bytes);
        self.pipeline.bytes() + unsent as usize + self.task.as_ref().map_or(0, |running| running.task.bytes)
    }

    /// The part of [`bytes`](Self::bytes) that replies take.
    pub fn reply_bytes(&self) -> usize {
        self.pipeline.reply_bytes()
    }

    /// Whether the next request may begin. A refusal doesn't count for the limit.
    fn may_begin(&self, host: &impl Host) -> bool {
        let fits = self.refusal().is_some() || self.limit.has_room(self.pipeline.in_flight());
        fits && !self.is_closing() && self.pipeline.has_room(host.output_bytes())
    }

    /// Whether the core has a request whose reply must come before the messages that it publishes.
    fn awaits_answer(&self) -> bool {
        let is_awaiting = |running: &Running<S>| running.awaited.is_some() && !running.task.is_blocking;
        !self.pipeline.is_empty() || self.running().is_some_and(is_awaiting)
    }

    /// Whether the next step is the client's.
    fn awaits_request(&self) -> bool {
        self.is_idle() && !self.pipeline.is_waiting()
    }

    fn deliver_messages(&mut self, host: &mut impl Host) {
        if self.phase.sends_messages()
            && !self.awaits_answer()
            && let Err(reason) = host.encode_messages(&self.waker)
        {
            host.on_disconnect(reason);
            self.close_abruptly();
            // A blocking task must learn of it.
            self.waker.wake_by_ref();
        }
    }

    fn deliver_invalidations(&mut self, host: &mut impl Host) {
        // A task's request isn't in the pipeline. But an attempt to take data has no deadline.
        let awaits = self.running().is_some_and(|running| running.awaited.is_some());
        let must_wait = awaits && !(self.phase.is_ending() && self.is_blocked());
        let has_room = self.pipeline.has_room_for_replies(host.output_bytes());
        let (tracking, recipient) = host.tracking();
        if planted(Mutant::InvalidationOvertakes) {
            let mut first = Pipeline::default();
            tracking.deliver(&mut first, recipient, &self.waker);
            return first.encode(host.output());
        }
        if has_room && !must_wait {
            tracking.deliver(&mut self.pipeline, recipient, &self.waker);
        }
        if self.is_closing() {
            tracking.on_closing();
        }
    }

    fn is_idle(&self) -> bool {
        self.unsent.is_none() && self.task.is_none()
    }

    fn running(&self) -> Option<&Running<S>> {
        self.task.as_deref().filter(|running| running.has_begun)
    }

    fn begin_task(&mut self, mut running: Box<Running<S>>, host: &mut impl Host<State = S>, now: Instant) {
        if let Some(refusal) = self.refusal() {
            return self.refuse(refusal, &running.timer, host);
        }
        if !self.pipeline.is_empty() {
            self.task = Some(running);
            return;
        }
        running.begin(now);
        self.resume(running, host, now);
    }

    fn resume(&mut self, mut running: Box<Running<S>>, host: &mut impl Host<State = S>, now: Instant) {
        let is_closing =
            self.phase.is_ending() || (self.phase.outage().is_some() && running.task.is_blocking);
        let time = running.timer.time(now);
        match running.resume(host.state(), is_closing, &self.waker, now) {
            Progress::Submit(request) => {
                running.submit(self.pipeline.skip(), request, host, now);
                // The task may also wait for a time.
                self.resume(running, host, now);
            }
            Progress::Wait(until) => {
                running.wake_at = until;
                self.task = Some(running);
            }
            Progress::Replies(replies) if running.task.is_blocking => {
                self.end_request(&running.timer, None, replies, host);
            }
            Progress::Replies(replies) => self.end_request(&running.timer, time, replies, host),
            Progress::Notices(notices) => self.pipeline.notify(notices),
            Progress::Answer(answer) => {
                self.refuse_after(&answer);
                let (outcome, _) = reply::outcome(&answer, wording(host));
                host.on_end(&running.timer, time, outcome);
                match reply::notice(&answer, wording(host)) {
                    Some(notice) if host.is_proxied() => self.pipeline.notify([notice]),
                    _ => self.reply(reply::answer(answer, wording(host)), host),
                }
            }
            Progress::Disconnect(reason) => {
                if !is_closing {
                    host.on_disconnect(reason);
                }
                self.close();
            }
        }
    }

    fn end_request(
        &mut self,
        timer: &RequestTimer,
        time: Option<Duration>,
        replies: Vec<Reply>,
        host: &mut impl Host,
    ) {
        host.on_end(timer, time, replies.first().map_or(Outcome::Done, Outcome::of));
        replies.into_iter().for_each(|reply| self.reply(reply, host));
    }

    fn refuse(&mut self, refusal: NotExecuted, timer: &RequestTimer, host: &mut impl Host) {
        let error = wording(host)(&refusal);
        if let Reply::Error(text) = &error {
            host.on_error(text);
        }
        host.on_end(timer, None, Outcome::Rejected);
        match host.is_proxied() {
            true => self.pipeline.notify(reply::notice(&Answer::NotExecuted(refusal), wording(host))),
            false => self.pipeline.refuse(refusal, error, reply_protocol(host)),
        }
    }

    /// Begins to refuse requests if an answer shows that the server can't execute them now.
    fn refuse_after(&mut self, answer: &Answer) {
        match answer {
            Answer::NotExecuted(
                reason @ (NotExecuted::NoMajority | NotExecuted::TimedOut | NotExecuted::Busy),
            ) => {
                self.refusal = Some(reason.clone());
            }
            Answer::Unknown(Unknown::TimedOut) => self.refusal = Some(NotExecuted::TimedOut),
            Answer::NotExecuted(reason @ (NotExecuted::Stopping | NotExecuted::OutOfService(_))) => {
                self.phase.refuse(reason.clone());
            }
            _ => {}
        }
    }
}
