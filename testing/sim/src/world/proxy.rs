//! The real proxy's state machines, between the [applications](super::applications) and the
//! servers' [connections](super::connections).
//!
//! Bytes between the proxy and a server take time, may stall for seconds, and may be lost when the
//! connection breaks. A server learns late that the proxy has left a connection. Until then, it
//! executes the requests that arrive, and takes data for a blocking command.

mod addresses;
mod failovers;
mod memory;
mod pipelines;
mod random_runs;
mod redirects;
mod restarts;
mod retrying_clients;
mod sockets;
mod timed_clients;
mod transports;
mod visitors;
mod wires;
mod zones;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use pontoon_clerk::{
    ClerkOptions,
    machine::{self as clerk, Input, Output},
};
use pontoon_connection::protocol::{Envelope, Role, Status};
use pontoon_net::multiplexer::Side;
use pontoon_proxy::{LinkEnd, Pipelines, Relay, RelayId, Router, Settings, Woken};
use pontoon_resp::{Parsed, ReplyParser, RequestLimits, RequestParser, encode_request};

pub(super) use self::addresses::describe;
pub(super) use self::transports::Transports;
pub(super) use self::visitors::OTHER_HOST;
pub use self::{addresses::AddressFault, retrying_clients::Library, timed_clients::TimedLoad};
use self::{
    addresses::Listener,
    failovers::PROBE,
    memory::MemoryEvent,
    restarts::{Phase, RestartEvent},
    retrying_clients::RetryingClient,
    sockets::Socket,
    timed_clients::TimedClient,
    visitors::Visitors,
};
use super::{
    Event, World,
    connections::{Connection, ConnectionId},
};
use crate::{cluster::Server, time::MS, trace::trace};

/// Room for thousands of sessions.
const JOURNAL_WORDS: usize = 16 << 10;

#[derive(Debug)]
pub(super) struct Proxy {
    settings: Settings,
    /// Whether the user `default` has a password.
    needs_login: bool,
    /// See [`random_runs`].
    is_calm: bool,
    router: Router,
    /// The memory that survives a restart or a crash.
    journal: Arc<[AtomicU64]>,
    /// Number of this router's requeues that have found another type, so that they had to fail.
    wrong_type_requeues: u64,
    /// The time of the router's next scheduled tick.
    ticks_at: u64,
    pipelines: Pipelines,
    /// The time of the pipelines' next scheduled step.
    pipelines_at: u64,
    /// The relay of each connected application, and the time of its next scheduled step.
    relays: BTreeMap<usize, (Relay, u64)>,
    sockets: BTreeMap<usize, Socket>,
    /// The proxy's open connections to servers.
    wires: BTreeMap<ConnectionId, Wire>,
    /// The fault of each address, and the time at which it ends.
    faults: BTreeMap<String, (AddressFault, u64)>,
    /// The replies for the [`PROBE`].
    probed: BytesMut,
    timed_clients: BTreeMap<usize, TimedClient>,
    retrying_clients: Vec<RetryingClient>,
    /// Number of connections that the retrying clients have opened.
    retrying_connections: usize,
    visitors: Visitors,
    phase: Phase,
    /// The unread replies of each [manual client](World::add_manual_client).
    manual_clients: BTreeMap<usize, BytesMut>,
    /// The manual clients whose connections the proxy has closed.
    disconnected_clients: Vec<usize>,
    /// The additional delay of each direction between the proxy and an address.
    distances_us: BTreeMap<String, u64>,
}

#[derive(Debug)]
struct Wire {
    owner: Owner,
    address: String,
    listener: Listener,
    /// When the latest bytes arrive at the server and at the proxy.
    arrivals: [u64; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    Router(clerk::ConnectionId),
    /// An application's relay, and the id of its link.
    Relay(usize, u64),
    /// The id of a shared pipeline's link.
    Pipeline(u64),
    Transport(ConnectionId),
}

#[derive(Debug, Clone)]
pub(crate) enum ProxyEvent {
    Tick,
    Advance(usize),
    AdvancePipelines,
    /// A timed client sends its next request.
    TimedRequest(usize),
    /// A retrying client takes its next step.
    Retrying(usize),
    /// A visitor connects.
    Arrival(visitors::Kind),
    Visitor(usize, visitors::Step),
    /// A host that doesn't use the proxy changes a cache.
    OtherHost,
    Restart(RestartEvent),
    Memory(MemoryEvent),
    /// An application with a `REDIRECT` takes its next step.
    Redirect(Box<redirects::Pair>),
    /// An address gets a random fault.
    Fault,
    /// Whole requests arrive at a server. `None` means that the server learns that the proxy has
    /// left.
    Requests(ConnectionId, Option<Bytes>),
    /// Whole replies arrive at the proxy. `None` means that the connection has ended.
    Replies(ConnectionId, Option<Bytes>),
}

impl World {
    /// Starts a proxy with these server names: see [`World::address_of`].
    pub fn add_proxy(&mut self, given: Vec<String>, request_timeout: Option<Duration>) {
        self.add_proxy_with(Settings { request_timeout, ..Settings::new(ClerkOptions::new(given)) });
    }

