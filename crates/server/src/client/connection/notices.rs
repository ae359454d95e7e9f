//! Sends the client away while the server is out of service, or before it stops.
//!
//! In an outage, a subscriber, a client that waits for data, and one whose request fails leave at
//! once. An idle client loses nothing in a short outage, so it may stay for a request timeout.

use std::time::Duration;

use pontoon_kv::registry::{FOR_SUBSCRIBERS, PUBSUB};
use pontoon_wire::resp::{Protocol, encode};
use tokio::{sync::watch, time::Instant};

use super::Connection;
use crate::{client::command::is_subscriber, core::Notice};

/// A client that has connected to a server that is out of service may stay for this long. That's
/// enough for an operator's command.
const VISIT_TIME: Duration = Duration::from_secs(1);

/// A client gets `MOVING` at the earliest this long after it has asked for it. A library can't move
/// a connection before its handshake has ended.
const HANDSHAKE_TIME: Duration = Duration::from_millis(200);

/// A connection's view of its server's [`Notice`].
pub(super) struct Notices {
    receiver: watch::Receiver<Notice>,
    /// The time at which the connection stops. Set while the server is out of service.
    pub(super) stop_at: Option<Instant>,
    /// Whether the notice has a successor that the client doesn't know yet.
    has_successor: bool,
}

impl Notices {
    pub(super) fn new(receiver: watch::Receiver<Notice>) -> Notices {
        let stop_at = receiver.borrow().outage.map(|_| Instant::now() + VISIT_TIME);
        Notices { receiver, stop_at, has_successor: false }
    }

    /// Returns a future that ends when there's an unseen notice. One such future lasts for many
    /// requests, which is cheaper than a new one for each.
    pub(super) fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut receiver = self.receiver.clone();
        async move { receiver.changed().await.expect("a connection has a handle on the core") }
    }
}

impl Connection<'_> {
    /// Applies the server's notice, if it has changed.
    pub(super) fn check_notice(&mut self) {
        let Notices { receiver, stop_at, has_successor } = &mut self.notices;
        if !receiver.has_changed().unwrap_or(false) {
            return;
        }
        let Notice { outage, successor } = receiver.borrow_and_update().clone();
        *has_successor = successor.is_some();
        *stop_at =
            outage.map(|_| stop_at.unwrap_or(Instant::now() + self.host.service.settings.request_timeout));
        self.machine.set_outage(outage);
        if outage.is_some() && is_subscriber(&self.host.state) {
            self.machine.stop();
        }
    }

    /// The time at which [`Connection::push_successor`] must be called.
    pub(super) fn push_at(&self) -> Option<Instant> {
        let state = &self.host.state;
        let is_due = self.notices.has_successor && !self.machine.is_closing() && state.endpoint().is_some();
        state.maintenance.as_ref().filter(|_| is_due).map(|wanted| wanted.at + HANDSHAKE_TIME)
    }

    /// Tells the client to move to another server.
    pub(super) fn push_successor(&mut self) {
        self.notices.has_successor = false;
        let successor = self.notices.receiver.borrow().successor.clone();
        if let Some(push) =
            self.host.state.endpoint().zip(successor).and_then(|(wanted, to)| wanted.push(&to))
        {
            encode(&push, Protocol::Resp3, &mut self.host.output);
        }
    }

    /// Whether the latest request is about subscriptions, and the server is out of service. Then
    /// the connection closes without a reply: a library that renews its subscriptions after a
    /// reconnect has nobody to pass an error to.
    pub(super) fn subscribes_out_of_service(&self) -> bool {
        let command = self.host.state.command;
        self.notices.stop_at.is_some() && command.has(PUBSUB) && command.has(FOR_SUBSCRIBERS)
    }
}
