//! The state machine of a connection.

use std::{
    task::Waker,
    time::{Duration, Instant},
};

use pontoon_kv::{
    Command,
    mutants::{Mutant, planted},
    registry::{BATCH, READONLY},
};
use pontoon_replica::{Answer, NotExecuted, Outage, Request, Unknown};
use pontoon_resp::{Protocol, Sink, Value};

use crate::{
    Action, Progress, REQUEST_TIMEOUT_DEFAULT, RequestTimer, Task, Wakeup,
    pipeline::{Pipeline, Window},
    protocol::Notice,
    reply::{self, Outcome},
    tracking::{Recipient, Tracking},
};

/// The driver's side of a [`ConnectionMachine`]. No method may block.
pub trait Host {
    /// The driver's state of the connection, which tasks may change.
    type State;

    /// Lends the state to a task.
    fn state(&mut self) -> &mut Self::State;

    /// Takes a request for the core. The driver must submit the requests in this order, and pass
    /// exactly one answer for each to [`ConnectionMachine::on_answer`].
    fn submit(&mut self, number: u32, request: Request);

    /// The buffer for encoded replies.
    fn output(&mut self) -> &mut impl Sink;

    /// Bytes in [`Host::output`] that the client hasn't taken.
    fn output_bytes(&self) -> usize;

    /// The protocol that the client has chosen.
    fn protocol(&self) -> Protocol;

    /// Lends the connection's tracking of keys, and describes the client that gets the pushes.
    fn tracking(&mut self) -> (&mut Tracking, Recipient);

    /// The time within which the core answers a request.
    fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT_DEFAULT
    }

    /// Whether the client wants a reply to its latest request.
    fn wants_reply(&self) -> bool {
        true
    }

    /// Reports that a request has ended. `time` is `None` if its duration doesn't count.
    fn on_end(&mut self, _timer: &RequestTimer, _time: Option<Duration>, _outcome: Outcome) {}

    /// Reports the text of an error reply.
    fn on_error(&mut self, _text: &str) {}

    /// Reports that the cluster has executed a request that was submitted at this time.
    fn on_executed(&mut self, _submitted: Instant) {}

    /// Reports why a task closes the connection.
    fn on_disconnect(&mut self, _reason: &str) {}
}

/// The requests of a connection, from their arrival until their replies are encoded.
///
/// Call [`advance`](Self::advance) after each other call that changes the machine, when the client
/// has taken replies, when the waker is called, and at [`wake_at`](Self::wake_at). Each time that
/// it returns true, the machine takes one more request.
///
/// Invariants:
///
/// - There's a `held` request or a `task`, never both.
/// - After a task has begun, the pipeline is empty until that task ends.
pub struct ConnectionMachine<S> {
    pipeline: Pipeline,
    window: Window,
    /// The next request, while it waits for earlier ones.
    held: Option<(Request, RequestTimer)>,
    task: Option<Box<Running<S>>>,
    /// Set after a request was refused or has timed out, until [`Self::end_refusal`].
    refusal: Option<NotExecuted>,
    outage: Option<Outage>,
    /// Whether the client was told to empty its cache, because the server is out of service.
    has_ended_tracking: bool,
    /// The reason for refusing all further requests, once the client must find another server.
    dismissal: Option<NotExecuted>,
    is_closing: bool,
    waker: Waker,
}

struct Running<S> {
    task: Task<S>,
    timer: RequestTimer,
    has_begun: bool,
    /// Number of the task's unanswered request, and the time of its submission.
    awaited: Option<(u32, Instant)>,
    answer: Option<Answer>,
    wake_at: Option<Instant>,
}

impl<S> ConnectionMachine<S> {
    /// Creates the machine of a new connection. Other threads use `waker` to resume its tasks.
    pub fn new(waker: Waker) -> ConnectionMachine<S> {
        ConnectionMachine {
            pipeline: Pipeline::default(),
            window: Window::default(),
            held: None,
            task: None,
            refusal: None,
            outage: None,
            has_ended_tracking: false,
            dismissal: None,
            is_closing: false,
            waker,
        }
    }

