//! The real proxy's state machines, between the [applications](super::applications) and the
//! servers' [connections](super::connections).
//!
//! Bytes between the proxy and a server take time, may stall for seconds, and may be lost when the
//! connection breaks. A server learns late that the proxy has left a connection. Until then, it
//! executes the requests that arrive, and takes data for a blocking command.

use std::{collections::BTreeMap, time::Duration};

use bytes::{Bytes, BytesMut};
use pontoon_clerk::{
    ClerkOptions,
    machine::{self as clerk, Input, Output},
};
use pontoon_proxy::{Monitor, Relay, Settings};
use pontoon_wire::resp::{Parsed, ReplyParser, RequestLimits, RequestParser, encode_request};

use super::{
    Event, World,
    connections::{ConnectionId, Peer},
};
use crate::{
    cluster::Server,
    time::{MS, SECOND},
    trace::trace,
};

#[derive(Debug)]
pub(super) struct Proxy {
    monitor: Monitor,
    /// The time of the monitor's next tick that is scheduled.
    ticks_at: u64,
    /// The relay of each connected application, and the time of its next scheduled step.
    relays: BTreeMap<usize, (Relay, u64)>,
    /// The proxy's open connections to servers.
    wires: BTreeMap<ConnectionId, Wire>,
}

#[derive(Debug)]
struct Wire {
    owner: Owner,
    /// The arrival of the latest bytes at the server, and at the proxy.
    arrivals: [u64; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    Monitor(clerk::ConnectionId),
    /// An application's relay, and the id of its link.
    Relay(usize, u64),
}

#[derive(Debug, Clone)]
pub(crate) enum ProxyEvent {
    Tick,
    Advance(usize),
    /// Whole requests arrive at a server. `None`: the server learns that the proxy has left.
    Requests(ConnectionId, Option<Bytes>),
    /// Whole replies arrive at the proxy. `None`: the connection has ended.
    Replies(ConnectionId, Option<Bytes>),
}

impl World {
    /// Starts a proxy, which all applications use.
    pub fn add_proxy(&mut self) {
        // The names stand for the servers that clients know at the time of each connection.
        let options = ClerkOptions {
            members_max: 0,
            ..ClerkOptions::new((1..=9).map(|server| format!("server{server}:7001")))
        };
        let monitor = Monitor::new(options, self.rng.next());
        self.proxy = Some(Proxy { monitor, ticks_at: 0, relays: BTreeMap::new(), wires: BTreeMap::new() });
        self.schedule(0, Event::Proxy(ProxyEvent::Tick));
    }

    fn proxy(&mut self) -> &mut Proxy {
        self.proxy.as_mut().expect("the run has a proxy")
    }

    /// Connects an application to the proxy, unless it's connected. Sometimes breaks its link.
    pub(super) fn use_proxy(&mut self, application: usize) {
        let new = || (Relay::new(Settings::REQUEST_TIMEOUT), 0);
        let link = self.proxy().relays.entry(application).or_insert_with(new).0.link().map(|(id, _)| id);
        if let Some(wire) = link.and_then(|link| self.wire_of(Owner::Relay(application, link)))
            && self.rng.chance(0.03)
        {
            let delay = self.rng.below(20 * MS);
            self.schedule(delay, Event::Proxy(ProxyEvent::Replies(wire, None)));
        }
    }

    pub(super) fn send_to_proxy(&mut self, application: usize, words: &[Bytes]) {
        if let Some((relay, _)) = self.proxy().relays.get_mut(&application) {
            encode_request(words, &mut relay.from_client);
            self.schedule(0, Event::Proxy(ProxyEvent::Advance(application)));
        }
    }

    /// Passes on a server's bytes for the proxy. `None`: the connection has ended.
    pub(super) fn reply_to_proxy(&mut self, id: ConnectionId, bytes: Option<Bytes>) {
        // A crash may take the last replies with it.
        let is_lost = bytes.is_none() && self.rng.chance(0.5);
        let at = if is_lost { self.now } else { self.arrival(id, 1) };
        self.queue.push(at, Event::Proxy(ProxyEvent::Replies(id, bytes)));
    }

    pub(super) fn on_proxy_event(&mut self, event: ProxyEvent) {
        match event {
            ProxyEvent::Requests(id, None) => self.change_connection(id, |open| open.machine.close()),
            ProxyEvent::Requests(id, Some(bytes)) => {
                let (mut parser, mut bytes) =
                    (RequestParser::new(RequestLimits::default()), BytesMut::from(bytes));
                while let Some(Parsed::Request(words)) = parser.parse(&mut bytes).expect("requests are RESP")
                {
                    trace!(self, "connection {id} gets {words:?}");
                    self.change_connection(id, |open| open.input.push_back(words));
                }
            }
            _ if self.proxy.is_none() => {}
            ProxyEvent::Tick => self.step_monitor(Input::Tick),
            ProxyEvent::Advance(application) => self.advance_relay(application),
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
            (Owner::Monitor(own), None) => self.step_monitor(Input::Lost(own, "it's lost".to_string())),
            (Owner::Monitor(own), Some(bytes)) => {
                let mut bytes = BytesMut::from(bytes);
                while let Some(reply) = ReplyParser::default().parse(&mut bytes).expect("replies are RESP") {
                    self.step_monitor(Input::Reply(own, reply));
                }
            }
            (Owner::Relay(application, _), bytes) => {
                trace!(self, "the relay of a{application} gets {bytes:?} from connection {id}");
                let (relay, _) = self.proxy().relays.get_mut(&application).expect("a link has a relay");
                match bytes {
                    Some(bytes) => relay.from_server.extend_from_slice(&bytes),
                    None => relay.on_link_lost(now),
                }
                self.advance_relay(application);
            }
        }
    }

