//! The proxy's thread: a task for the monitor, and one for each client.

mod client;
mod listener;
mod memory;

use std::{
    cell::{Cell, RefCell},
    io,
    pin::pin,
    rc::Rc,
    time::Duration,
};

use pontoon_clerk::{
    ClerkOptions,
    machine::{Input, Output},
    transport::Transport,
};
use tokio::{
    io::AsyncWriteExt,
    sync::{Notify, oneshot},
    task::{JoinSet, LocalSet, spawn_local},
    time::{Instant, sleep, sleep_until, timeout},
};
use tracing::{info, warn};

pub use self::listener::Listener;
use self::memory::Memory;
use crate::Monitor;

/// Time limit for closing the sessions. It's short, because they expire anyway.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Pause after a connection couldn't be accepted, for example at the limit of open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The servers and the limits of a proxy.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The servers, TLS toward them, and the proxy's own user. Clients log in as their own users.
    pub clerk: ClerkOptions,
    /// Time after which a request ends with an error, while no server serves.
    pub request_timeout: Duration,
    /// Maximum number of clients.
    pub connections_max: usize,
    /// Maximum memory of all requests and replies. Above that, the largest client is disconnected.
    pub memory_bytes: usize,
    /// Whether the proxy leaves the servers alone until its first client connects.
    pub is_lazy: bool,
}

impl Settings {
    /// Default of `request_timeout`. It's above the servers' own, and below the 5 s after which
    /// redis-py sends a request again.
    pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(4500);
    /// Default of `connections_max`.
    pub const CONNECTIONS_MAX: usize = 10_000;
    /// Default of `memory_bytes`.
    pub const MEMORY_BYTES: usize = 1 << 30;
    /// With less memory, the largest request that a cluster permits by default wouldn't fit.
    pub const MEMORY_BYTES_MIN: usize = 256 << 20;

    /// Creates the default settings for these servers.
    pub fn new(clerk: ClerkOptions) -> Settings {
        Settings {
            clerk,
            request_timeout: Settings::REQUEST_TIMEOUT,
            connections_max: Settings::CONNECTIONS_MAX,
            memory_bytes: Settings::MEMORY_BYTES,
            is_lazy: false,
        }
    }
}

/// The state that the tasks of a proxy share.
pub struct Proxy {
    settings: Settings,
    /// Time zero of the machines' clock.
    start: Instant,
    monitor: RefCell<Monitor>,
    memory: Memory,
    is_stopping: Cell<bool>,
    /// Wakes all clients, when the route has changed or the proxy stops.
    changed: Notify,
    /// Wakes the clients that lack a session, when the monitor has made a step.
    stepped: Notify,
    /// Wakes the monitor, when a client lacks a session.
    needed: Notify,
}

impl Proxy {
    /// Serves clients on the calling thread until `stop` ends. Then waits up to the request timeout
    /// for the replies to the requests in flight.
    ///
    /// # Errors
    ///
    /// [`Settings::clerk`] is invalid, or the system has no resources for a runtime.
    pub fn run(listener: Listener, settings: Settings, stop: impl Future<Output = ()>) -> io::Result<()> {
        settings.clerk.check().map_err(io::Error::other)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        // Without random numbers, all proxies begin with the same server.
        let monitor = Monitor::new(settings.clerk.clone(), getrandom::u64().unwrap_or_default());
        let proxy = Rc::new(Proxy {
            memory: Memory::new(settings.memory_bytes),
            settings,
            start: Instant::now(),
            monitor: RefCell::new(monitor),
            is_stopping: Cell::new(false),
            changed: Notify::new(),
            stepped: Notify::new(),
            needed: Notify::new(),
        });
        let served = LocalSet::new().block_on(&runtime, proxy.serve(listener, stop));
        // A lookup of a host name may hang.
        runtime.shutdown_background();
        served
    }

    async fn serve(self: Rc<Proxy>, listener: Listener, stop: impl Future<Output = ()>) -> io::Result<()> {
        let (listener, mut stop, mut clients) = (listener.register()?, pin!(stop), JoinSet::new());
        let (close, closed) = oneshot::channel::<()>();
        let mut unstarted = Some(self.clone().run_monitor(closed));
        let mut monitor = unstarted.take_if(|_| !self.settings.is_lazy).map(spawn_local);
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                Some(_) = clients.join_next() => continue,
                () = &mut stop => break,
            };
            monitor = monitor.or_else(|| unstarted.take().map(spawn_local));
            match accepted {
                Ok((reader, writer)) if clients.len() < self.settings.connections_max => {
                    clients.spawn_local(client::serve(self.clone(), reader, writer));
                }
                // A new socket has room for a line. An error means that the client is gone.
                Ok((_, mut writer)) => {
                    drop(writer.write_all(b"-ERR max number of clients reached\r\n").await)
                }
                Err(error) => {
                    warn!(%error, "cannot accept a client");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop(listener);
        self.is_stopping.set(true);
        self.changed.notify_waiters();
        let all_done = async { while clients.join_next().await.is_some() {} };
        if timeout(self.settings.request_timeout + CLOSE_TIMEOUT, all_done).await.is_err() {
            warn!(clients = clients.len(), "stopping although clients lack replies");
        }
        clients.shutdown().await;
        drop(close);
        if let Some(monitor) = monitor {
            drop(timeout(CLOSE_TIMEOUT, monitor).await);
        }
        Ok(())
    }

    /// Drives the monitor until `close` ends, and the sessions are closed.
    async fn run_monitor(self: Rc<Proxy>, close: impl Future) {
        let (mut transport, mut close) = (Transport::new(self.settings.clerk.clone()), pin!(close));
        let mut is_closing = false;
        loop {
            let wake_at = self.monitor.borrow().wake_at();
            let inputs = tokio::select! {
                inputs = transport.receive() => inputs,
                () = sleep_until(self.start + wake_at.unwrap_or_default()), if wake_at.is_some() => vec![Input::Tick],
                () = self.needed.notified() => vec![Input::Tick],
                _ = &mut close, if !is_closing => vec![Input::Close],
            };
            for input in inputs {
                is_closing |= matches!(input, Input::Close);
                if !self.step_monitor(input, &mut transport) {
                    return;
                }
            }
            transport.flush();
        }
    }

    /// Returns false once the monitor has closed.
    fn step_monitor(&self, input: Input, transport: &mut Transport) -> bool {
        let mut monitor = self.monitor.borrow_mut();
        let (route, had_error) = (monitor.route().cloned(), monitor.error().is_some());
        // A tick only asks for sessions. If that woke the clients, they would ask again at once.
        if matches!(input, Input::Reply(..)) {
            self.stepped.notify_waiters();
        }
        monitor.step(self.start.elapsed(), input);
        if let Some(new) = monitor.route().filter(|new| Some(*new) != route.as_ref()) {
            info!(server = new.name, "using server");
            self.changed.notify_waiters();
        }
        match (monitor.error(), had_error) {
            (Some(error), false) => {
                warn!(error, "requests fail: check --servers, the login, and `pontoon status`")
            }
            (None, true) => info!("the cluster serves again"),
            _ => {}
        }
        let mut outputs = monitor.outputs().into_iter();
        !outputs.any(|output| transport.perform(output, monitor.clerk()) == Some(Output::Closed))
    }
}
