//! Opens TCP connections to `host:port` addresses. This module needs the feature `connect`.
//!
//! Three common faults would otherwise cut a client off from a healthy server:
//!
//! - **A silent name server** delays every lookup by 5 s, which is longer than most callers wait.
//!   A lookup therefore outlives its caller, and its result is remembered. The remembered addresses
//!   are used only while a newer lookup is slow, so a name that has changed is normally followed at
//!   once.
//! - **A stopped or failing name server** makes lookups fail at once. The remembered addresses are
//!   used then, too, as in RFC 8767. Only the answer that the name doesn't exist removes them,
//!   because they may then belong to someone else.
//! - **An address that drops packets,** such as a firewalled IPv6 address, would use up the whole
//!   timeout. A name's addresses are therefore raced, as in RFC 8305 ("Happy Eyeballs").

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{self, SocketAddr},
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use tokio::{
    net::TcpStream,
    runtime,
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};

use crate::Address;

/// The usual limit for a lookup. It leaves time for the second name server, which resolvers ask if
/// the first one hasn't answered within 5 s.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A lookup that takes longer than this is slow, so the name's previous addresses are used.
const SLOW_LOOKUP: Duration = Duration::from_millis(250);

/// How long an address is tried before the next one joins the race.
const HEAD_START: Duration = Duration::from_millis(100);

/// Maximum number of remembered names. Beyond that, those without a running lookup are forgotten.
const NAMES_MAX: usize = 4096;

/// The dialer that uses the operating system's resolver, shared by the whole process.
pub static DIALER: Dialer = Dialer::new(look_up);

/// Opens connections, and remembers the addresses of each name.
#[derive(Debug)]
pub struct Dialer {
    look_up: fn(&str) -> io::Result<Vec<SocketAddr>>,
    names: Mutex<BTreeMap<String, Name>>,
}

#[derive(Debug, Clone, Default)]
struct Name {
    /// The result of the latest successful lookup, unless the name has been removed since.
    known: Option<Vec<SocketAddr>>,
    /// The running lookup. All callers share it, so that their retries don't pile up threads.
    lookup: Option<Lookup>,
}

#[derive(Debug, Clone)]
struct Lookup {
    started: Instant,
    result: watch::Receiver<Option<Result<Vec<SocketAddr>, String>>>,
}

impl Dialer {
    /// Creates a dialer that resolves `host:port` with `look_up`, which may block. It must fail
    /// with [`ErrorKind::NotFound`] if and only if the name doesn't exist.
    pub const fn new(look_up: fn(&str) -> io::Result<Vec<SocketAddr>>) -> Dialer {
        Dialer { look_up, names: Mutex::new(BTreeMap::new()) }
    }

    /// Connects to `host:port`. It waits up to `lookup_timeout` for the host's addresses, and then
    /// up to `connect_timeout` for one of them to accept.
    ///
    /// # Errors
    ///
    /// Fails with a message that names DNS, or each address that a name has led to. The error's
    /// kind is [`ErrorKind::ConnectionRefused`] if any address has refused the connection.
    pub async fn connect(
        &'static self,
        address: &str,
        lookup_timeout: Duration,
        connect_timeout: Duration,
    ) -> io::Result<TcpStream> {
        match address.parse() {
            Ok(literal) => attempt(literal, Instant::now() + connect_timeout).await,
            Err(_) => race(self.resolve(address, lookup_timeout).await?, connect_timeout).await,
        }
    }

    /// Like [`connect`](Dialer::connect) with [`LOOKUP_TIMEOUT`], for blocking code.
    ///
    /// # Errors
    ///
    /// See [`connect`](Dialer::connect).
    ///
    /// # Panics
    ///
    /// Panics if it's called from async code.
    pub fn connect_blocking(&'static self, address: &str, timeout: Duration) -> io::Result<net::TcpStream> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let stream = runtime.block_on(self.connect(address, LOOKUP_TIMEOUT, timeout))?.into_std()?;
        stream.set_nonblocking(false)?;
        Ok(stream)
    }

    /// Starts to resolve a name in the background, unless its addresses are known. A client that
    /// tries several servers in turn then waits for a slow name server only once.
    pub fn prefetch(&'static self, address: &str) {
        let is_known = self.names().get(address).is_some_and(|name| name.known.is_some());
        if !is_known && address.parse::<SocketAddr>().is_err() {
            // `connect` reports any error.
            drop(self.start_lookup(address));
        }
    }