    /// Begins or continues the requests that needn't wait, and encodes the replies that are ready.
    /// Returns whether the machine takes another request now.
    pub fn advance(&mut self, host: &mut impl Host<State = S>, now: Instant) -> bool {
        if self.outage.is_some() {
            if self.refusal.is_some() {
                self.stop();
            }
            self.end_tracking(host.tracking().0);
        }
        self.pipeline.encode(host.output());
        for (number, read) in self.pipeline.resume(host.output_bytes(), now) {
            host.submit(number, read);
        }
        let may_begin = self.may_begin(host);
        if let Some((request, timer)) = self.held.take_if(|_| may_begin) {
            self.begin_request(request, timer, host, now);
        }
        match self.task.take_if(|running| running.has_begun || may_begin) {
            Some(running) if running.has_begun => self.resume(running, host, now),
            Some(running) => self.begin_task(running, host, now),
            None => {}
        }
        self.deliver_invalidations(host);
        self.pipeline.encode(host.output());
        self.is_idle() && self.may_begin(host)
    }

    /// Takes the client's next request.
    pub fn on_request(&mut self, action: Action<S>, timer: RequestTimer, host: &mut impl Host) {
        assert!(self.is_idle(), "a request came before the machine was ready");
        match action {
            Action::Reply(reply) => {
                host.on_end(&timer, Some(Duration::ZERO), Outcome::of(&reply));
                self.reply(reply, host);
            }
            Action::Replies(replies) => self.end(&timer, Some(Duration::ZERO), replies, host),
            Action::Notices(notices) => self.notify(notices),
            Action::Queued => {
                host.on_end(&timer, None, Outcome::Done);
                self.reply(Value::Simple("QUEUED".into()), host);
            }
            Action::Request(request) => self.held = Some((host.tracking().0.route(request), timer)),
            Action::Task(task) => {
                let (timer, has_begun) = (timer.detached(), false);
                let running = Running { task, timer, has_begun, awaited: None, answer: None, wake_at: None };
                self.task = Some(Box::new(running));
            }
        }
    }

    /// Answers the client's next request, without reporting its end to the host.
    pub fn reply(&mut self, reply: Value, host: &mut impl Host) {
        if let Value::Error(text) = &reply {
            host.on_error(text);
        }
        // As in Redis, confirmations of subscriptions are sent in any case.
        let protocol = reply_protocol(host).or(matches!(reply, Value::Push(_)).then(|| host.protocol()));
        self.pipeline.complete(reply, protocol);
    }

    /// Takes the core's answer to a request.
    pub fn on_answer(&mut self, number: u32, answer: Answer, host: &mut impl Host, now: Instant) {
        host.tracking().0.on_answer(number, &answer);
        let (outcome, error) = reply::outcome(&answer);
        let is_executed = matches!(outcome, Outcome::Done | Outcome::Nil);
        if !self.pipeline.contains(number) {
            // Otherwise, the answer is for a task that has ended without it.
            if let Some(running) = &mut self.task
                && let Some((_, submitted)) = running.awaited.take_if(|(awaited, _)| *awaited == number)
            {
                if is_executed {
                    host.on_executed(submitted);
                }
                running.answer = Some(answer);
            }
            return;
        }
        self.refuse_after(&answer);
        // Without a timer, the request is a postponed read, which will get another answer.
        if let Some(timer) = self.pipeline.answer(number, answer) {
            timer.submitted().inspect(|at| self.window.on_answer(*at, now, host.request_timeout()));
            timer.submitted().filter(|_| is_executed).inspect(|at| host.on_executed(*at));
            host.on_end(&timer, timer.time(now), outcome);
            error.inspect(|error| host.on_error(error));
        }
    }

    /// Closes the connection after the replies to the requests that have begun. A blocking command
    /// ends without a reply, unless it's taking data.
    pub fn close(&mut self) {
        self.is_closing = true;
    }

    /// Refuses all requests that haven't begun, from now on, because the server is out of service,
    /// or else because it's stopping.
    pub fn stop(&mut self) {
        self.dismissal.get_or_insert(self.outage.map_or(NotExecuted::Stopping, NotExecuted::OutOfService));
    }

    /// Tells whether the server is [out of service](pontoon_replica::Replica::outage).
    /// While it is, a blocking command closes the connection unless it's taking data, and the first
    /// request that fails [stops](Self::stop) the connection. One that tracks keys stops at once.
    pub fn set_outage(&mut self, outage: Option<Outage>) {
        self.outage = outage;
    }

