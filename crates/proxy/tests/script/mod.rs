//! A router and its relays in virtual time. The servers a, b and c answer the router automatically,
//! and a is the leader. After a split, so does x, for the upper half of the slots. It owns the
//! pinned database 2. The test plays their part on the links.
//!
//! Each event returns the lines that it produces: `1 -> a` is a new link for client 1, `a < GET k`
//! is a request on a link, and `1 < +OK` is a reply to client 1.

#![allow(unreachable_pub, reason = "a module of a test")]

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use pontoon_clerk::{
    ClerkOptions, Reply,
    machine::{ConnectionId, Input, Output, WireRequest},
};
use pontoon_connection::protocol::{
    Announcement, ApplyState, Condition, Control, Notice, REQUEUES_NON_BLOCKING_POPS, ReportedState, Role,
    Status,
};
use pontoon_kv::Grant;
use pontoon_proxy::{Admission, LinkEnd, Relay, RelayId, Router, Settings, Woken};
use pontoon_resp::{
    FrameParser, Identity, Parsed, RequestLimits, RequestParser,
    cluster::{ShardId, Shards, Slot, SlotRange},
};

pub const NOTHING: [&str; 0] = [];

const STEP: Duration = Duration::from_millis(5);

/// The behavior of a server toward the router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    Serves(Role),
    /// The server sends its status, but doesn't answer requests that need the cluster.
    Waits(Role),
    /// Like `Waits`, because the server is lagging behind the log.
    Busy,
    /// Like `Waits`, because the server is executing a long write.
    LongWrite,
    Full,
    Silent,
    OfOtherCluster,
}

/// Performance figures for a server and the network path to it.
#[derive(Debug, Default)]
pub struct Profile {
    pub round_trip_ms: u64,
    /// Requests wait in a queue for up to this long.
    pub queue_ms: u64,
    /// Time that the server needs to confirm a read.
    pub read_ms: u64,
    /// Additional time for both a round trip and the confirmation of a read.
    pub extra: [Duration; 2],
    /// Each round trip takes up to this much longer.
    pub noise_us: u64,
    pub loses_large_packets: bool,
    pub condition: Condition,
    /// The arguments of the proxy's latest heartbeat.
    pub announcement: Option<Announcement>,
    /// Number of member lists that the server has sent.
    pub member_lists: u64,
    pub generation: u64,
}

pub struct Script {
    pub router: Router,
    pub now: Duration,
    servers: BTreeMap<String, Server>,
    profiles: BTreeMap<String, Profile>,
    /// Number of the router's requests so far.
    requests: u64,
    /// The router's connections, each with its server, and its unanswered requests in arrival
    /// order.
    connections: BTreeMap<ConnectionId, (String, VecDeque<(Duration, WireRequest)>)>,
    /// Number of sessions that the servers have opened.
    pub sessions: u64,
    pub closed_sessions: Vec<u64>,
    /// Number of session keepalives that the servers have handled.
    pub renewals: u64,
    /// The session whose keepalives fail.
    pub expired_session: Option<u64>,
    /// The requeues that the servers have answered.
    pub requeues: Vec<String>,
    /// The grant of each of these requeues.
    pub requeue_grants: Vec<Grant>,
    /// The secret with which the proxy's links must begin.
    pub secret: String,
    /// The replies to the next requeues, instead of `:1`.
    pub requeue_replies: VecDeque<Reply>,
    /// The error with which the servers refuse to close a session.
    pub close_error: Option<&'static str>,
    /// The error with which the servers refuse sessions.
    pub session_error: Option<&'static str>,
    /// Whether the servers tell the router of a split.
    pub has_split: bool,
    /// The bit mask of the databases that have local reads.
    pub local_databases: Option<i64>,
    /// Whether the servers' feature level can requeue non-blocking pops.
    pub requeues_non_blocking_pops: bool,
    /// The error with which the servers refuse to send their map.
    pub map_error: Option<&'static str>,
    /// The relay of each client, and the ids of its links so far.
    relays: BTreeMap<u64, (Relay, BTreeSet<u64>)>,
    /// The clients that read no replies.
    stalled: BTreeSet<u64>,
    /// The time at which each relay must advance.
    timers: BTreeMap<u64, Duration>,
    /// Number of times that relays have advanced.
    pub advances: u64,
}

