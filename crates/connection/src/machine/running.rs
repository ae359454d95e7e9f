//! A running task and its pending request to the core.

use std::{mem, task::Waker, time::Instant};

use pontoon_kv::registry::{BATCH, READONLY};
use pontoon_replica::{Answer, Request};

use super::Host;
use crate::{Progress, RequestTimer, Task, Wakeup};

pub(super) struct Running<S> {
    pub(super) task: Task<S>,
    pub(super) timer: RequestTimer,
    pub(super) has_begun: bool,
    /// Number of the task's unanswered request, and the time of its submission.
    pub(super) awaited: Option<(u32, Instant)>,
    /// Whether the core has been told that the client is gone.
    is_abandoned: bool,
    answer: Option<Answer>,
    pub(super) wake_at: Option<Instant>,
}

impl<S> Running<S> {
    pub(super) fn new(task: Task<S>, timer: RequestTimer) -> Running<S> {
        let timer = timer.detached();
        Running {
            task,
            timer,
            has_begun: false,
            awaited: None,
            is_abandoned: false,
            answer: None,
            wake_at: None,
        }
    }

    pub(super) fn begin(&mut self, state: &mut S, now: Instant) {
        self.has_begun = true;
        if let Some(on_arrival) = &mut self.task.on_arrival {
            on_arrival(state, now);
        }
        match self.task.is_blocking {
            true => self.task.bytes += self.timer.words.iter().map(|word| word.len()).sum::<usize>(),
            false => self.timer.start(now),
        }
    }

    pub(super) fn resume(
        &mut self,
        state: &mut S,
        is_closing: bool,
        waker: &Waker,
        now: Instant,
    ) -> Progress {
        let wakeup = Wakeup { now, answer: self.answer.take(), is_closing, waker };
        match self.task.request.take() {
            Some(first) => Progress::Submit(first),
            None => (self.task.resume)(state, wakeup),
        }
    }

    pub(super) fn submit(&mut self, number: u32, request: Request, host: &mut impl Host, now: Instant) {
        // The time that a command waits for other clients says nothing about this server.
        if self.task.is_blocking {
            self.timer.start(now);
        }
        let (tracking, _) = host.tracking();
        let request = tracking.route(request);
        tracking.on_submit(number, &request, self.timer.command.has(READONLY | BATCH));
        self.awaited = Some((number, now));
        host.submit(number, request);
    }

    /// Stores the answer and returns when its request was submitted. Returns `None` if the answer
    /// belongs to another task.
    pub(super) fn on_answer(&mut self, number: u32, answer: Answer) -> Option<Instant> {
        let (_, submitted) = self.awaited.take_if(|(awaited, _)| *awaited == number)?;
        self.answer = Some(answer);
        Some(submitted)
    }

    /// Number of the unanswered request, if the task is a blocking one.
    pub(super) fn attempt(&self) -> Option<u32> {
        let (number, _) = self.awaited?;
        self.task.is_blocking.then_some(number)
    }

    /// Returns the attempt, but only once.
    pub(super) fn abandon(&mut self) -> Option<u32> {
        let attempt = self.attempt()?;
        (!mem::replace(&mut self.is_abandoned, true)).then_some(attempt)
    }
}