    /// The reason for refusing requests that haven't begun, if there is one.
    ///
    /// After a request was refused or has timed out, the driver passes the requests that have
    /// arrived behind it, before it writes any reply. Otherwise they could time out one after
    /// another. Or a write among them could be executed, and executed again when the client repeats
    /// its whole pipeline. Then the driver calls [`end_refusal`](Self::end_refusal).
    pub fn refusal(&self) -> Option<NotExecuted> {
        self.dismissal.as_ref().or(self.refusal.as_ref()).cloned()
    }

    /// Accepts requests again, unless the server is stopping.
    pub fn end_refusal(&mut self) {
        self.refusal = None;
    }

    /// Whether the server is stopping, or has answered that the client must find another server.
    pub fn is_stopping(&self) -> bool {
        self.dismissal.is_some()
    }

    /// Whether the connection takes no more requests.
    pub fn is_closing(&self) -> bool {
        self.is_closing
    }

    /// Whether a request has begun, and its reply isn't encoded yet.
    pub fn is_busy(&self) -> bool {
        !self.pipeline.is_empty() || self.running().is_some()
    }

    /// Whether a reply waits for the core or for a task, not just for the client.
    pub fn is_waiting(&self) -> bool {
        self.pipeline.is_waiting() || self.running().is_some()
    }

    /// Whether the core has a request whose reply must come before the messages that it publishes.
    pub fn awaits_answer(&self) -> bool {
        let is_awaiting = |running: &Running<S>| running.awaited.is_some() && !running.task.is_blocking;
        !self.pipeline.is_empty() || self.running().is_some_and(is_awaiting)
    }

    /// Whether the latest request is a task that hasn't ended.
    pub fn has_task(&self) -> bool {
        self.task.is_some()
    }

    /// Whether the latest request is a [blocking](Task::blocking) task, even if it hasn't begun.
    pub fn has_blocking_task(&self) -> bool {
        self.task.as_ref().is_some_and(|running| running.task.is_blocking)
    }

    /// Whether a [blocking](Task::blocking) task has begun. The connection must stay open until
    /// that task ends, unless the client is gone. Otherwise data could be lost.
    pub fn is_blocked(&self) -> bool {
        self.running().is_some_and(|running| running.task.is_blocking)
    }

    /// Number of a blocking task's unanswered request, which may have no deadline. If the client is
    /// gone, report it with [`Input::ClientLeft`](pontoon_replica::Input::ClientLeft).
    pub fn attempt(&self) -> Option<u32> {
        self.running().filter(|running| running.task.is_blocking)?.awaited.map(|(number, _)| number)
    }

    /// Number of the oldest request in the pipeline, unless all are answered.
    pub fn oldest(&self) -> Option<u32> {
        self.pipeline.oldest()
    }

    /// The time at which a task must be resumed.
    pub fn wake_at(&self) -> Option<Instant> {
        self.running()?.wake_at
    }

    /// Memory of the requests, and of the replies that aren't encoded yet.
    pub fn bytes(&self) -> usize {
        let held = self.held.as_ref().and_then(|(request, _)| request.command()).map_or(0, Command::bytes);
        self.pipeline.bytes() + held as usize + self.task.as_ref().map_or(0, |running| running.task.bytes)
    }

    /// The part of [`bytes`](Self::bytes) that replies take.
    pub fn reply_bytes(&self) -> usize {
        self.pipeline.reply_bytes()
    }

    /// Whether the next request may begin. A refusal needs no room in the window.
    fn may_begin(&self, host: &impl Host) -> bool {
        let fits = self.refusal().is_some() || self.window.has_room(self.pipeline.in_flight());
        fits && !self.is_closing && self.pipeline.has_room(host.output_bytes())
    }

    /// Sends away a client that caches keys, because this server may miss their changes.
    fn end_tracking(&mut self, tracking: &Tracking) {
        if tracking.options().is_some() && !std::mem::replace(&mut self.has_ended_tracking, true) {
            tracking.invalidate_all();
            self.stop();
        }
    }

    fn deliver_invalidations(&mut self, host: &mut impl Host) {
        // A task's request isn't in the pipeline. But an attempt to take data has no deadline.
        let awaits = self.running().is_some_and(|running| running.awaited.is_some());
        let must_wait = awaits && !(self.is_stopping() && self.is_blocked());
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
        if self.is_closing {
            tracking.on_closing();
        }
    }

