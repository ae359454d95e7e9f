//! The proxy's I/O driver: a single thread with one task for the router and one per client.

mod admin;
mod client;
mod credentials;
mod generations;
mod handshake;
mod journal_directory;
mod journal_file;
mod links;
mod listener;
mod memory;
mod pipelines;
mod transports;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    io, net,
    os::unix::net::UnixStream,
    path::PathBuf,
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::Waker,
    time::Duration,
};

use pontoon_clerk::{
    ClerkOptions,
    machine::{Input, Output},
    transport::Transport,
};
use pontoon_net::{
    LogThrottle,
    tls::Acceptor,
    unauthenticated::{ACCEPTS_PER_YIELD, UnauthenticatedList},
};
use tokio::{
    sync::{Notify, oneshot},
    task::{JoinSet, LocalSet, spawn_local, yield_now},
    time::{Instant, sleep, sleep_until, timeout},
};
use tracing::{info, warn};

pub use self::listener::{Listener, bind_port};
use self::{
    generations::GenerationFile, journal_directory::JournalDirectory, memory::Memory, transports::Transports,
};
use crate::{
    Admission, PipelineLimits, RelayId, Router, Woken,
    relay::DRAIN_TIME_MAX,
    timing::{self, TICK},
};

/// Time limit for closing the sessions. It's short, because they expire anyway.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Pause after a connection couldn't be accepted, for example at the limit of open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A problem is logged once it has lasted for this many checks, at this interval.
const CHECKS_MIN: u32 = 4;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The configuration of a proxy.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The server addresses, the TLS settings for reaching them, and the proxy's own credentials.
    /// Clients authenticate separately, as their own users.
    pub clerk: ClerkOptions,
    /// How long a request waits for an available server before it fails. With `None`, requests wait
    /// until the cluster regains quorum.
    pub request_timeout: Option<Duration>,
    /// Maximum number of clients.
    pub connections_max: usize,
    /// Memory limit for all requests and replies, in bytes. When it is exceeded, the client using
    /// the most memory is disconnected.
    pub memory_bytes: usize,
    /// Whether the proxy splits `MGET` and the like: see [`Router::split_commands`].
    pub splits_commands: bool,
    /// When the short requests of many clients share a pipeline.
    pub pipelines: PipelineLimits,
    /// Whether to delay connecting to the servers until the first client arrives.
    pub is_lazy: bool,
    /// TLS for the clients of a TCP port, or `None` for plaintext.
    pub tls: Option<Arc<Acceptor>>,
    /// When to serve a client that uses neither a loopback address nor a Unix socket.
    pub remote_admission: Admission,
    /// How long the proxy keeps accepting clients after it's asked to stop, while `/readyz` fails.
    pub drain_delay: Duration,
    /// The directory for the journal, or `None` for a proxy that nothing restarts after a crash.
    pub runtime_dir: Option<PathBuf>,
}

impl Settings {
    /// The default `request_timeout`, which is longer than the servers' own timeout but shorter
    /// than the 5 s after which redis-py resends a request.
    pub const REQUEST_TIMEOUT: Duration = timing::REQUEST_TIMEOUT;
    /// The default `connections_max`.
    pub const CONNECTIONS_MAX: usize = 10_000;
    /// The default `memory_bytes`.
    pub const MEMORY_BYTES: usize = 1 << 30;
    /// The minimum `memory_bytes`, which fits the largest request that a cluster allows by default.
    pub const MEMORY_BYTES_MIN: usize = 256 << 20;

    /// Creates the default settings for these servers.
    pub fn new(clerk: ClerkOptions) -> Settings {
        Settings {
            clerk,
            request_timeout: Some(Settings::REQUEST_TIMEOUT),
            connections_max: Settings::CONNECTIONS_MAX,
            memory_bytes: Settings::MEMORY_BYTES,
            splits_commands: false,
            pipelines: PipelineLimits::default(),
            is_lazy: false,
            tls: None,
            remote_admission: Admission::IfLoginRequired,
            drain_delay: Duration::ZERO,
            runtime_dir: None,
        }
    }
}