impl Script {
    /// A proxy with default settings that uses server a.
    pub fn new() -> Script {
        let mut script = Script::with(&["a:1", "b:1", "c:1"], Some(Settings::REQUEST_TIMEOUT));
        script.pass(100);
        script
    }

    /// Like `new`, for a cluster that requires a login.
    pub fn with_password() -> Script {
        let options = ClerkOptions { password: Some("proxy".into()), ..ClerkOptions::new(["a:1"]) };
        let router = Router::new(options, Some(Settings::REQUEST_TIMEOUT), 0, 0xabc);
        let mut script = Script { router, ..Script::with(&["a:1"], None) };
        script.pass(100);
        script
    }

    /// A proxy that hasn't connected yet. Servers other than a, b, c and x are silent.
    pub fn with(given: &[&str], request_timeout: Option<Duration>) -> Script {
        let roles = [("a", Role::Leader), ("b", Role::Follower), ("c", Role::Follower), ("x", Role::Leader)];
        Script {
            router: Router::new(ClerkOptions::new(given.iter().copied()), request_timeout, 0, 0xabc),
            now: Duration::ZERO,
            servers: roles.map(|(name, role)| (name.to_string(), Server::Serves(role))).into(),
            profiles: BTreeMap::new(),
            requests: 0,
            connections: BTreeMap::new(),
            sessions: 0,
            closed_sessions: Vec::new(),
            renewals: 0,
            expired_session: None,
            requeues: Vec::new(),
            requeue_grants: Vec::new(),
            secret: "abc".into(),
            requeue_replies: VecDeque::new(),
            close_error: None,
            session_error: None,
            has_split: false,
            local_databases: None,
            requeues_non_blocking_pops: true,
            map_error: None,
            relays: BTreeMap::new(),
            stalled: BTreeSet::new(),
            timers: BTreeMap::new(),
            advances: 0,
        }
    }

    pub fn set(&mut self, servers: &[&str], server: Server) {
        self.servers.extend(servers.iter().map(|name| (name.to_string(), server)));
    }

    pub fn profile(&mut self, server: &str) -> &mut Profile {
        self.profiles.entry(server.to_string()).or_default()
    }

    /// The reason for each route change so far, in alphabetical order.
    pub fn failovers(&self) -> Vec<&str> {
        self.router
            .counts()
            .failovers
            .iter()
            .flat_map(|(reason, count)| vec![*reason; *count as usize])
            .collect()
    }

    /// Connects a client, and sends a request that leaves its connection in this state.
    pub fn connect_with(&mut self, client: u64, request: &str, state: ReportedState) {
        self.connect(client);
        self.send(client, request);
        self.reply(client, "+OK");
        self.notify(client, Notice::State(state));
    }

    /// The server for new links.
    pub fn route(&self) -> &str {
        self.router.server().map_or("", |server| host(&server.name))
    }

    /// Connects a client to server a, which accepts its link.
    pub fn connect(&mut self, client: u64) {
        assert_eq!(self.send(client, "GET first"), [format!("{client} -> a")]);
        assert_eq!(self.reply(client, "+OK"), ["a < GET first"]);
        assert_eq!(self.reply(client, ":0"), [format!("{client} < :0")]);
    }

    /// Adds a client from another machine.
    pub fn accept_remote(&mut self, client: u64, admission: Admission) {
        self.relays.insert(client, (Relay::admitting(RelayId(client), admission), BTreeSet::new()));
    }

    /// Connects a client and enables cache tracking.
    pub fn connect_with_cache(&mut self, client: u64) {
        let state = ReportedState { has_cache: true, ..ReportedState::default() };
        self.connect_with(client, "CLIENT TRACKING ON", state);
    }

    /// Delivers a client's requests, separated by `;`.
    pub fn send(&mut self, client: u64, requests: &str) -> Vec<String> {
        self.relay(client)
            .buffers()
            .from_client
            .extend(format!("{}\r\n", requests.replace(';', "\r\n")).bytes());
        self.settle(client)
    }

    /// Delivers replies, separated by `;`, on a client's active link.
    pub fn reply(&mut self, client: u64, replies: &str) -> Vec<String> {
        self.link(client, None, |link| {
            link.from_server.extend(format!("{}\r\n", replies.replace(';', "\r\n")).bytes())
        });
        self.settle(client)
    }

