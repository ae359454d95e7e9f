//! The simulator's side of a connection's state machine.

use std::{sync::Arc, task::Waker, time::Duration};

use pontoon_connection::{
    Host,
    notify::{Portion, QueuedWrites},
    protocol::Status,
    pubsub,
    tracking::{Recipient, Tracking},
    transaction::Scanner,
};
use pontoon_replica::Request;
use pontoon_resp::{Protocol, Sink, cluster::Slot};

use super::{PLACES, SimHost, State};

impl Host for SimHost {
    type State = State;

    fn state(&mut self) -> &mut State {
        &mut self.state
    }

    fn submit(&mut self, number: u32, request: Request) {
        self.batch.push((number, request));
    }

    fn has_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    fn queued_writes(&self) -> Option<&Arc<QueuedWrites>> {
        Some(&self.state.queued_writes)
    }

    fn scanner(&self) -> Scanner {
        self.state.transaction.scanner(self.state.database)
    }

    fn output(&mut self) -> &mut impl Sink {
        &mut self.output
    }

    fn output_bytes(&self) -> usize {
        self.output.len()
    }

    fn protocol(&self) -> Protocol {
        self.state.protocol
    }

    fn tracking(&mut self) -> (&mut Tracking, Recipient) {
        let State { tracking, protocol, proxy, subscription, .. } = &mut self.state;
        let (is_subscriber, is_proxied) = (!subscription.is_empty(), proxy.is_some());
        (tracking, Recipient { protocol: *protocol, is_subscriber, is_proxied })
    }

    fn is_proxied(&self) -> bool {
        self.state.proxy.is_some()
    }

    fn owner(&self, slot: Slot) -> String {
        self.state.topology.address_of(slot).unwrap_or_default().to_string()
    }

    fn status(&self) -> Option<Status> {
        self.state.status
    }

    fn has_messages(&self) -> bool {
        self.state.subscription.has_messages()
    }

    fn encode_messages(&mut self, waker: &Waker, portion: Portion) -> Result<(), &'static str> {
        let (subscription, output) = (&mut self.state.subscription, &mut self.output);
        match &mut self.state.proxy {
            None => pubsub::encode_messages(subscription, waker, Protocol::Resp2, portion, output)?,
            Some(proxy) => proxy.encode_messages(subscription, waker, Protocol::Resp2, portion, output)?,
        }
        // A real connection runs again after each write.
        if subscription.has_messages() {
            waker.wake_by_ref();
        }
        Ok(())
    }

    fn place(&self, places_max: u64) -> u64 {
        u64::from(self.id) % places_max.min(PLACES)
    }

    fn request_timeout(&self) -> Duration {
        self.request_timeout
    }
}
