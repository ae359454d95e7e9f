//! Delivers rare events to a connection: shutdown, `CLIENT KILL`, eviction, ACL changes and changes
//! to the server's [`Notice`].
//!
//! These events share one waker with tasks and pub/sub messages. Their futures live as long as the
//! connection and are polled only after a wakeup, so they add no per-request cost.

use std::{
    future::pending,
    io,
    pin::Pin,
    sync::atomic::Ordering,
    task::{Context, Poll, Waker},
};

use pontoon_connection::Host;
use tokio::{io::AsyncRead, sync::watch, time::Instant};

use super::{Connection, evicted};
use crate::{
    client::permissions,
    core::{Notice, memory::Evicted},
};

/// The futures of the signals that haven't come yet.
pub(super) struct Signals {
    futures: Vec<Pin<Box<dyn Future<Output = Signal> + Send>>>,
    waker: Waker,
}

enum Signal {
    /// Clients use too much memory.
    Evicted(Evicted),
    /// A new connection takes the place of this one, which hadn't authenticated.
    Replaced,
    Killed,
    Stop,
}

impl Signals {
    pub(super) fn new(connection: &Connection<'_>, stop: watch::Receiver<bool>) -> Signals {
        let mut signals = Signals { futures: Vec::new(), waker: connection.interrupt.clone().into() };
        let client = connection.host.state.client.clone();
        signals.add(connection.memory.evicted(), Signal::Evicted);
        signals.add(async move { client.killed().await }, |()| Signal::Killed);
        signals.add(stopped(stop), |()| Signal::Stop);
        if let Some(unauthenticated) = &connection.unauthenticated {
            signals.add(unauthenticated.evicted(), |()| Signal::Replaced);
        }
        signals.futures.push(Box::pin(follow(connection.host.notices.clone())));
        signals.futures.push(Box::pin(follow(connection.host.state.users.clone())));
        signals
    }

    fn add<T: 'static>(&mut self, future: impl Future<Output = T> + Send + 'static, signal: fn(T) -> Signal) {
        self.futures.push(Box::pin(async move { signal(future.await) }));
    }

    fn poll(&mut self) -> Vec<Signal> {
        let mut context = Context::from_waker(&self.waker);
        let mut signals = Vec::new();
        self.futures.retain_mut(|future| {
            let Poll::Ready(signal) = future.as_mut().poll(&mut context) else { return true };
            signals.push(signal);
            false
        });
        signals
    }
}

impl Connection<'_> {
    /// Passes the events since the last call to the machine.
    pub(super) async fn apply_signals(
        &mut self,
        signals: &mut Signals,
        reader: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<()> {
        let signals = if self.interrupt.take() { signals.poll() } else { Vec::new() };
        // These changes apply to the very next request, even if the waker hasn't been called yet.
        if self.host.notices.has_changed().unwrap_or(false) {
            self.on_notice();
        }
        if self.host.state.users.has_changed().unwrap_or(false) {
            self.on_users_changed();
        }
        for signal in signals {
            match signal {
                Signal::Evicted(evicted) => {
                    self.host.service.statistics.evicted_clients.fetch_add(1, Ordering::Relaxed);
                    self.host.on_disconnect(&evicted.to_string());
                    self.input.buffer = Default::default();
                    match self.multiplexed {
                        Some(_) => self.machine.evict(),
                        None => self.machine.close_abruptly(),
                    }
                }
                Signal::Replaced if self.unauthenticated.is_some() => return Err(evicted()),
                Signal::Replaced => {}
                Signal::Killed => self.machine.close_abruptly(),
                Signal::Stop => {
                    // The requests in the socket get a refusal, too.
                    self.read_arrived(reader).await?;
                    self.machine.on_stop(&mut self.host, Instant::now().into_std());
                }
            }
        }
        Ok(())
    }

    fn on_notice(&mut self) {
        let Notice { outage, successor } = self.host.notices.borrow_and_update().clone();
        self.machine.on_outage(outage, &mut self.host, Instant::now().into_std());
        if successor.is_some() {
            self.machine.on_successor();
        }
    }

    /// Applies changed permissions to this open connection.
    fn on_users_changed(&mut self) {
        let state = &mut self.host.state;
        let before = state.user.clone();
        let may_stay = state.update_permissions(self.host.service);
        let keeps_permissions = || {
            may_stay
                && before.as_deref().map(permissions::rules) == state.user.as_deref().map(permissions::rules)
        };
        if self.machine.has_blocking_task() && !keeps_permissions() {
            // The client will reconnect, and send its command again. Then the new permissions
            // apply.
            self.host.on_disconnect("the client's permissions changed while it was blocked");
            self.machine.close();
        }
        if !may_stay {
            self.machine.dismiss();
        }
    }
}

/// Waits until the server stops. It has also stopped if it has dropped the sender.
pub(super) async fn stopped(mut stop: watch::Receiver<bool>) {
    drop(stop.wait_for(|stop| *stop).await);
}

/// Calls the waker at each change of a value, and never ends.
async fn follow<T>(mut receiver: watch::Receiver<T>) -> Signal {
    while receiver.changed().await.is_ok() {}
    pending().await
}