    /// Like `reply`, for the link to this server.
    pub fn reply_from(&mut self, client: u64, server: &str, reply: &str) -> Vec<String> {
        self.link(client, Some(server), |link| {
            link.from_server.extend(format!("{}\r\n", reply.replace(';', "\r\n")).bytes())
        });
        self.settle(client)
    }

    pub fn notify(&mut self, client: u64, notice: Notice) -> Vec<String> {
        self.link(client, None, |link| notice.encode(link.from_server));
        self.settle(client)
    }

    pub fn notify_from(&mut self, client: u64, server: &str, notice: Notice) -> Vec<String> {
        self.link(client, Some(server), |link| notice.encode(link.from_server));
        self.settle(client)
    }

    /// Closes a connection from the client's side.
    pub fn close(&mut self, client: u64) -> Vec<String> {
        let now = self.now;
        self.relay(client).on_input_ended(now);
        self.settle(client)
    }

    /// Makes a client stop reading, with this many bytes of replies left in the proxy.
    pub fn stop_reading(&mut self, client: u64, unread_bytes: usize) {
        self.stalled.insert(client);
        self.relay(client).buffers().to_client.resize(unread_bytes, 0);
    }

    /// Stops a client's relay, as at the end of a drain.
    pub fn stop(&mut self, client: u64) -> Vec<String> {
        self.relay(client).stop();
        self.settle(client)
    }

    pub fn lose_link(&mut self, client: u64) -> Vec<String> {
        let (id, now) = (self.link(client, None, |link| link.id), self.now);
        let (relay, router) = self.parts(client);
        relay.on_link_lost(id, "reset", now, router);
        self.settle(client)
    }

    /// Borrows a client's link to the given server, or its active link by default.
    pub fn link<T>(&mut self, client: u64, server: Option<&str>, work: impl FnOnce(LinkEnd) -> T) -> T {
        let mut links = self.relay(client).ends().1;
        let link = links.each().find(|link| server.is_none_or(|server| server == host(&link.server.name)));
        work(link.expect("the client has such a link"))
    }

    /// Borrows a client's relay and the router, for steps that produce no lines.
    pub fn parts(&mut self, client: u64) -> (&mut Relay, &mut Router) {
        (&mut self.relays.get_mut(&client).expect("the client is connected").0, &mut self.router)
    }

    fn relay(&mut self, client: u64) -> &mut Relay {
        &mut self.relays.entry(client).or_insert_with(|| (Relay::new(RelayId(client)), BTreeSet::new())).0
    }

    pub fn pass(&mut self, ms: u64) -> Vec<String> {
        let (end, mut lines) = (self.now + Duration::from_millis(ms), Vec::new());
        while self.now < end {
            self.now = self.next_response().min(self.now + STEP);
            let due: Vec<u64> =
                self.timers.extract_if(.., |_, at| *at <= self.now).map(|(client, _)| client).collect();
            lines.extend(self.run_router());
            lines.extend(due.into_iter().flat_map(|client| self.advance(client)));
        }
        lines
    }

    /// The time of the next response from a server whose timing is finer than a step.
    fn next_response(&self) -> Duration {
        let times = self.connections.values().filter_map(|(name, requests)| {
            let (profile, (arrival, _)) = self.profiles.get(name).zip(requests.front())?;
            (profile.noise_us > 0).then(|| [*arrival, *arrival + profile.extra[1]])
        });
        times.flatten().filter(|at| *at > self.now).min().unwrap_or(Duration::MAX)
    }

    fn settle(&mut self, client: u64) -> Vec<String> {
        let mut lines = self.advance(client);
        lines.extend(self.run_router());
        lines
    }

    /// Feeds the servers' pending responses to the router, and advances the relays that it wakes.
    fn run_router(&mut self) -> Vec<String> {
        let mut inputs = VecDeque::from([Input::Tick]);
        for connection in self.connections.keys().copied().collect::<Vec<_>>() {
            inputs.extend(self.answer(connection));
        }
        while let Some(input) = inputs.pop_front() {
            self.router.step(self.now, input);
            for output in self.router.outputs() {
                match output {
                    Output::Connect { connection, server } => {
                        self.connections.insert(connection, (host(&server).to_string(), VecDeque::new()));
                        inputs.push_back(Input::Connected(connection, server));
                    }
                    Output::Send { connection, request } => {
                        self.transmit(connection, request);
                        inputs.extend(self.answer(connection));
                    }
                    Output::Disconnect(connection) => drop(self.connections.remove(&connection)),
                    Output::Finish { .. } | Output::Closed => {}
                }
            }
        }
        let woken: Vec<u64> = match self.router.take_woken() {
            Woken::All => self.relays.keys().copied().collect(),
            Woken::Only(ids) => ids.iter().map(|id| id.0).collect(),
        };
        woken.into_iter().flat_map(|client| self.advance(client)).collect()
    }

