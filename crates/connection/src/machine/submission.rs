//! Submits pipelined requests to the core.

use std::{mem, time::Instant};

use bytes::Bytes;
use pontoon_kv::Guard;
use pontoon_replica::{Answer, Request};

use super::{ConnectionMachine, Host, host::reply_protocol};
use crate::{
    RequestTimer,
    pipeline::{Access, Chaining},
    protocol::{Cause, Notice},
};

impl<S> ConnectionMachine<S> {
    pub(super) fn begin_request(
        &mut self,
        request: Request,
        mut timer: RequestTimer,
        host: &mut impl Host,
        now: Instant,
    ) {
        let is_leading = mem::take(&mut self.is_leading);
        if let Some(refusal) = self.refusal() {
            return self.refuse(refusal, &timer, host);
        }
        let access = if self.holds(&request, host, now) {
            // The other clients of a shared link mustn't wait. This one retries on its own link.
            if matches!(request, Request::UnorderedRead { .. }) {
                return self.pipeline.notify([Notice::Refused(Cause::Deferred, Bytes::new())]);
            }
            None
        } else if is_leading && self.pipeline.may_lead(&request) {
            Some(Access::Guarded(Guard::Trial))
        } else if self.is_contended(&request) && !host.is_proxied() {
            Some(Access::LoggedRead)
        } else {
            self.pipeline.access(&request, || self.chaining(host, now))
        };
        let Some(access) = access else {
            self.unsent = Some((request, timer));
            return;
        };
        self.on_submit(&request);
        timer.start(now);
        self.limit.on_submit(self.pipeline.in_flight(), now, host.request_timeout());
        self.limit.on_command(request.command(), || host.admit_burst());
        let is_alone = self.pipeline.is_empty();
        let spec = timer.command;
        let (number, request) = self.pipeline.submit(request, access, reply_protocol(host), timer);
        if is_alone {
            self.begin_fetch(number, spec, &request, host);
        }
        host.tracking().0.on_submit(number, &request, true);
        host.submit(number, request);
    }

    /// Submits postponed requests again. They haven't been executed, so a refusal ends them.
    pub(super) fn resume_postponed(&mut self, host: &mut impl Host, now: Instant) {
        loop {
            let resumed = self.pipeline.resume(host.output_bytes(), now);
            if resumed.is_empty() {
                return;
            }
            for (number, request) in resumed {
                match self.refusal() {
                    Some(refusal) => self.on_answer(number, Answer::NotExecuted(refusal), host, now),
                    None => host.submit(number, request),
                }
            }
        }
    }

    pub(super) fn chaining(&self, host: &mut impl Host, now: Instant) -> Chaining {
        // The tracking of keys expects each write to be submitted only once.
        if host.tracking().0.options().is_some() || self.chains_from.is_some_and(|from| now < from) {
            Chaining::Never
        } else if host.has_batch() {
            Chaining::BeginOrContinue
        } else {
            Chaining::Begin
        }
    }
}
