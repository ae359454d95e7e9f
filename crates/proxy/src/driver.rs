//! The proxy's thread: a task for the router, and one for each client.

mod admin;
mod client;
mod listener;
mod memory;
mod transports;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    io, net,
    pin::pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use pontoon_clerk::{
    ClerkOptions,
    machine::{Input, Output},
    transport::Transport,
};
use pontoon_net::unauthenticated::{ACCEPTS_PER_YIELD, UnauthenticatedList};
use tokio::{
    io::AsyncWriteExt,
    sync::{Notify, oneshot},
    task::{JoinSet, LocalSet, spawn_local, yield_now},
    time::{Instant, sleep, sleep_until, timeout},
};
use tracing::{info, warn};

pub use self::listener::{Listener, bind_port};
use self::{memory::Memory, transports::Transports};
use crate::{RelayId, Router, Woken, relay::DRAIN_TIME_MAX, timing::TICK};

/// Time limit for closing the sessions. It's short, because they expire anyway.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Pause after a connection couldn't be accepted, for example at the limit of open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A problem is logged once it has lasted for this many checks, at this interval.
const CHECKS_MIN: u32 = 4;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The servers and the limits of a proxy.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The servers, TLS toward them, and the proxy's own user. Clients log in as their own users.
    pub clerk: ClerkOptions,
    /// Time after which a request ends with an error, while no server serves. `None`: requests wait
    /// until a majority is back.
    pub request_timeout: Option<Duration>,
    /// Maximum number of clients.
    pub connections_max: usize,
    /// Maximum memory of all requests and replies. Above that, the largest client is disconnected.
    pub memory_bytes: usize,
    /// Whether the proxy splits `MGET` and the like: see [`Router::split_commands`].
    pub splits_commands: bool,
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
            request_timeout: Some(Settings::REQUEST_TIMEOUT),
            connections_max: Settings::CONNECTIONS_MAX,
            memory_bytes: Settings::MEMORY_BYTES,
            splits_commands: false,
            is_lazy: false,
        }
    }
}

/// The state that the tasks of a proxy share.
pub struct Proxy {
    settings: Settings,
    /// Time zero of the machines' clock.
    start: Instant,
    router: RefCell<Router>,
    memory: Memory,
    transports: Transports,
    unauthenticated: Arc<UnauthenticatedList>,
    /// The time at which the proxy was asked to stop.
    drains_from: Cell<Option<Duration>>,
    /// Wakes the task of each client.
    wakers: RefCell<BTreeMap<RelayId, Rc<Notify>>>,
    /// Wakes the router's task.
    needed: Notify,
}

impl Proxy {
    /// Serves clients on the calling thread until `stop` ends, and metrics on the `admin` port.
    /// Then [drains](crate::Relay::drain) the clients, and waits up to the request timeout for the
    /// replies to the requests in flight.
    ///
    /// # Errors
    ///
    /// [`Settings::clerk`] is invalid, or the system has no resources for a runtime.
    pub fn run(
        listener: Listener,
        admin: Option<net::TcpListener>,
        settings: Settings,
        stop: impl Future<Output = ()>,
    ) -> io::Result<()> {
        settings.clerk.check().map_err(io::Error::other)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let random = || getrandom::u64().map_err(|error| io::Error::other(error.to_string()));
        let secret = u128::from(random()?) << 64 | u128::from(random()?);
        let mut router = Router::new(settings.clerk.clone(), settings.request_timeout, random()?, secret);
        router.set_name(listener.name());
        if settings.splits_commands {
            router.split_commands();
        }
        let proxy = Rc::new(Proxy {
            router: RefCell::new(router),
            memory: Memory::new(settings.memory_bytes),
            transports: Transports::default(),
            unauthenticated: Arc::default(),
            settings,
            start: Instant::now(),
            drains_from: Cell::new(None),
            wakers: RefCell::default(),
            needed: Notify::new(),
        });
        let served = LocalSet::new().block_on(&runtime, async {
            if let Some(port) = admin {
                spawn_local(admin::serve(admin::register(port)?, proxy.clone()));
            }
            proxy.serve(listener, stop).await
        });
        // A lookup of a host name may hang.
        runtime.shutdown_background();
        served
    }