    /// Like [`World::add_proxy`], with all settings.
    pub fn add_proxy_with(&mut self, settings: Settings) {
        let Settings { clerk, request_timeout, .. } = &settings;
        trace!(self, "the proxy gets the servers {:?}, and the timeout {request_timeout:?}", clerk.servers);
        let journal = (0..JOURNAL_WORDS).map(|_| AtomicU64::new(0)).collect();
        let router = self.new_router(&settings, &journal);
        self.proxy = Some(Proxy {
            pipelines: Pipelines::new(settings.pipelines),
            pipelines_at: 0,
            settings,
            needs_login: false,
            is_calm: false,
            router,
            journal,
            wrong_type_requeues: 0,
            ticks_at: 0,
            relays: BTreeMap::new(),
            sockets: BTreeMap::new(),
            wires: BTreeMap::new(),
            faults: BTreeMap::new(),
            probed: BytesMut::new(),
            timed_clients: BTreeMap::new(),
            retrying_clients: Vec::new(),
            retrying_connections: 0,
            visitors: Visitors::default(),
            phase: Phase::Serving,
            manual_clients: BTreeMap::new(),
            disconnected_clients: Vec::new(),
            distances_us: BTreeMap::new(),
        });
        self.schedule(0, Event::Proxy(ProxyEvent::Tick));
    }

    fn new_router(&mut self, settings: &Settings, journal: &Arc<[AtomicU64]>) -> Router {
        let mut router =
            Router::new(settings.clerk.clone(), settings.request_timeout, self.rng.next(), self.now.into());
        router.keep_journal(Box::new(journal.clone()), b"the only boot");
        if settings.splits_commands {
            router.split_commands();
        }
        router
    }

    /// The status that a connection sends, if it's the router's connection.
    pub(super) fn status_for_router(&self, id: ConnectionId, server: Server) -> Option<Status> {
        let wire =
            self.proxy.as_ref()?.wires.get(&id).filter(|wire| matches!(wire.owner, Owner::Router(_)))?;
        let process = self.nodes[server].running();
        let is_leaving = process.members.get(self.node_id(server)).is_some_and(|own| own.leaving);
        let status = process.replica.status();
        let role = match status.leader {
            _ if is_leaving || process.replica.outage().is_some() => Role::Leaving,
            Some(leader) if leader == self.node_id(server) => Role::Leader,
            Some(_) => Role::Follower,
            None => Role::Leaderless,
        };
        let is_full = self.fault_of(&wire.address).is_some_and(|(fault, _)| fault == AddressFault::Full);
        Some(Status {
            role,
            condition: process.replica.condition(),
            apply_state: status.apply_state,
            connections: if is_full { 100 } else { 1 },
            connections_max: 100,
        })
    }

    fn proxy(&mut self) -> &mut Proxy {
        self.proxy.as_mut().expect("the run has a proxy")
    }

    /// Connects an application to the proxy, unless it's connected. Sometimes breaks its link.
    pub(super) fn use_proxy(&mut self, application: usize) {
        let Proxy { relays, sockets, needs_login, .. } = self.proxy();
        let (relay, _) = relays.entry(application).or_insert_with(|| {
            let mut relay = Relay::new(RelayId(application as u64));
            if *needs_login {
                // Three users take turns with the proxy's sessions.
                sockets.entry(application).or_default().log_in(&mut relay, application as u64 % 3);
            }
            (relay, 0)
        });
        let link = relay.ends().1.each().next().map(|link| link.id);
        if let Some(wire) = link.and_then(|link| self.wire_of(Owner::Relay(application, link)))
            && !self.setup.steady_proxy_links
            && self.rng.chance(0.03)
        {
            let delay = self.rng.below(20 * MS);
            self.schedule(delay, Event::Proxy(ProxyEvent::Replies(wire, None)));
        }
    }

    pub(super) fn send_to_proxy(&mut self, application: usize, words: &[Bytes]) {
        if let Some((relay, _)) = self.proxy().relays.get_mut(&application) {
            encode_request(words, &mut relay.buffers().from_client);
            self.schedule(0, Event::Proxy(ProxyEvent::Advance(application)));
        }
    }

    fn close_at_proxy(&mut self, application: usize) {
        let now = Duration::from_micros(self.now);
        if let Some((relay, _)) = self.proxy().relays.get_mut(&application) {
            relay.on_input_ended(now);
            relay.on_output_failed();
            self.stop_sharing(application);
            self.schedule(0, Event::Proxy(ProxyEvent::Advance(application)));
        }
    }