    fn step_monitor(&mut self, input: Input) {
        let (now, is_reply) = (Duration::from_micros(self.now), matches!(input, Input::Reply(..)));
        let monitor = &mut self.proxy().monitor;
        let route = monitor.route().cloned();
        monitor.step(now, input);
        let (has_moved, mut opened) = (monitor.route() != route.as_ref(), Vec::new());
        for output in monitor.outputs() {
            match output {
                Output::Connect { connection, server } => {
                    let server = self.known_to_clients[server % self.known_to_clients.len()];
                    self.open_wire(server, Owner::Monitor(connection));
                    opened.push(Input::Connected(connection, server.to_string()));
                }
                Output::Disconnect(connection) => self.leave_wire(Owner::Monitor(connection)),
                Output::Send { connection, request } => {
                    let mut bytes = BytesMut::new();
                    request.encode(&mut bytes);
                    self.send_on_wire(Owner::Monitor(connection), bytes);
                }
                Output::Finish { .. } | Output::Closed => {}
            }
        }
        opened.into_iter().for_each(|input| self.step_monitor(input));
        self.counts.add("moves of the proxy", u64::from(has_moved));
        let woken = self
            .proxy()
            .relays
            .iter()
            .filter(|(_, (relay, _))| has_moved || is_reply && relay.lacks_session());
        for application in woken.map(|(application, _)| *application).collect::<Vec<_>>() {
            self.advance_relay(application);
        }
        self.schedule_tick();
    }

    fn schedule_tick(&mut self) {
        let now = self.now;
        let Proxy { monitor, ticks_at, .. } = self.proxy();
        if let Some(at) = earlier(monitor.wake_at(), ticks_at, now) {
            self.queue.push(at, Event::Proxy(ProxyEvent::Tick));
        }
    }

    fn advance_relay(&mut self, application: usize) {
        let (now_us, now) = (self.now, Duration::from_micros(self.now));
        let Proxy { monitor, relays, wires, .. } = self.proxy();
        let Some((relay, wakes_at)) = relays.get_mut(&application) else { return };
        relay.advance(now, monitor);
        relay.on_input_idle();
        let (mut replies, requests, is_done) =
            (relay.to_client.split(), relay.to_server.split(), relay.is_done());
        let link =
            relay.link().filter(|_| !is_done).map(|(id, server)| (Owner::Relay(application, id), server));
        let link =
            link.map(|(owner, server)| (owner, server.address.parse().expect("an address is a number")));
        let is_own = |owner: &Owner| matches!(owner, Owner::Relay(own, _) if *own == application);
        let old = wires.values().map(|wire| wire.owner).find(is_own);
        let wake_at = earlier(relay.wake_at(now), wakes_at, now_us);
        if is_done {
            relay.end(monitor);
            relays.remove(&application);
        }
        if old != link.map(|(owner, _)| owner) {
            old.into_iter().for_each(|owner| self.leave_wire(owner));
            link.into_iter().for_each(|(owner, server)| self.open_wire(server, owner));
        }
        if let Some((owner, _)) = link.filter(|_| !requests.is_empty()) {
            self.counts
                .add("repetitions of the proxy", u64::from(requests.windows(5).any(|word| word == b"AGAIN")));
            self.send_on_wire(owner, requests);
        }
        wake_at
            .into_iter()
            .for_each(|at| self.queue.push(at, Event::Proxy(ProxyEvent::Advance(application))));
        self.schedule_tick();
        self.on_replies(application, &mut replies);
        if is_done {
            self.on_closed(application);
        }
    }

    fn wire_of(&mut self, owner: Owner) -> Option<ConnectionId> {
        self.proxy().wires.iter().find(|(_, wire)| wire.owner == owner).map(|(id, _)| *id)
    }

    fn open_wire(&mut self, server: Server, owner: Owner) {
        let id =
            if self.is_up(server) { self.connect_to(server, Peer::Proxy) } else { self.connections.new_id() };
        trace!(self, "connection {id} is that of {owner:?}");
        self.proxy().wires.insert(id, Wire { owner, arrivals: [0; 2] });
        if !self.is_up(server) {
            self.schedule(MS, Event::Proxy(ProxyEvent::Replies(id, None)));
        }
    }

    fn send_on_wire(&mut self, owner: Owner, bytes: BytesMut) {
        if let Some(id) = self.wire_of(owner) {
            let at = self.arrival(id, 0);
            self.queue.push(at, Event::Proxy(ProxyEvent::Requests(id, Some(bytes.freeze()))));
        }
    }

    fn leave_wire(&mut self, owner: Owner) {
        if let Some(id) = self.wire_of(owner) {
            let at = self.arrival(id, 0) + *self.rng.pick(&[0, 100 * MS, 3 * SECOND]);
            self.queue.push(at, Event::Proxy(ProxyEvent::Requests(id, None)));
            self.proxy().wires.remove(&id);
        }
    }

    /// Draws the arrival of the next bytes in one direction of a connection.
    fn arrival(&mut self, id: ConnectionId, direction: usize) -> u64 {
        let longest = if self.rng.chance(0.002) { 2 * SECOND } else { *self.rng.pick(&[MS, MS, 10 * MS]) };
        let at = self.now + self.rng.below(longest);
        let Some(wire) = self.proxy.as_mut().and_then(|proxy| proxy.wires.get_mut(&id)) else { return at };
        wire.arrivals[direction] = at.max(wire.arrivals[direction] + 1);
        wire.arrivals[direction]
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