    async fn serve(self: Rc<Proxy>, listener: Listener, stop: impl Future<Output = ()>) -> io::Result<()> {
        let (listener, mut stop, mut clients) = (listener.register()?, pin!(stop), JoinSet::new());
        let (close, closed) = oneshot::channel::<()>();
        let mut unstarted = Some(self.clone().run_router(closed));
        let mut router = unstarted.take_if(|_| !self.settings.is_lazy).map(spawn_local);
        let mut ids = (0..).map(RelayId);
        for id in &mut ids {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                Some(_) = clients.join_next() => continue,
                () = &mut stop => break,
            };
            router = router.or_else(|| unstarted.take().map(spawn_local));
            if id.0 % ACCEPTS_PER_YIELD as u64 == 0 {
                yield_now().await;
            }
            while clients.try_join_next().is_some() {}
            match accepted {
                Ok((reader, writer))
                    if self.unauthenticated.make_room(clients.len(), self.settings.connections_max) =>
                {
                    clients.spawn_local(client::serve(self.clone(), id, reader, writer));
                }
                Ok((_, mut writer)) => {
                    self.router.borrow_mut().counts.refused_clients += 1;
                    // A new socket has room for a line. An error means that the client is gone.
                    drop(writer.write_all(b"-ERR max number of clients reached\r\n").await);
                }
                Err(error) => {
                    warn!(%error, "cannot accept a client");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        for (id, (reader, writer)) in ids.zip(listener.close()) {
            clients.spawn_local(client::serve(self.clone(), id, reader, writer));
        }
        self.drains_from.set(Some(self.start.elapsed()));
        self.wake(Woken::All);
        let all_done = async {
            while clients.join_next().await.is_some() {}
            self.requeued().await;
        };
        let limit = self.settings.request_timeout.unwrap_or(Settings::REQUEST_TIMEOUT) + CLOSE_TIMEOUT;
        if timeout(DRAIN_TIME_MAX + limit, all_done).await.is_err() && !clients.is_empty() {
            warn!(clients = clients.len(), "stopping although clients lack replies");
        }
        clients.shutdown().await;
        drop(timeout(CLOSE_TIMEOUT, self.requeued()).await);
        drop(close);
        if let Some(router) = router {
            drop(timeout(CLOSE_TIMEOUT, router).await);
        }
        Ok(())
    }

    /// Waits until the router has settled all abandoned pops.
    async fn requeued(&self) {
        while self.router.borrow().requeues() > 0 {
            sleep(TICK).await;
        }
    }

    /// Drives the router until `close` ends, and the sessions are closed.
    async fn run_router(self: Rc<Proxy>, close: impl Future) {
        let (mut transport, mut close) = (Transport::new(self.settings.clerk.clone()), pin!(close));
        let mut is_closing = false;
        spawn_local(self.clone().log_problems());
        loop {
            let wake_at = self.router.borrow().wake_at();
            let inputs = tokio::select! {
                // After a stall, the bytes that have arrived count before the timeouts.
                biased;
                inputs = transport.receive() => inputs,
                _ = &mut close, if !is_closing => vec![Input::Close],
                () = self.needed.notified() => vec![Input::Tick],
                () = sleep_until(self.start + wake_at) => vec![Input::Tick],
            };
            let mut router = self.router.borrow_mut();
            for input in inputs {
                is_closing |= matches!(input, Input::Close);
                router.step(self.start.elapsed(), input);
            }
            self.wake(router.take_woken());
            if router.outputs().into_iter().any(|output| transport.perform(output) == Some(Output::Closed)) {
                return;
            }
            transport.flush();
        }
    }

    /// Logs the beginning and the end of each problem that lasts.
    async fn log_problems(self: Rc<Proxy>) {
        let (mut failing, mut alone) = (0, 0);
        loop {
            sleep(CHECK_INTERVAL).await;
            let router = self.router.borrow();
            match lasting(&mut failing, router.problem(self.start.elapsed())) {
                Some(Some(error)) => {
                    warn!(error, "requests fail: check --servers, the login, and `pontoon status`")
                }
                Some(None) => info!("the cluster serves again"),
                None => {}
            }
            match lasting(&mut alone, router.failover_warning(self.start.elapsed())) {
                Some(Some(warning)) => warn!("{warning}"),
                Some(None) => info!("the proxy can fail over again"),
                None => {}
            }
        }
    }

    /// Lends the router to a relay, and wakes the tasks that this gives work.
    fn with_router<T>(&self, work: impl FnOnce(&mut Router) -> T) -> T {
        let mut router = self.router.borrow_mut();
        let result = work(&mut router);
        self.wake(router.take_woken());
        if router.is_needed() {
            self.needed.notify_one();
        }
        result
    }

    fn wake(&self, woken: Woken) {
        let wakers = self.wakers.borrow();
        match woken {
            Woken::All => wakers.values().for_each(|waker| waker.notify_one()),
            Woken::Only(ids) => {
                ids.iter().filter_map(|id| wakers.get(id)).for_each(|waker| waker.notify_one())
            }
        }
    }
}

/// Counts the consecutive `checks` that have found a problem. Returns the result of this check if
/// the problem has just lasted long enough, or if it has ended after that.
fn lasting(checks: &mut u32, problem: Option<String>) -> Option<Option<String>> {
    let before = *checks;
    *checks = if problem.is_some() { CHECKS_MIN.min(before + 1) } else { 0 };
    ((before == CHECKS_MIN) != (*checks == CHECKS_MIN)).then_some(problem)
}