/// How a proxy's drain has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shutdown {
    /// Every request was either answered or not executed.
    Drained,
    /// Some requests were still waiting for a server, so their outcome is unknown.
    TimedOut,
}

/// A running proxy: the state shared by the router task and the client tasks.
pub struct Proxy {
    settings: Settings,
    /// Time zero of the machines' clock.
    start: Instant,
    router: RefCell<Router>,
    memory: Memory,
    pipelines: pipelines::Shared,
    transports: Transports,
    unauthenticated: Arc<UnauthenticatedList>,
    /// Whether the proxy has been asked to stop. The drain follows after `drain_delay`.
    is_stopping: Cell<bool>,
    /// The time at which the proxy stopped accepting clients.
    drains_from: Cell<Option<Duration>>,
    /// Tells the unfinished handshakes that the drain has begun.
    draining: Notify,
    /// Limits the log lines about refused clients, which anyone can cause.
    refusal_log: LogThrottle,
    /// Separate from `refusal_log`, so that many failed logins can't hide a full proxy.
    login_log: LogThrottle,
    /// Wakes the task of each client.
    wakers: RefCell<BTreeMap<RelayId, Waker>>,
    /// Wakes the router's task.
    needed: Notify,
}

impl Proxy {
    /// Serves clients, and metrics on the `admin` port, on the calling thread until `stop`
    /// resolves. The proxy then [drains](crate::Relay::drain) its clients and waits up to the
    /// request timeout for outstanding replies.
    ///
    /// # Errors
    ///
    /// Fails if [`Settings::clerk`] is invalid or the runtime can't be created.
    pub fn run(
        listener: Listener,
        admin: Option<net::TcpListener>,
        settings: Settings,
        stop: impl Future<Output = ()>,
    ) -> io::Result<()> {
        // A write takes its place in the order of arrival only once it has been forwarded. While
        // this thread waits for its application's CPU, a read can pass through another proxy.
        pontoon_os::shorten_time_slice();
        Proxy::run_at(&listener.location(), || listener.register(), admin, settings, stop).map(drop)
    }

    /// Like [`run`](Proxy::run), but serves only the client at the other end of a socket pair. No
    /// port is opened, so other users of the machine can't reach the servers through this proxy.
    /// The servers list it under the host's name and `name`.
    ///
    /// # Errors
    ///
    /// See [`run`](Proxy::run).
    pub fn run_embedded(
        name: &str,
        client: UnixStream,
        settings: Settings,
        stop: impl Future<Output = ()>,
    ) -> io::Result<Shutdown> {
        Proxy::run_at(name, || listener::Acceptor::single(client), None, settings, stop)
    }

