//! Begins and resumes tasks, and lets [pipelined](crate::Task::pipelined) ones overlap.

use std::time::Instant;

use bytes::Bytes;
use pontoon_replica::{Answer, Request};

use super::{
    ConnectionMachine, Host,
    followers::{Follower, Followers},
    host::{wording, wording_if},
    running::Running,
};
use crate::{Progress, pubsub, reply};

impl<S> ConnectionMachine<S> {
    /// Whether the driver may interpret a request with these words now. If not, it must keep the
    /// request until the earlier ones have been answered, because merely interpreting a request
    /// such as `HELLO` changes the connection's state.
    #[inline]
    pub fn admits(&self, words: &[Bytes]) -> bool {
        !self.is_pipelining() || pubsub::may_follow_change(words)
    }

    /// Whether subscription changes are waiting for their confirmations. Meanwhile, the driver must
    /// hold back everything but the requests that the machine [admits](Self::admits), including a
    /// protocol error and the end of the input.
    #[inline]
    pub fn is_pipelining(&self) -> bool {
        self.running().is_some_and(|running| running.task.is_pipelined())
    }

    /// Whether another request may queue up behind the running task. A `CLIENT REPLY SKIP` would no
    /// longer cover that task if the driver went on to the next request.
    pub(super) fn takes_follower(&self, host: &impl Host) -> bool {
        self.is_pipelining()
            && self.followers.has_room()
            && self.limit.has_room(self.read_indexes.len())
            && self.refusal().is_none()
            && host.wants_reply()
    }

    pub(super) fn advance_tasks(&mut self, may_begin: bool, host: &mut impl Host<State = S>, now: Instant) {
        if let Some(mut newest) = self.followers.take_unstarted() {
            self.begin(&mut newest, host, now);
            self.followers.push(Follower::Task(newest));
        }
        match self.task.take_if(|running| running.has_begun || may_begin) {
            Some(running) if running.has_begun => self.resume(running, host, now),
            Some(running) => self.begin_task(running, host, now),
            None => {}
        }
        while self.task.is_none()
            && let Some(follower) = self.followers.pop()
        {
            self.deliver_invalidations(host);
            self.pipeline.encode(host.output());
            match follower {
                Follower::Reply(reply, protocol) => self.pipeline.complete(reply, protocol),
                Follower::Task(running) => {
                    // The messages from before the task's arrival precede its replies.
                    self.task = Some(running);
                    self.deliver_messages(host);
                    let running = self.task.take().expect("the task was just set");
                    self.resume(running, host, now);
                }
            }
        }
    }

    fn begin_task(&mut self, mut running: Box<Running<S>>, host: &mut impl Host<State = S>, now: Instant) {
        if let Some(refusal) = self.refusal() {
            return self.refuse(refusal, &running.timer, host);
        }
        let is_held = running.task.request.as_ref().is_some_and(|first| self.holds(first, host, now));
        if is_held || !self.pipeline.is_empty() {
            self.task = Some(running);
            return;
        }
        self.begin(&mut running, host, now);
        self.resume(running, host, now);
    }

    fn begin(&mut self, running: &mut Running<S>, host: &mut impl Host<State = S>, now: Instant) {
        running.begin(host.state(), now);
        let Some(request) = running.task.request.take_if(|first| matches!(first, Request::ReadIndex)) else {
            return;
        };
        // A read index is good for all requests that arrive before the core is asked for it.
        if let Some(&number) = self.read_indexes.last().filter(|_| host.has_batch()) {
            running.awaited = Some((number, now));
        } else {
            let number = self.pipeline.skip();
            self.read_indexes.push(number);
            running.submit(number, request, host, now);
        }
    }

    /// Passes an answer to the tasks that await it, if they are still running. Returns when its
    /// request was submitted.
    pub(super) fn answer_tasks(&mut self, number: u32, answer: Answer) -> Option<Instant> {
        let Some(at) = self.read_indexes.iter().position(|own| *own == number) else {
            return self.task.as_mut()?.on_answer(number, answer);
        };
        self.read_indexes.remove(at);
        let tasks = self.task.iter_mut().chain(self.followers.tasks_mut());
        tasks.filter_map(|running| running.on_answer(number, answer.clone())).min()
    }

    fn resume(&mut self, mut running: Box<Running<S>>, host: &mut impl Host<State = S>, now: Instant) {
        let is_closing =
            self.phase.is_ending() || (self.phase.outage().is_some() && running.task.is_blocking);
        let time = running.timer.time(now);
        match running.resume(host.state(), is_closing, &self.waker, now) {
            Progress::Submit(request) => {
                let number = self.pipeline.skip();
                self.on_submit(&request);
                self.begin_fetch(number, running.timer.command, &request, host);
                running.submit(number, request, host, now);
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
                let may_retry = self.may_invite_retry(&answer, host);
                self.refuse_after(&answer);
                let (outcome, _) = reply::outcome(&answer, wording(host));
                host.on_end(&running.timer, time, outcome);
                match reply::notice(&answer, wording(host)) {
                    Some(notice) if host.is_proxied() => self.pipeline.notify([notice]),
                    _ => self.reply(reply::answer(answer, wording_if(may_retry, host)), host),
                }
            }
            Progress::Disconnect(reason) => {
                if !is_closing {
                    host.on_disconnect(reason);
                }
                // Their replies would be mistaken for this task's.
                self.followers = Followers::default();
                self.close();
            }
        }
    }
}