    /// Forwards a server's bytes to the proxy. `None` means that the connection has ended.
    pub(super) fn reply_to_proxy(&mut self, id: ConnectionId, bytes: Option<Bytes>) {
        // A crash may take the last replies with it.
        let is_lost = bytes.is_none() && self.rng.chance(0.5);
        let at = if is_lost { self.now } else { self.arrival(id, 1) };
        self.transmit_on_wire(id, at, ProxyEvent::Replies(id, bytes));
    }

    pub(super) fn on_proxy_event(&mut self, event: ProxyEvent) {
        match event {
            ProxyEvent::Requests(id, bytes) if self.connections.transports.contains(id) => {
                self.on_frames(id, Side::Server, bytes)
            }
            ProxyEvent::Requests(id, None) => self.change_connection(id, Connection::end_input),
            ProxyEvent::Requests(id, Some(bytes)) => {
                let (mut parser, mut bytes) =
                    (RequestParser::new(RequestLimits::default()), BytesMut::from(bytes));
                while let Some(Parsed::Request(words)) = parser.parse(&mut bytes).expect("requests are RESP")
                {
                    trace!(self, "connection {id} gets {words:?}");
                    if let (Some(_), [name, ..]) = Envelope::strip_age(&words)
                        && name.ends_with(b"SUBSCRIBE")
                    {
                        self.on_delayed_subscription();
                    }
                    self.change_connection(id, |open| open.input.push_back(words));
                }
            }
            _ if self.proxy.is_none() => {}
            ProxyEvent::Tick => self.step_router(Input::Tick),
            ProxyEvent::TimedRequest(id) => self.send_timed_request(id),
            ProxyEvent::Retrying(id) => self.step_retrying_client(id),
            ProxyEvent::Arrival(kind) => self.on_arrival(kind),
            ProxyEvent::Visitor(id, step) => self.step_visitor(id, step),
            ProxyEvent::OtherHost => self.step_other_host(),
            ProxyEvent::Restart(event) => self.on_restart_event(event),
            ProxyEvent::Memory(event) => self.on_memory_event(event),
            ProxyEvent::Redirect(pair) => self.step_pair(pair),
            ProxyEvent::AdvancePipelines => self.advance_pipelines(),
            ProxyEvent::Fault => self.inject_address_fault(),
            ProxyEvent::Advance(application) => self.advance_relay(application),
            ProxyEvent::Replies(id, bytes) if self.connections.transports.contains(id) => {
                self.on_frames(id, Side::Proxy, bytes)
            }
            ProxyEvent::Replies(id, bytes) => self.on_server_bytes(id, bytes),
        }
    }

    fn on_server_bytes(&mut self, id: ConnectionId, bytes: Option<Bytes>) {
        let Some(owner) = self.proxy().wires.get(&id).map(|wire| wire.owner) else { return };
        if bytes.is_none() {
            self.leave_wire(owner);
        }
        let now = Duration::from_micros(self.now);
        match (owner, bytes) {
            (Owner::Transport(_), _) => unreachable!("its bytes are frames"),
            (Owner::Router(own), None) => self.step_router(Input::Lost(own, "it's lost".to_string())),
            (Owner::Router(own), Some(bytes)) => {
                let mut bytes = BytesMut::from(bytes);
                while let Some(reply) = ReplyParser::default().parse(&mut bytes).expect("replies are RESP") {
                    self.observe_router_reply(&reply);
                    self.step_router(Input::Reply(own, reply));
                }
            }
            (Owner::Pipeline(link), bytes) => self.on_pipeline_bytes(link, bytes),
            (Owner::Relay(application, link), bytes) => {
                trace!(self, "the relay of a{application} gets {bytes:?} from connection {id}");
                self.stop_sharing(application);
                let Proxy { relays, router, .. } = self.proxy();
                let (relay, _) = relays.get_mut(&application).expect("a link has a relay");
                match bytes {
                    Some(bytes) => {
                        let mut links = relay.ends().1;
                        let end = links.each().find(|end| end.id == link).expect("a wire has a link");
                        end.from_server.extend_from_slice(&bytes);
                    }
                    None => relay.on_link_lost(link, "it's lost", now, router),
                }
                self.advance_relay(application);
            }
        }
    }

