//! The state machine of a connection.

mod arrival;
mod followers;
mod host;
mod invalidations;
mod leading_reads;
mod lookahead;
mod phase;
mod running;
mod submission;
mod tasks;
mod timers;

use std::{
    task::Waker,
    time::{Duration, Instant},
};

use pontoon_kv::{
    Command,
    registry::{FOR_SUBSCRIBERS, PUBSUB},
};
use pontoon_replica::{Answer, NotExecuted, Outage, Request, Unknown};
use pontoon_resp::{ErrorCode, Protocol, Reply};

use self::{
    followers::{Follower, Followers},
    host::{reply_protocol, wording, wording_if},
    invalidations::Fetch,
    lookahead::Lookahead,
    phase::{Close, Phase},
    running::Running,
    timers::Timers,
};
pub use self::{host::Host, leading_reads::Upcoming, phase::End};
use crate::{
    Action, RequestTimer,
    notify::Portion,
    pipeline::{InFlightLimit, Pipeline, TRIAL_BACKOFF},
    protocol::{Cause, Notice},
    reply::{self, Outcome},
};

/// Manages a connection's requests from their arrival until their replies are encoded.
///
/// Call [`advance`](Self::advance) after any call that changes the machine, after the client reads
/// replies, when the waker fires, and at [`wake_at`](Self::wake_at). Whenever it returns true, you
/// may pass in one more request, provided that the machine [admits](Self::admits) it. Otherwise,
/// let it [preview](Self::preview) the requests that are waiting. Finally, write the
/// output and check [`end`](Self::end).
///
/// Invariants:
///
/// - At most one of `unsent` and `task` is set.
/// - The pipeline stays empty while a task is running.
/// - Between calls, there are `followers` only while a pipelined task is running.
pub struct ConnectionMachine<S> {
    phase: Phase,
    timers: Timers,
    pipeline: Pipeline,
    limit: InFlightLimit,
    /// The next request, while it waits for earlier ones.
    unsent: Option<(Request, RequestTimer)>,
    /// Whether `unsent` is a read that goes through the log for the sake of a write behind it.
    is_leading: bool,
    /// No chain begins before this time, because the latest one has failed.
    chains_from: Option<Instant>,
    task: Option<Box<Running<S>>>,
    followers: Followers<S>,
    /// Numbers of the unanswered requests for a read index, which pipelined tasks may share.
    read_indexes: Vec<u32>,
    /// Set after a request was refused or has timed out, until [`Self::end_refusal`].
    refusal: Option<NotExecuted>,
    fetch: Option<Box<Fetch>>,
    /// Set once a request has had to wait for a read, or a read for another connection's write.
    lookahead: Option<Box<Lookahead>>,
    waker: Waker,
}

impl<S> ConnectionMachine<S> {
    /// Creates the machine for a new connection. Other threads use `waker` to resume its tasks.
    pub fn new(waker: Waker, outage: Option<Outage>, now: Instant) -> ConnectionMachine<S> {
        ConnectionMachine {
            phase: Phase::new(outage, now),
            timers: Timers::default(),
            pipeline: Pipeline::default(),
            limit: InFlightLimit::default(),
            unsent: None,
            is_leading: false,
            chains_from: None,
            task: None,
            followers: Followers::default(),
            read_indexes: Vec::new(),
            refusal: None,
            fetch: None,
            lookahead: None,
            waker,
        }
    }