    /// `register` is called inside the runtime.
    fn run_at(
        location: &str,
        register: impl FnOnce() -> io::Result<listener::Acceptor>,
        admin: Option<net::TcpListener>,
        settings: Settings,
        stop: impl Future<Output = ()>,
    ) -> io::Result<Shutdown> {
        settings.clerk.check().map_err(io::Error::other)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let random = || getrandom::u64().map_err(|error| io::Error::other(error.to_string()));
        let secret = u128::from(random()?) << 64 | u128::from(random()?);
        let mut router = Router::new(settings.clerk.clone(), settings.request_timeout, random()?, secret);
        let host = pontoon_os::host_name().unwrap_or_default();
        router.set_name(format!("{host}/{}", location.trim_start_matches('/')));
        if settings.splits_commands {
            router.split_commands();
        }
        let journals = settings.runtime_dir.as_ref().and_then(|runtime_dir| {
            JournalDirectory::new(runtime_dir, location).map_err(|error| router.journal.fail(&error)).ok()
        });
        if let Some(directory) = &journals {
            journal_file::attach(directory, &mut router);
        }
        let proxy = Rc::new(Proxy {
            router: RefCell::new(router),
            memory: Memory::new(settings.memory_bytes),
            pipelines: pipelines::Shared::new(settings.pipelines),
            transports: Transports::default(),
            unauthenticated: Arc::default(),
            settings,
            start: Instant::now(),
            is_stopping: Cell::new(false),
            drains_from: Cell::new(None),
            draining: Notify::new(),
            refusal_log: LogThrottle::default(),
            login_log: LogThrottle::default(),
            wakers: RefCell::default(),
            needed: Notify::new(),
        });
        LocalSet::new().block_on(&runtime, async {
            if let Some(port) = admin {
                spawn_local(admin::serve(admin::register(port)?, proxy.clone()));
            }
            let generations = journals
                .clone()
                .map(|directory| GenerationFile::new(directory, &proxy.settings.clerk.servers));
            let upkeep = journals.map(|directory| spawn_local(proxy.clone().maintain_journals(directory)));
            let stop = async {
                stop.await;
                proxy.is_stopping.set(true);
                sleep(proxy.settings.drain_delay).await;
            };
            let shutdown = proxy.clone().serve(register()?, generations, stop).await;
            if let Some(upkeep) = upkeep {
                upkeep.abort();
            }
            let journal = &mut proxy.router.borrow_mut().journal;
            if journal.is_empty() {
                journal.discard();
            }
            Ok(shutdown)
        })
    }

    async fn serve(
        self: Rc<Proxy>,
        listener: listener::Acceptor,
        generations: Option<GenerationFile>,
        stop: impl Future<Output = ()>,
    ) -> Shutdown {
        let mut stop = pin!(stop);
        let mut clients = JoinSet::new();
        let (close, closed) = oneshot::channel::<()>();
        let mut unstarted = Some(self.clone().run_router(generations, closed));
        let mut router = unstarted.take_if(|_| !self.settings.is_lazy).map(spawn_local);
        let mut refusals = JoinSet::new();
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
                Ok(incoming)
                    if self.unauthenticated.make_room(clients.len(), self.settings.connections_max) =>
                {
                    clients.spawn_local(client::serve(self.clone(), id, incoming));
                }
                Ok(incoming) => incoming.refuse(&self, &mut refusals).await,
                Err(error) => {
                    warn!(%error, "cannot accept a client");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        for (id, incoming) in ids.zip(listener.close()) {
            clients.spawn_local(client::serve(self.clone(), id, incoming));
        }
        self.drains_from.set(Some(self.start.elapsed()));
        self.draining.notify_waiters();
        self.wake(Woken::All);
        let all_done = async {
            while clients.join_next().await.is_some() {}
            self.requeued().await;
        };
        let limit = self.settings.request_timeout.unwrap_or(Settings::REQUEST_TIMEOUT) + CLOSE_TIMEOUT;
        let drained = timeout(DRAIN_TIME_MAX + limit, all_done).await;
        if drained.is_err() && !clients.is_empty() {
            warn!(clients = clients.len(), "stopping while clients are still waiting for replies");
        }
        clients.shutdown().await;
        drop(timeout(CLOSE_TIMEOUT, self.requeued()).await);
        drop(close);
        if let Some(router) = router {
            drop(timeout(CLOSE_TIMEOUT, router).await);
        }
        drained.map_or(Shutdown::TimedOut, |()| Shutdown::Drained)
    }

    /// Waits until the router has settled all abandoned pops.
    async fn requeued(&self) {
        while self.router.borrow().requeues() > 0 {
            sleep(TICK).await;
        }
    }

    /// Drives the router until `close` ends, and the sessions are closed.
    async fn run_router(self: Rc<Proxy>, mut generations: Option<GenerationFile>, close: impl Future) {
        let mut transport = Transport::new(self.settings.clerk.clone());
        let mut close = pin!(close);
        let mut is_closing = false;
        spawn_local(self.clone().log_problems());
        spawn_local(self.clone().announce_id());
        spawn_local(credentials::watch(self.clone()));
        spawn_local(pipelines::run(self.clone()));
        let proxy = self.clone();
        spawn_local(async move { proxy.memory.review().await });
        loop {
            let wake_at = self.router.borrow().wake_at();
            let inputs = tokio::select! {
                // After a stall, process received bytes before timeouts.
                biased;
                inputs = transport.receive() => inputs,
                _ = &mut close, if !is_closing => vec![Input::Close],
                () = self.needed.notified() => vec![Input::Tick],
                () = sleep_until(self.start + wake_at) => vec![Input::Tick],
            };
            let mut router = self.router.borrow_mut();
            for mut input in inputs {
                if let Input::Lost(_, reason) = &mut input {
                    *reason = pontoon_net::tls::explain(&reason);
                }
                is_closing |= matches!(input, Input::Close);
                router.step(self.start.elapsed(), input);
            }
            if let Some(generations) = &mut generations {
                generations.merge(&mut router);
            }
            self.wake(router.take_woken());
            if router.outputs().into_iter().any(|output| transport.perform(output) == Some(Output::Closed)) {
                return;
            }
            transport.flush();
        }
    }

    /// Keeps the proxy's journal on disk, and recovers those of other proxies that end meanwhile.
    async fn maintain_journals(self: Rc<Proxy>, directory: JournalDirectory) {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.with_router(|router| {
                router.journal.repair();
                if !self.is_stopping.get() {
                    journal_file::inherit_orphans(&directory, router);
                }
            });
        }
    }

