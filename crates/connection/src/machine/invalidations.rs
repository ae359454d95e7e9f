//! Decides when a connection sends its cache invalidations: see [`crate::tracking`].

use std::collections::BTreeSet;

use pontoon_kv::{
    Command,
    mutants::{Mutant, planted},
    registry::{BLOCKING, CONSUMES, READONLY, Spec},
};
use pontoon_replica::Request;

use super::{ConnectionMachine, Host};
use crate::pipeline::Pipeline;

/// A tracking client's only request in flight, if it pops or waits for a job. Invalidations precede
/// its reply, so that the worker doesn't process the job with cached values that are older.
pub(super) struct Fetch {
    number: u32,
    command: Command,
    /// Whether the client may cache the reply, as with `XREAD`.
    is_cacheable: bool,
}

impl<S> ConnectionMachine<S> {
    /// Notes a request that no reply precedes. `spec` describes the client's own command.
    #[inline]
    pub(super) fn begin_fetch(&mut self, number: u32, spec: &Spec, request: &Request, host: &mut impl Host) {
        if spec.has(BLOCKING | CONSUMES)
            && host.tracking().0.options().is_some()
            && let Some(command) = request.command()
        {
            self.fetch =
                Some(Box::new(Fetch { number, command: command.clone(), is_cacheable: spec.has(READONLY) }));
        }
    }

    /// Returns to the usual order, because another request follows.
    #[inline]
    pub(super) fn cancel_fetch(&mut self, host: &mut impl Host) {
        if self.fetch.take().is_some() {
            self.deliver_invalidations(host);
        }
    }

    /// Sends the invalidations that precede the reply, if this request is the [`Fetch`].
    #[inline]
    pub(super) fn finish_fetch(&mut self, number: u32, host: &mut impl Host) {
        if let Some(fetch) = self.fetch.take_if(|fetch| fetch.number == number)
            && self.pipeline.has_room_for_replies(host.output_bytes())
        {
            // As in Redis, the invalidations that a write causes follow its reply.
            let only_counts = fetch.command.is_read() && !fetch.is_cacheable;
            let own_keys = if only_counts { BTreeSet::new() } else { fetch.command.keys().collect() };
            let (tracking, recipient) = host.tracking();
            tracking.take_early(&own_keys, fetch.is_cacheable, recipient, &self.waker).encode(host.output());
        }
    }

    pub(super) fn deliver_invalidations(&mut self, host: &mut impl Host) {
        // A task's request isn't in the pipeline. But an attempt to take data has no deadline.
        let awaits = match self.running() {
            // Whether a RESP2 client gets invalidations depends on the pending subscription change.
            Some(running) => running.awaited.is_some() || running.task.is_pipelined(),
            None => self.fetch.is_some() && self.pipeline.is_waiting(),
        };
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
}