    /// Starts or resumes every request that can proceed, and encodes the replies that are ready.
    /// Returns whether the machine can accept another request.
    pub fn advance(&mut self, host: &mut impl Host<State = S>, now: Instant) -> bool {
        self.phase.advance(self.refusal.is_some(), self.awaits_request(), host, now);
        self.pipeline.encode(host.output());
        if self.pipeline.has_postponed() {
            self.resume_postponed(host, now);
        }
        self.interrupt_wait();
        let may_begin = self.may_begin(host);
        if let Some((request, timer)) = self.unsent.take_if(|_| may_begin) {
            self.begin_request(request, timer, host, now);
        }
        if self.task.is_some() {
            self.advance_tasks(may_begin, host, now);
        }
        self.deliver_invalidations(host);
        self.pipeline.encode(host.output());
        self.deliver_messages(host);
        self.timers.advance_position(host, now);
        self.timers.advance_status(self.is_waiting(), host, now);
        self.timers.advance_moving(self.phase.is_closing(), host, now);
        self.phase.finish(self.is_busy(), self.is_blocked(), host);
        // New requests wait for pending messages, which could otherwise starve.
        let is_ready = (self.is_idle() || self.takes_follower(host))
            && self.may_begin(host)
            && !(self.awaits_answer() && host.has_messages());
        if !is_ready || self.lookahead.is_some() {
            self.review_queued_writes(is_ready, host, now);
        }
        if self.timers.advance_stall(
            !is_ready && !self.is_waiting() && self.held_until().is_none(),
            host,
            now,
        ) {
            host.on_disconnect("the client hasn't read any replies for a minute");
            self.phase = Phase::Cut;
        }
        is_ready
    }