    fn notify(&mut self, notices: Vec<Notice>) {
        notices.into_iter().for_each(|notice| self.pipeline.complete(notice.into(), Some(Protocol::Resp3)));
    }

    fn is_idle(&self) -> bool {
        self.held.is_none() && self.task.is_none()
    }

    fn running(&self) -> Option<&Running<S>> {
        self.task.as_deref().filter(|running| running.has_begun)
    }

    fn begin_request(
        &mut self,
        request: Request,
        mut timer: RequestTimer,
        host: &mut impl Host,
        now: Instant,
    ) {
        if let Some(refusal) = self.refusal() {
            return self.refuse(refusal, &timer, host);
        }
        let Some(access) = self.pipeline.access(&request) else {
            self.held = Some((request, timer));
            return;
        };
        timer.start(now);
        self.window.on_submit(self.pipeline.in_flight(), now, host.request_timeout());
        let (number, request) = self.pipeline.submit(request, access, reply_protocol(host), timer);
        host.tracking().0.on_submit(number, &request, true);
        host.submit(number, request);
    }

    fn begin_task(&mut self, mut running: Box<Running<S>>, host: &mut impl Host<State = S>, now: Instant) {
        if let Some(refusal) = self.refusal() {
            return self.refuse(refusal, &running.timer, host);
        }
        if !self.pipeline.is_empty() {
            self.task = Some(running);
            return;
        }
        running.has_begun = true;
        match running.task.is_blocking {
            true => running.task.bytes += running.timer.words.iter().map(|word| word.len()).sum::<usize>(),
            false => running.timer.start(now),
        }
        self.resume(running, host, now);
    }

    fn resume(&mut self, mut running: Box<Running<S>>, host: &mut impl Host<State = S>, now: Instant) {
        let is_closing =
            self.is_closing || self.is_stopping() || (self.outage.is_some() && running.task.is_blocking);
        let wakeup = Wakeup { now, answer: running.answer.take(), is_closing, waker: &self.waker };
        let first = running.task.request.take().map(Progress::Submit);
        let time = running.timer.time(now);
        match first.unwrap_or_else(|| (running.task.resume)(host.state(), wakeup)) {
            Progress::Submit(request) => {
                // The time that a command waits for other clients says nothing about this server.
                if running.task.is_blocking {
                    running.timer.start(now);
                }
                let (number, (tracking, _)) = (self.pipeline.skip(), host.tracking());
                let request = tracking.route(request);
                tracking.on_submit(number, &request, running.timer.command.has(READONLY | BATCH));
                running.awaited = Some((number, now));
                host.submit(number, request);
                // The task may also wait for a time.
                self.resume(running, host, now);
            }
            Progress::Wait(until) => {
                running.wake_at = until;
                self.task = Some(running);
            }
            Progress::Replies(replies) if running.task.is_blocking => {
                self.end(&running.timer, None, replies, host);
            }
            Progress::Replies(replies) => self.end(&running.timer, time, replies, host),
            Progress::Notices(notices) => self.notify(notices),
            Progress::Answer(answer) => {
                self.refuse_after(&answer);
                host.on_end(&running.timer, time, reply::outcome(&answer).0);
                self.reply(reply::answer(answer), host);
            }
            Progress::Disconnect(reason) => {
                if !is_closing {
                    host.on_disconnect(reason);
                }
                self.close();
            }
        }
    }

    fn end(
        &mut self,
        timer: &RequestTimer,
        time: Option<Duration>,
        replies: Vec<Value>,
        host: &mut impl Host,
    ) {
        host.on_end(timer, time, replies.first().map_or(Outcome::Done, Outcome::of));
        replies.into_iter().for_each(|reply| self.reply(reply, host));
    }

    fn refuse(&mut self, refusal: NotExecuted, timer: &RequestTimer, host: &mut impl Host) {
        if let Value::Error(text) = reply::refusal(&refusal, true) {
            host.on_error(&text);
        }
        host.on_end(timer, None, Outcome::Rejected);
        self.pipeline.refuse(refusal, reply_protocol(host));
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
                self.dismissal = Some(reason.clone());
            }
            _ => {}
        }
    }
}

/// Protocol of the reply to the latest request, or `None` if the client wants no reply.
fn reply_protocol(host: &impl Host) -> Option<Protocol> {
    host.wants_reply().then(|| host.protocol())
}
