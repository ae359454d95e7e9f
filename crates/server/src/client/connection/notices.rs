//! Sends the client away while the server is out of service.
//!
//! A subscriber, a client that waits for data, and one whose request fails leave at once. An idle
//! client loses nothing in a short outage, so it may stay for one more request timeout.

use std::time::Duration;

use pontoon_kv::registry::{FOR_SUBSCRIBERS, PUBSUB};
use tokio::{sync::watch, time::Instant};

use super::Connection;
use crate::{client::command::is_subscriber, core::Notice};

/// A client that has connected to a server that is out of service may stay for this long. That's
/// enough for an operator's command.
const VISIT_TIME: Duration = Duration::from_secs(1);

/// A connection's view of its server's [`Notice`].
pub(super) struct Notices {
    receiver: watch::Receiver<Notice>,
    /// The time at which the connection stops. Set while the server is out of service.
    pub(super) stop_at: Option<Instant>,
}

impl Notices {
    pub(super) fn new(receiver: watch::Receiver<Notice>) -> Notices {
        let stop_at = receiver.borrow().is_out_of_service.then(|| Instant::now() + VISIT_TIME);
        Notices { receiver, stop_at }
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
        let Notices { receiver, stop_at } = &mut self.notices;
        if !receiver.has_changed().unwrap_or(false) {
            return;
        }
        let is_out = receiver.borrow_and_update().is_out_of_service;
        *stop_at =
            is_out.then(|| stop_at.unwrap_or(Instant::now() + self.host.service.settings.request_timeout));
        self.machine.set_out_of_service(is_out);
        if is_out && is_subscriber(&self.host.state) {
            self.machine.stop();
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