    /// Accepts the client's next request. Call this only after `advance` has returned true.
    pub fn on_request(&mut self, action: Action<S>, timer: RequestTimer, host: &mut impl Host) {
        let may_follow = self.is_pipelining() && Follower::can_be(&action);
        assert!(self.is_idle() || may_follow, "a request came before the machine was ready");
        self.cancel_fetch(host);
        self.phase.end_last_request();
        // A library that is resubscribing after a reconnect has no caller to report an error to.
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
            Action::Task(task) if may_follow => {
                self.followers.push(Follower::Task(Box::new(Running::new(task, timer))));
            }
            Action::Task(task) => self.task = Some(Box::new(Running::new(task, timer))),
        }
    }

    /// Answers the client's next request directly, without calling [`Host::on_end`].
    pub fn reply(&mut self, reply: Reply, host: &mut impl Host) {
        self.phase.end_last_request();
        if let Reply::Error(text) = &reply {
            host.on_error(text);
        }
        // As in Redis, subscription confirmations ignore `CLIENT REPLY`.
        let protocol = reply_protocol(host).or(matches!(reply, Reply::Push(_)).then(|| host.protocol()));
        self.complete(reply, protocol);
    }

    /// Like [`reply`](Self::reply), for an error caused by this server's limits, permissions or
    /// disks. A proxy gets a notice instead, because an earlier attempt may have been executed.
    pub fn reject(&mut self, error: Reply, host: &mut impl Host) {
        match error {
            Reply::Error(text) if host.is_proxied() => {
                self.phase.end_last_request();
                host.on_error(&text);
                let notice = Notice::Refused(Cause::Rejected, text.into_owned().into());
                self.complete(notice.into(), Some(Protocol::Resp3));
            }
            error => self.reply(error, host),
        }
    }

    /// Delivers the core's answer to the request with this number.
    pub fn on_answer(&mut self, number: u32, answer: Answer, host: &mut impl Host, now: Instant) {
        self.finish_fetch(number, host);
        host.tracking().0.on_answer(number, &answer);
        let (outcome, error) = reply::outcome(&answer, wording(host));
        let is_executed = outcome == Outcome::Done;
        if !self.pipeline.contains(number) {
            if let Some(submitted) = self.answer_tasks(number, answer)
                && is_executed
            {
                host.on_executed(submitted);
            }
            return;
        }
        if !matches!(answer, Answer::Reply(_)) && self.pipeline.is_chained(number) {
            self.chains_from = Some(now + TRIAL_BACKOFF);
        }
        let may_retry = self.may_invite_retry(&answer, host);
        self.refuse_after(&answer);
        let timer = match host.is_proxied() {
            true => self.pipeline.answer_proxy(number, answer, wording(host)),
            false => self.pipeline.answer(number, answer, wording_if(may_retry, host)),
        };
        // Without a timer, the request is a postponed read, which will get another answer.
        if let Some(timer) = timer {
            timer.submitted().inspect(|at| self.limit.on_answer(*at, now, host.request_timeout()));
            timer.submitted().filter(|_| is_executed).inspect(|at| host.on_executed(*at));
            host.on_end(&timer, timer.time(now), outcome);
            error.inspect(|error| host.on_error(error));
        }
    }

    /// Call this when the machine is ready for a request but none has arrived. Starts closing the
    /// connection if the client must switch servers, and returns whether it's closing.
    pub fn on_input_drained(&mut self) -> bool {
        if let Phase::Refusing(_) = self.phase {
            self.close();
        }
        self.is_closing()
    }

    /// Closes the connection after the client has closed its side. Returns the pending
    /// [attempt](Self::attempt) once, for
    /// [`Input::ClientLeft`](pontoon_replica::Input::ClientLeft). The client may still be reading,
    /// so it is sent any data that the attempt takes.
    pub fn on_client_left(&mut self) -> Option<u32> {
        self.close();
        self.task.as_mut()?.abandon()
    }

    /// Sends the client away, because the server is stopping: requests that haven't begun are
    /// refused, and the connection closes after the last reply.
    pub fn on_stop(&mut self, host: &mut impl Host, now: Instant) {
        self.phase.send_away(self.awaits_request(), host, now);
    }

    /// Reports a change in the server's [outage](pontoon_replica::Replica::outage) state.
    ///
    /// During an outage, a blocking command closes the connection unless it is taking data.
    /// Subscribers, clients that cache keys and clients whose request fails are sent away
    /// immediately. All others may stay for one request timeout.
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

    /// Closes the connection once the requests in progress have been answered. A blocking command
    /// ends without a reply unless it is taking data. A proxy may move its client elsewhere.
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

    /// Ends the connection at once, because the driver won't submit its latest requests. Refusing
    /// them instead would make a proxy retry.
    pub fn cut(&mut self, host: &mut impl Host) {
        self.close_abruptly();
        self.phase.finish(false, false, host);
    }

    /// Like [`close_abruptly`](Self::close_abruptly), but invites a proxy to retry.
    pub fn evict(&mut self) {
        self.phase.close(Close::Evicted);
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

    /// Whether the connection is staying open, but refusing the rest of a pipeline because one of
    /// its requests was refused or timed out.
    ///
    /// If so, the driver must pass in all requests that have already arrived before it writes any
    /// reply, and then call [`end_refusal`](Self::end_refusal). Otherwise those requests could time
    /// out one by one, or a write among them could run twice when the client retries the pipeline.
    pub fn refuses_pipeline(&self) -> bool {
        self.refusal.is_some() && !self.phase.is_ending() && !self.is_pipelining()
    }

    /// Accepts requests again, unless the client was sent away.
    pub fn end_refusal(&mut self) {
        self.refusal = None;
    }

    /// Whether the connection is blocked only because the client isn't reading its replies.
    pub fn is_stalled(&self) -> bool {
        self.timers.is_stalled()
    }

    /// Whether the connection has stopped accepting requests.
    pub fn is_closing(&self) -> bool {
        self.phase.is_closing()
    }

    /// Whether a request has started and its reply isn't encoded yet.
    pub fn is_busy(&self) -> bool {
        !self.pipeline.is_empty() || self.running().is_some()
    }

    /// Whether a reply is waiting for the core or a task, rather than for the client to read it.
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

    /// Returns the number of a blocking task's pending request, which may have no deadline.
    pub fn attempt(&self) -> Option<u32> {
        self.running()?.attempt()
    }

    /// Returns the number of the oldest request in the pipeline, or `None` if all are answered.
    pub fn oldest(&self) -> Option<u32> {
        self.pipeline.oldest()
    }

    /// The time at which the machine must advance, even if nothing else happens.
    pub fn wake_at(&self) -> Option<Instant> {
        let task_at = self.running().and_then(|running| running.wake_at);
        [task_at, self.held_until(), self.phase.until(), self.timers.wake_at()].into_iter().flatten().min()
    }

    /// Returns the memory used by requests and by replies that aren't encoded yet, in bytes.
    pub fn bytes(&self) -> usize {
        let unsent =
            self.unsent.as_ref().and_then(|(request, _)| request.command()).map_or(0, Command::bytes);
        let task = self.task.as_ref().map_or(0, |running| running.task.bytes);
        self.pipeline.bytes() + unsent as usize + task + self.followers.bytes()
    }

    /// Returns the portion of [`bytes`](Self::bytes) used by replies.
    pub fn reply_bytes(&self) -> usize {
        self.pipeline.reply_bytes()
    }

    /// Whether the next request may start. Refused requests don't count toward the in-flight limit.
    fn may_begin(&self, host: &impl Host) -> bool {
        let fits = self.refusal().is_some() || self.limit.has_room(self.pipeline.in_flight());
        fits && !self.is_closing() && self.pipeline.has_room(host.output_bytes())
    }

    /// Whether the core has a request whose reply must come before the messages that it publishes.
    fn awaits_answer(&self) -> bool {
        let is_awaiting = |running: &Running<S>| {
            running.awaited.is_some() && !running.task.is_blocking && !running.task.is_pipelined()
        };
        !self.pipeline.is_empty() || self.running().is_some_and(is_awaiting)
    }

    /// Whether the connection is idle and waiting for the client's next request.
    fn awaits_request(&self) -> bool {
        self.is_idle() && !self.pipeline.is_waiting()
    }

    fn deliver_messages(&mut self, host: &mut impl Host) {
        let portion = match self.running() {
            Some(running) if !running.task.is_blocking => Portion::All,
            // A proxy resumes the subscription on another server.
            _ if self.is_closing() && !host.is_proxied() => Portion::All,
            _ if host.output_bytes() == 0 => Portion::Batch,
            _ => Portion::Nothing,
        };
        if self.phase.sends_messages()
            && !self.awaits_answer()
            && let Err(reason) = host.encode_messages(&self.waker, portion)
        {
            host.on_disconnect(reason);
            self.close_abruptly();
            // A blocking task must learn of it.
            self.waker.wake_by_ref();
        }
    }

    fn is_idle(&self) -> bool {
        self.unsent.is_none() && self.task.is_none()
    }

    fn running(&self) -> Option<&Running<S>> {
        self.task.as_deref().filter(|running| running.has_begun)
    }

    /// Adds a request together with its reply, which follows those of all earlier requests.
    fn complete(&mut self, reply: Reply, protocol: Option<Protocol>) {
        match self.is_pipelining() {
            true => self.followers.push(Follower::Reply(reply, protocol)),
            false => self.pipeline.complete(reply, protocol),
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

    /// Whether an answer's error may have a code that makes a library resend its pipeline.
    ///
    /// A refusal covers only the requests that have arrived, and unless the connection closes, the
    /// end of a long pipeline may arrive later and run. Libraries decide by the first error.
    fn may_invite_retry(&self, answer: &Answer, host: &impl Host) -> bool {
        let Answer::NotExecuted(reason) = answer else { return true };
        matches!(reply::retry_code(reason), None | Some(ErrorCode::ReadOnly))
            || self.refusal().is_some()
            || self.phase.outage().is_some()
            || !host.has_input()
    }

    /// Begins to refuse requests if an answer shows that the server can't execute them now.
    fn refuse_after(&mut self, answer: &Answer) {
        match answer {
            Answer::NotExecuted(reason) => match reply::retry_code(reason) {
                Some(ErrorCode::ReadOnly) => self.phase.refuse(reason.clone()),
                Some(_) => self.refusal = Some(reason.clone()),
                None => {}
            },
            Answer::Unknown(Unknown::TimedOut) => self.refusal = Some(NotExecuted::TimedOut),
            _ => {}
        }
    }
}