    /// Returns the addresses of `host:port`, for a client that opens its own connections.
    ///
    /// # Errors
    ///
    /// Fails if the name doesn't exist, or if the lookup fails or takes longer than `limit` and no
    /// earlier addresses are known.
    pub async fn resolve(&'static self, address: &str, limit: Duration) -> io::Result<Vec<SocketAddr>> {
        let (mut lookup, known) = self.start_lookup(address)?;
        let mut deadline = Instant::now() + limit;
        if known.is_some() {
            deadline = deadline.min(lookup.started + SLOW_LOOKUP);
        }
        let finished = timeout_at(deadline, lookup.result.wait_for(Option::is_some)).await;
        match finished.ok().and_then(Result::ok).and_then(|result| result.clone()) {
            Some(result) => result.map_err(|error| io::Error::other(format!("DNS: {error}"))),
            None => known.ok_or_else(|| {
                io::Error::new(ErrorKind::TimedOut, "DNS: no answer in time (check the name servers)")
            }),
        }
    }

    /// Starts a lookup unless one is running. Returns it, and the previous lookup's addresses.
    fn start_lookup(&'static self, address: &str) -> io::Result<(Lookup, Option<Vec<SocketAddr>>)> {
        let mut names = self.names();
        if names.len() >= NAMES_MAX {
            names.retain(|_, name| name.lookup.is_some());
        }
        let name = names.entry(address.to_string()).or_default();
        if let Some(running) = &name.lookup {
            return Ok((running.clone(), name.known.clone()));
        }
        let (sender, result) = watch::channel(None);
        let address = address.to_string();
        // A runtime would wait for its own blocking threads when it ends.
        thread::Builder::new().name("pontoon-lookup".into()).spawn(move || {
            let result = (self.look_up)(&address);
            let mut names = self.names();
            let name = names.entry(address).or_default();
            name.lookup = None;
            match &result {
                Ok(addresses) => name.known = Some(addresses.clone()),
                Err(error) if error.kind() == ErrorKind::NotFound => name.known = None,
                Err(_) => {}
            }
            sender.send_replace(Some(result.or_else(|error| name.known.clone().ok_or(error.to_string()))));
        })?;
        let lookup = name.lookup.insert(Lookup { started: Instant::now(), result }).clone();
        Ok((lookup, name.known.clone()))
    }

    fn names(&self) -> MutexGuard<'_, BTreeMap<String, Name>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Asks the operating system's resolver.
fn look_up(address: &str) -> io::Result<Vec<SocketAddr>> {
    let Address { host, port } = Address::parse(address)
        .ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, "the address must have the form HOST:PORT"))?;
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    let found = getaddrinfo(Some(host), Some(&port.to_string()), Some(hints)).map_err(|error| match error
        .kind()
    {
        LookupErrorKind::NoName | LookupErrorKind::NoData => io::Error::new(ErrorKind::NotFound, error),
        _ => io::Error::other(error),
    })?;
    found.map(|entry| Ok(entry?.sockaddr)).collect()
}

/// Returns the first connection that opens. Each attempt starts when the previous one has failed or
/// used up its head start.
async fn race(addresses: Vec<SocketAddr>, limit: Duration) -> io::Result<TcpStream> {
    let deadline = Instant::now() + limit;
    // However many addresses there are, the last one gets half of the time.
    let head_start = HEAD_START.min(limit / 2 / addresses.len().max(1) as u32);
    let mut waiting = addresses.into_iter();
    let mut attempts = JoinSet::new();
    let mut failures = Vec::new();
    let mut kind = ErrorKind::NotFound;
    loop {
        if let Some(address) = waiting.next() {
            attempts.spawn(async move { (address, attempt(address, deadline).await) });
        }
        let Ok(ended) = timeout(head_start, attempts.join_next()).await else { continue };
        match ended.transpose()? {
            Some((_, Ok(stream))) => return Ok(stream),
            Some((address, Err(error))) => {
                if kind != ErrorKind::ConnectionRefused {
                    kind = error.kind();
                }
                failures.push(format!("{address}: {error}"));
            }
            None if failures.is_empty() => return Err(io::Error::new(kind, "DNS: the name has no address")),
            None => return Err(io::Error::new(kind, failures.join(", "))),
        }
    }
}

async fn attempt(address: SocketAddr, deadline: Instant) -> io::Result<TcpStream> {
    let connected = timeout_at(deadline, TcpStream::connect(address)).await;
    connected.unwrap_or_else(|_| Err(io::Error::new(ErrorKind::TimedOut, "connection attempt timed out")))
}
