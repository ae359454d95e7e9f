//! The server's [`Host`] implementation, which gives a connection's state machine access to the
//! core, the output buffer and the statistics.

use std::{
    sync::Arc,
    task::Waker,
    time::{Duration, Instant},
};

use pontoon_connection::{
    Host, RequestTimer,
    notify::{Portion, QueuedWrites},
    protocol::Status,
    pubsub,
    reply::Outcome,
    tracking::{Recipient, Tracking},
    transaction::Scanner,
};
use pontoon_kv::{ClusterMode, Command};
use pontoon_replica::Request;
use pontoon_resp::{Protocol, Sink, cluster::Slot, encode};
use tokio::sync::watch;

use super::{meter::Meter, output::Output};
use crate::{
    client::{
        command::{admin, is_subscriber},
        monitors::MONITOR_BYTES_MAX,
        service::Service,
        state::{ConnectionState, Replies},
    },
    core::{
        ClientHandle, Notice,
        admission::{Admission, PermitFuture},
        throttle::Delay,
    },
};

pub(super) struct ServerHost<'a> {
    pub(super) service: &'a Service,
    pub(super) core: ClientHandle,
    pub(super) state: ConnectionState,
    pub(super) output: Output,
    pub(super) meter: Meter,
    /// A large write that waits for its permit. Meanwhile, no further request is parsed.
    pub(super) large_write: Option<(u32, Request, PermitFuture)>,
    /// Set after a write to a throttled database. Meanwhile, no further request is parsed.
    pub(super) delay: Option<Delay>,
    /// See [`Host::has_input`].
    pub(super) has_input: bool,
    pub(super) notices: watch::Receiver<Notice>,
}

impl Host for ServerHost<'_> {
    type State = ConnectionState;

    fn state(&mut self) -> &mut ConnectionState {
        &mut self.state
    }

    fn submit(&mut self, number: u32, request: Request) {
        let admission = &self.service.admission;
        let throttle = self.service.core.throttle();
        let Some(bytes) = Admission::bytes_needed(&request) else {
            // A small write may be part of a chain, so the delay comes after it.
            if throttle.applies_to(&request) {
                self.delay = Some(throttle.delay(&request));
            }
            return self.core.add(number, request, None);
        };
        if !throttle.applies_to(&request)
            && let Some(permit) = admission.try_admit(bytes)
        {
            return self.core.add(number, request, Some(permit));
        }
        // The delay comes last, because the writes ahead of this one may trigger the throttle.
        let permit = admission.admit(bytes);
        let delay = throttle.delay(&request);
        let permit = Box::pin(async {
            let permit = permit.await?;
            delay.await;
            Some(permit)
        });
        let earlier = self.large_write.replace((number, request, permit));
        assert!(earlier.is_none(), "a write has overtaken one that waits for its permit");
    }

    fn has_batch(&self) -> bool {
        self.core.has_batch()
    }

    fn has_input(&self) -> bool {
        self.has_input
    }

    fn admit_burst(&mut self) -> bool {
        self.service.admission.admit_burst()
    }

    fn queued_writes(&self) -> Option<&Arc<QueuedWrites>> {
        Some(self.service.core.queued_writes())
    }

    fn scanner(&self) -> Scanner {
        self.state.transaction.scanner(self.state.database)
    }

    fn may_execute(&self, command: &Command) -> bool {
        let user = self.state.user.as_ref();
        user.is_some_and(|user| user.check(command.spec(), command.database(), command.args()).is_ok())
    }

    fn output(&mut self) -> &mut impl Sink {
        &mut self.output
    }

    fn output_bytes(&self) -> usize {
        self.output.len()
    }

    fn stalled_since(&mut self) -> Option<Instant> {
        self.output.stalled_since().map(Into::into)
    }

    fn protocol(&self) -> Protocol {
        self.state.protocol
    }

    fn tracking(&mut self) -> (&mut Tracking, Recipient) {
        let state = &mut self.state;
        let is_subscriber = is_subscriber(state);
        let is_proxied = state.proxy.is_some();
        (&mut state.tracking, Recipient { protocol: state.protocol, is_subscriber, is_proxied })
    }

    fn is_proxied(&self) -> bool {
        self.state.proxy.is_some()
    }

    fn is_strict(&self) -> bool {
        self.service.core.limits().cluster_mode == ClusterMode::Strict
    }

    fn owner(&self, slot: Slot) -> String {
        self.service.owner(slot)
    }

    fn status(&self) -> Option<Status> {
        self.state.is_router.then(|| self.service.status_for_proxies())
    }

    fn has_messages(&self) -> bool {
        self.state.subscription.as_ref().is_some_and(|subscription| subscription.has_messages())
    }

    fn encode_messages(&mut self, waker: &Waker, portion: Portion) -> Result<(), &'static str> {
        let state = &mut self.state;
        let output = &mut self.output;
        if let Some(subscription) = &mut state.subscription {
            match &mut state.proxy {
                None => pubsub::encode_messages(subscription, waker, state.protocol, portion, output)?,
                Some(proxy) => proxy.encode_messages(subscription, waker, state.protocol, portion, output)?,
            }
        }
        if let Some(monitor) = &state.monitor {
            let lines =
                monitor.take(waker).filter(|lines| lines.is_empty() || output.len() <= MONITOR_BYTES_MAX);
            let lines = lines.ok_or("the client is reading MONITOR output too slowly")?;
            output.text().extend_from_slice(lines.as_bytes());
        }
        Ok(())
    }

    fn movable_since(&self) -> Option<Instant> {
        self.state.endpoint()?;
        self.state.maintenance.as_ref().map(|wanted| wanted.at.into())
    }

    fn push_successor(&mut self) {
        if let Some(endpoint) = self.state.endpoint()
            && let Some(successor) = &self.notices.borrow().successor
            && let Some(push) = endpoint.push(successor)
        {
            encode(&push, Protocol::Resp3, &mut self.output);
        }
    }

    fn place(&self, places_max: u64) -> u64 {
        u64::from(self.core.id()) % (self.service.clients.len() as u64).clamp(1, places_max)
    }

    fn next_multiple(&self, interval: Duration, now: Instant) -> Instant {
        let elapsed = now.duration_since(self.service.started).as_nanos() % interval.as_nanos();
        now + interval - Duration::from_nanos(elapsed as u64)
    }

    fn request_timeout(&self) -> Duration {
        self.service.settings.request_timeout
    }

    fn wants_reply(&self) -> bool {
        self.state.replies == Replies::On
    }

    fn on_end(&mut self, timer: &RequestTimer, time: Option<Duration>, outcome: Outcome) {
        self.core.reactor.counters.on_answered(timer.command, time, outcome);
        let Some(time) = time else { return };
        self.meter.on_end(timer, time);
        if outcome != Outcome::Rejected
            && !timer.words.is_empty()
            && self.service.slow_log.admits(time)
            && *timer.command != admin::STATUS
        {
            let name = self.state.client.labels().name.clone();
            let trace = &self.service.core.metrics().trace;
            self.service.slow_log.add(timer, time, trace, self.state.client.address, name);
        }
    }

    fn on_error(&mut self, text: &str) {
        self.core.reactor.counters.on_error(text);
    }

    fn on_executed(&mut self, submitted: Instant) {
        self.state.on_executed(submitted.into());
    }

    fn on_disconnect(&mut self, reason: &str) {
        self.service.log_closed(self.state.client.address, reason);
    }
}