    fn transmit(&mut self, connection: ConnectionId, request: WireRequest) {
        let (name, requests) = self.connections.get_mut(&connection).expect("it's open");
        let profile = self.profiles.entry(name.clone()).or_default();
        self.requests += 1;
        let queued_ms = self.requests * 37 % (profile.queue_ms + 1);
        let mut arrival = self.now + Duration::from_millis(profile.round_trip_ms + queued_ms);
        arrival +=
            profile.extra[0] + Duration::from_micros(self.requests.pow(2) * 37 % (profile.noise_us + 1));
        if let WireRequest::Plain(words) = &request
            && let Some(Control::Ping { proxy, is_padded }) = Control::parse(words)
        {
            profile.announcement = Some(proxy);
            if is_padded && profile.loses_large_packets {
                arrival = Duration::MAX;
            }
        }
        let opens = matches!(&request, WireRequest::Plain(words) if words[1] == "OPEN");
        requests.push_back((arrival, if opens { WireRequest::OpenSession } else { request }));
    }

    fn answer(&mut self, connection: ConnectionId) -> Vec<Input> {
        let (name, requests) = self.connections.get_mut(&connection).expect("it's open");
        let server = self.servers.get(name).copied().unwrap_or(Server::Silent);
        let (role, connections) = match server {
            Server::Silent => return Vec::new(),
            Server::Serves(role) | Server::Waits(role) => (role, 1),
            Server::Busy | Server::LongWrite => (Role::Leader, 1),
            Server::Full | Server::OfOtherCluster => (Role::Follower, 100),
        };
        let slots = slots_of(name, self.has_split);
        let bulk = |text: &str| Reply::Bytes(Bytes::copy_from_slice(text.as_bytes()));
        let mut replies = Vec::new();
        let Profile { condition, read_ms, extra, generation, .. } =
            *self.profiles.entry(name.clone()).or_default();
        while let Some((arrival, request)) = requests.front().filter(|(arrival, _)| *arrival <= self.now) {
            if !matches!(request, WireRequest::Identify | WireRequest::Members | WireRequest::Shards) {
                let apply_state = match server {
                    Server::Busy => ApplyState::Behind,
                    Server::LongWrite => ApplyState::LongWrite,
                    _ => ApplyState::Current,
                };
                let status = Status { role, condition, apply_state, connections, connections_max: 100 };
                replies.push(Notice::Status(status).into());
                if matches!(server, Server::Waits(_) | Server::Busy | Server::LongWrite)
                    || self.now < *arrival + Duration::from_millis(read_ms) + extra[1]
                {
                    break;
                }
            }
            replies.push(match requests.pop_front().expect("it was just seen").1 {
                WireRequest::Identify => {
                    let cluster = if server == Server::OfOtherCluster { "staging" } else { "ours" };
                    let (cluster, member) = (Some(cluster.into()), name.as_bytes()[0].into());
                    Identity { cluster, member, slots, generation, ..Identity::default() }.to_reply()
                }
                WireRequest::Members => {
                    self.profiles.entry(name.clone()).or_default().member_lists += 1;
                    let row = |(id, name)| Reply::Array(vec![Reply::Integer(id), Reply::Nil, bulk(name)]);
                    let names: &[&str] = match name.as_str() {
                        "x" => &["x:1"],
                        "y" => &["y:1"],
                        _ => &["a:1", "b:1", "c:1"],
                    };
                    Reply::Array((1..).zip(names.iter().copied()).map(row).collect())
                }
                WireRequest::Shards if let Some(error) = self.map_error => Reply::Error(error.into()),
                WireRequest::Shards => map(slots.shard(), self.has_split).to_reply(),
                WireRequest::OpenSession if let Some(error) = self.session_error => {
                    Reply::Error(error.into())
                }
                WireRequest::CloseSession { .. } if let Some(error) = self.close_error => {
                    Reply::Error(error.into())
                }
                WireRequest::CloseSession { sid } => {
                    self.closed_sessions.push(sid);
                    Reply::Ok
                }
                WireRequest::OpenSession => {
                    self.sessions += 1;
                    bulk(&self.sessions.to_string())
                }
                WireRequest::Plain(words)
                    if let Some(Control::Requeue(grant, session, seq)) = Control::parse(&words) =>
                {
                    self.requeues.push(format!("{name} < REQUEUE {session} {seq}"));
                    self.requeue_grants.push(grant);
                    self.requeue_replies.pop_front().unwrap_or(Reply::Integer(1))
                }
                WireRequest::Plain(_) => {
                    let mut reply = Vec::from([300_000, 256, slots.last.number().into()].map(Reply::Integer));
                    if self.requeues_non_blocking_pops {
                        reply.push(Reply::Status(REQUEUES_NON_BLOCKING_POPS.into()));
                    }
                    reply.extend(self.local_databases.map(Reply::Integer));
                    Reply::Array(reply)
                }
                WireRequest::KeepAlive { sid } => {
                    self.renewals += 1;
                    match self.expired_session == Some(sid) {
                        true => Reply::Error("SESSIONEXPIRED text".into()),
                        false => Reply::Ok,
                    }
                }
                _ => Reply::Ok,
            });
        }
        replies.into_iter().map(|reply| Input::Reply(connection, reply)).collect()
    }