    /// Logs the proxy's id, and keeps the servers informed of it.
    async fn announce_id(self: Rc<Proxy>) {
        let mut is_logged = false;
        loop {
            if let Some(id) = self.router.borrow_mut().report_id()
                && !is_logged
            {
                info!(id, "`pontoon history` shows this proxy's writes under its id");
                is_logged = true;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Logs when a persistent problem starts and when it ends.
    async fn log_problems(self: Rc<Proxy>) {
        let mut problem_checks = 0;
        let mut warning_checks = 0;
        loop {
            sleep(CHECK_INTERVAL).await;
            let router = self.router.borrow();
            match debounce(&mut problem_checks, router.problem(self.start.elapsed())) {
                Some(Some(error)) => {
                    warn!(
                        error,
                        "requests are failing: check --servers, the credentials and `pontoon status`"
                    )
                }
                Some(None) => info!("the cluster is available again"),
                None => {}
            }
            match debounce(&mut warning_checks, router.failover_warning(self.start.elapsed())) {
                Some(Some(warning)) => warn!("{warning}"),
                Some(None) => info!("the proxy can fail over again"),
                None => {}
            }
        }
    }

    /// Reports a client that was refused or replaced because of the connection limit.
    fn on_full(&self) {
        self.router.borrow_mut().counts.refused_clients += 1;
        if self.refusal_log.allows("full") {
            warn!(
                connections_max = self.settings.connections_max,
                "max number of clients reached, refusing clients: raise --connections-max, or add a proxy"
            );
        }
    }

    /// Runs `work` with the router, then wakes any tasks that now have work to do.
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
            Woken::All => wakers.values().for_each(Waker::wake_by_ref),
            Woken::Only(ids) => ids.iter().filter_map(|id| wakers.get(id)).for_each(Waker::wake_by_ref),
        }
    }
}

/// Debounces a problem by counting the consecutive `checks` that found it. Returns `Some` only on a
/// transition: when the problem has just become persistent, or when a persistent problem has ended.
fn debounce(checks: &mut u32, problem: Option<String>) -> Option<Option<String>> {
    let before = *checks;
    *checks = if problem.is_some() { CHECKS_MIN.min(before + 1) } else { 0 };
    ((before == CHECKS_MIN) != (*checks == CHECKS_MIN)).then_some(problem)
}