    fn step_router(&mut self, input: Input) {
        let (now, mut inputs) = (Duration::from_micros(self.now), VecDeque::from([input]));
        let before = self.proxy().router.server().cloned();
        while let Some(input) = inputs.pop_front() {
            self.proxy().router.step(now, input);
            for output in self.proxy().router.outputs() {
                match output {
                    Output::Connect { connection, server } => {
                        let address = self.resolve(&server);
                        if self.open_wire(&address, Owner::Router(connection)) {
                            inputs.push_back(Input::Connected(connection, address));
                        }
                    }
                    Output::Disconnect(connection) => self.leave_wire(Owner::Router(connection)),
                    Output::Send { connection, request } => {
                        let mut bytes = BytesMut::new();
                        request.encode(&mut bytes);
                        self.send_on_wire(Owner::Router(connection), bytes);
                    }
                    Output::Closed => self.proxy().phase = Phase::Closed,
                    Output::Finish { .. } => {}
                }
            }
        }
        if let Some(server) = self.proxy().router.server().cloned().filter(|new| before.as_ref() != Some(new))
        {
            trace!(self, "the proxy uses {server:?}");
            self.counts.add("failovers of the proxy", 1);
        }
        self.schedule_proxy();
    }

    /// Schedules the router's next tick, and the relays that it has woken.
    fn schedule_proxy(&mut self) {
        self.schedule_pipelines();
        let now = self.now;
        let Proxy { router, ticks_at, relays, .. } = self.proxy();
        let woken = match router.take_woken() {
            Woken::All => relays.keys().copied().collect(),
            Woken::Only(ids) => ids.iter().map(|id| id.0 as usize).collect::<Vec<_>>(),
        };
        if let Some(at) = earlier(Some(router.wake_at()), ticks_at, now) {
            self.queue.push(at, Event::Proxy(ProxyEvent::Tick));
        }
        for application in woken {
            self.schedule(0, Event::Proxy(ProxyEvent::Advance(application)));
        }
    }

    fn advance_relay(&mut self, application: usize) {
        if self.serve_shared_request(application) {
            return;
        }
        let (now_us, now) = (self.now, Duration::from_micros(self.now));
        let Proxy { router, relays, sockets, pipelines, phase, .. } = self.proxy();
        let Some((relay, wakes_at)) = relays.get_mut(&application) else { return };
        let retried = router.counts().retried_writes;
        let socket = sockets.entry(application).or_default();
        socket.advance(relay, now, router);
        let drains_at = phase.drain(relay, now);
        let retried = router.counts().retried_writes - retried;
        let ready_at = socket.is_ready(relay).then_some(now);
        let is_done = relay.is_done() && !socket.is_stalled || phase.cuts_off(relay, now);
        let replies = if socket.is_stalled && !is_done { BytesMut::new() } else { socket.take(relay) };
        let take = |end: LinkEnd| {
            (Owner::Relay(application, end.id), end.server.address.clone(), end.to_server.split())
        };
        let links: Vec<_> = if is_done { Vec::new() } else { relay.ends().1.each().map(take).collect() };
        let wake_at = earlier(
            relay.wake_at(now, router).into_iter().chain(drains_at).chain(ready_at).min(),
            wakes_at,
            now_us,
        );
        let handle = *socket.handle.get_or_insert_with(|| pipelines.add_client());
        if is_done {
            relay.end(now, router);
            pipelines.remove_client(handle, router);
            relays.remove(&application);
            sockets.remove(&application);
        } else if *phase == Phase::Serving {
            pipelines.admit(handle, relay, now, router);
        }
        self.follow_links(|owner| matches!(owner, Owner::Relay(own, _) if *own == application), links);
        self.counts.add("retries of the proxy", retried);
        if let Some(at) = wake_at {
            self.queue.push(at, Event::Proxy(ProxyEvent::Advance(application)));
        }
        self.schedule_proxy();
        self.pass_replies(application, replies, is_done);
    }

    fn pass_replies(&mut self, application: usize, mut replies: BytesMut, is_done: bool) {
        if self.proxy().visitors.contains(application) {
            let result = self.on_visitor_replies(application, replies, is_done);
            return self.record(result);
        }
        if let Some(unread) = self.proxy().manual_clients.get_mut(&application) {
            unread.unsplit(replies);
            return self.proxy().disconnected_clients.extend(is_done.then_some(application));
        }
        if application >= retrying_clients::FIRST {
            return self.on_retrying_replies(application, replies, is_done);
        }
        if application == PROBE {
            return self.proxy().probed.unsplit(replies);
        }
        if self.proxy().timed_clients.contains_key(&application) {
            return self.on_timed_replies(application, replies);
        }
        self.on_replies(application, &mut replies);
        if is_done {
            self.record(self.check_proxy_close(application));
            self.on_closed(application);
        }
    }
}

/// Returns the time for a new timer, unless the one at `scheduled` comes soon enough.
fn earlier(wanted: Option<Duration>, scheduled: &mut u64, now: u64) -> Option<u64> {
    let at = (wanted?.as_nanos().div_ceil(1_000) as u64).max(now + 1);
    (*scheduled <= now || at < *scheduled).then(|| {
        *scheduled = at;
        at
    })
}