    fn advance(&mut self, client: u64) -> Vec<String> {
        let Some((relay, known_links)) = self.relays.get_mut(&client) else { return Vec::new() };
        self.advances += 1;
        relay.advance(self.now, &mut self.router);
        relay.on_input_idle();
        self.timers.remove(&client);
        self.timers.extend(relay.wake_at(self.now, &self.router).map(|at| (client, at)));
        let (mut lines, reads) = (Vec::new(), !self.stalled.contains(&client));
        let mut replies = if reads { relay.buffers().to_client.split() } else { BytesMut::new() };
        while let Some(frame) = FrameParser::default().parse(&mut replies).expect("replies are RESP") {
            let text = String::from_utf8_lossy(&frame).replace("\r\n", " ");
            let shown = match frame[0] {
                b'-' => text.split(' ').next().expect("it has a code"),
                b'>' => "invalidate",
                _ => text.trim_end(),
            };
            lines.push(format!("{client} < {shown}"));
        }
        for link in relay.ends().1.each() {
            let server = host(&link.server.name);
            while let Ok(Some(Parsed::Request(words))) =
                RequestParser::new(RequestLimits::default()).parse(link.to_server)
            {
                let text = String::from_utf8(words.join(&b' ')).expect("requests are text");
                let id = (1 << 52) + client;
                let begin =
                    format!("PROXY BEGIN 5 ours {} {id} {}", slots_of(server, true).shard(), self.secret);
                match known_links.insert(link.id) {
                    false => lines.push(format!("{server} < {}", text.replace("PROXY ", ""))),
                    true if text == begin => lines.push(format!("{client} -> {server}")),
                    true => panic!("a link begins with {text}"),
                }
            }
        }
        if relay.is_done() && reads {
            relay.end(self.now, &mut self.router);
            self.relays.remove(&client);
            lines.push(format!("{client} is closed"));
        }
        lines
    }
}

/// The slots of a server.
pub fn slots_of(server: &str, has_split: bool) -> SlotRange {
    let (lower, upper) = SlotRange::ALL.split(Slot::new(8192).expect("a slot")).expect("two halves");
    match server {
        "x" | "y" => upper,
        _ if has_split => lower,
        _ => SlotRange::ALL,
    }
}

fn map(own: ShardId, has_split: bool) -> Shards {
    let mut shards = Shards { own, ..Shards::default() };
    shards.map.insert(ShardId::default(), vec!["a:1".into()]);
    if has_split {
        shards.map.set_pins("2:9000".parse().expect("a pin"));
        shards.map.insert(slots_of("x", true).shard(), vec!["x:1".into()]);
    }
    shards
}

fn host(name: &str) -> &str {
    name.split(':').next().expect("a name has a host")
}
