//! The servers' side of Redis connections: a driver of the real [`ConnectionMachine`], with a table
//! of the few commands that [applications](super::applications) send.

mod departures;
mod host;
mod logins;
mod outages;
mod tracking;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt, mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Wake, Waker},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use pontoon_connection::{
    Action, ConnectionMachine, Progress, RequestTimer, Task,
    blocking::wait_for_data,
    notify::{BlockedClients, Mailbox, QueuedWrites, REPLAY_DELAY_MIN, Subscription, Topic},
    protocol::{Control, Envelope, Status},
    proxy::{Proxied, check_cluster, check_shard, ping, read_locally, read_nothing, read_unordered, requeue},
    pubsub,
    tracking::Tracking,
    transaction::Transaction,
};
use pontoon_kv::{
    Command, Credentials, Database, Guard, Limits, Principal, SessionId,
    acl::Users,
    registry::{FOR_SUBSCRIBERS, PING, PUBSUB, Spec, class},
};
use pontoon_replica::{Answer, Request, Topology, Unknown};
use pontoon_resp::{Protocol, Reply, parse_integer};

pub(super) use self::logins::PASSWORD;
use super::{ProcessEvent, World, label, proxy::describe};
use crate::{
    client::Attempt,
    cluster::{ClientId, Server},
    command::{parse, parse_in},
    trace::trace,
};

/// Client id of the requests of all connections. The attempt has the connection's id in its upper
/// half, and the request's number in its lower half. A server's reports have the id 0, and the
/// server in place of the number.
pub(super) const CONNECTED: ClientId = ClientId::MAX - 2;

/// The typical number of connections per server.
const PLACES: u64 = 10;

static SUBSCRIBE: Spec = Spec::of_server("subscribe", -2, class(&[PUBSUB, FOR_SUBSCRIBERS]));

pub(super) type ConnectionId = u32;

/// The open connections of all servers.
#[derive(Debug)]
pub(super) struct Connections {
    pub(super) open: BTreeMap<ConnectionId, Connection>,
    pub(super) transports: super::proxy::Transports,
    last_id: ConnectionId,
    /// The instant that stands for the virtual time 0.
    epoch: Instant,
}

/// The other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Peer {
    Application(usize),
    Proxy,
}

pub(super) struct Connection {
    pub(super) server: Server,
    pub(super) peer: Peer,
    pub(super) machine: ConnectionMachine<State>,
    host: SimHost,
    /// Requests that have arrived.
    pub(super) input: VecDeque<Vec<Bytes>>,
    /// Whether the client has closed its sending side.
    has_client_left: bool,
    answers: Vec<(u32, Answer)>,
    /// Number of the unanswered request that may pop a job.
    pop: Option<u32>,
    /// The time of the latest turn that was scheduled for the machine's timers.
    timer: Option<Instant>,
    woken: Arc<Woken>,
}

struct SimHost {
    state: State,
    output: BytesMut,
    batch: Vec<(u32, Request)>,
    id: ConnectionId,
    request_timeout: Duration,
}

pub(super) struct State {
    transaction: Transaction,
    subscription: Subscription,
    node: pontoon_kv::NodeId,
    protocol: Protocol,
    /// The database of the ordinary commands on a link.
    database: Database,
    tracking: Tracking,
    /// The `CLIENT ID`, which only a proxy's links have.
    client_id: u64,
    /// The invalidations that other clients redirect to this one.
    redirected: Arc<Mailbox>,
    /// The id and mailbox of each of the server's other clients, as of the latest `REDIRECT`.
    targets: Vec<(u64, Arc<Mailbox>)>,
    blocked: Arc<BlockedClients>,
    queued_writes: Arc<QueuedWrites>,
    proxy: Option<Proxied>,
    /// `None` on a link that still has to log in.
    user: Option<Principal>,
    links_need_login: bool,
    topology: Topology,
    outage: Option<pontoon_replica::Outage>,
    /// Set if this is the connection of a proxy's router.
    status: Option<Status>,
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Woken>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Default for Connections {
    fn default() -> Connections {
        Connections {
            open: BTreeMap::new(),
            transports: Default::default(),
            last_id: 0,
            epoch: Instant::now(),
        }
    }
}

impl Connections {
    fn instant(&self, now_us: u64) -> Instant {
        self.epoch + Duration::from_micros(now_us)
    }

    pub(super) fn new_id(&mut self) -> ConnectionId {
        self.last_id += 1;
        self.last_id
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("server", &self.server).finish_non_exhaustive()
    }
}

impl State {
    fn interpret(&mut self, mut words: Vec<Bytes>, limits: &Limits) -> Action<State> {
        if let Some(control) = Control::parse(&words) {
            return self.control(control, limits);
        }
        let envelope = Envelope::open(&mut words);
        if words.first().is_some_and(|name| name == "AUTH") {
            return self.log_in(words);
        }
        let Some(user) = self.user else { return logins::demand_login() };
        let waited = envelope.age.unwrap_or_default();
        let action = if words.is_empty() { read_nothing() } else { self.command(&words, waited, limits) };
        let action = match &mut self.proxy {
            Some(_) if envelope.is_local => {
                read_locally(action, &self.topology.members.limits, &self.transaction, &self.tracking)
            }
            Some(proxy) => proxy.with_id(envelope, user, action),
            None => action,
        };
        match &self.proxy {
            Some(proxy) if proxy.is_unordered => read_unordered(action, &self.tracking),
            _ => action,
        }
    }

    fn control(&mut self, control: Control, limits: &Limits) -> Action<State> {
        let slots = self.topology.members.slots;
        match control {
            Control::Begin(cluster, shard, client_id, grant) => {
                self.client_id = client_id;
                match check_cluster(&cluster, self.topology.members.cluster.id).and(check_shard(shard, slots))
                {
                    Ok(()) => return Action::Reply(self.begin_link(grant)),
                    Err(error) => return Action::Reply(Reply::Error(error.into())),
                }
            }
            Control::Open(grant) => {
                let owner = Credentials { grant: Some(grant), ..Credentials::DEFAULT };
                return Action::Request(Request::OpenSession { random: 0, owner });
            }
            Control::Requeue(grant, session, seq) => {
                return requeue(Credentials { grant: Some(grant), ..Credentials::DEFAULT }, session, seq);
            }
            Control::Credentials(_) | Control::NoJournal | Control::Journal => {
                unreachable!("a simulated proxy has no files")
            }
            Control::Id(_) => unreachable!("only the driver reports the id"),
            Control::Streams => unreachable!("a simulated transport needs no handshake"),
            Control::OtherVersion(_) => unreachable!("there's one version"),
            Control::Unordered => self.proxy.as_mut().expect("the proxy has begun").is_unordered = true,
            Control::Discard => self.transaction = Transaction::default(),
            Control::Abort => self.transaction.refuse_command(),
            Control::Watch(database, revision, key) => {
                drop(self.transaction.watch_since(database, &key, revision))
            }
            Control::Ping { is_padded, .. } => {
                let Limits { local_databases, level, .. } = self.topology.members.limits;
                return ping(&Limits { local_databases, level, ..*limits }, slots, is_padded);
            }
            Control::Renew(position, names) => {
                return pubsub::renew(position, names, |own, _, _| Ok(&mut own.subscription));
            }
            Control::State if self.subscription.is_empty() && !self.subscription.is_changing() => {
                let proxy = self.proxy.as_mut().expect("the proxy has begun");
                let hello = (self.protocol == Protocol::Resp3).then(|| vec!["HELLO".into(), "3".into()]);
                let select = (self.database != Database::FIRST)
                    .then(|| vec!["SELECT".into(), self.database.to_string().into()]);
                let requests = hello.into_iter().chain(select).collect();
                let state =
                    proxy.state(requests, self.protocol, &self.tracking, &mut self.transaction, None, slots);
                return Action::Notices(vec![state]);
            }
            Control::State => {
                return Action::Task(Task::in_turn(|state: &mut State, wakeup| {
                    let State { topology, proxy, subscription, transaction, tracking, .. } = state;
                    let proxy = proxy.as_mut().expect("the proxy has begun");
                    let messages = proxy.messages(subscription, wakeup.waker, Protocol::Resp2);
                    let state = proxy.state(
                        Vec::new(),
                        Protocol::Resp2,
                        tracking,
                        transaction,
                        Some(subscription),
                        topology.members.slots,
                    );
                    let notices = messages.map(|messages| messages.into_iter().chain([state]).collect());
                    notices.map_or_else(Progress::Disconnect, Progress::Notices)
                }));
            }
        }
        Action::Reply(Reply::Ok)
    }

    fn command(&mut self, words: &[Bytes], waited: Duration, limits: &Limits) -> Action<State> {
        let session = || SessionId(parse_integer(&words[2]).expect("an id is a number").cast_unsigned());
        let topic = if words[0].starts_with(b"P") { Topic::Pattern } else { Topic::Channel };
        let transaction = &mut self.transaction;
        match (&words[0][..], &mut transaction.queue) {
            (b"SESSION", _) => Action::Request(match &words[1][..] {
                b"OPEN" => Request::OpenSession { random: 0, owner: Default::default() },
                b"KEEPALIVE" => Request::KeepAliveSession(session(), self.user.unwrap_or_default()),
                _ => Request::CloseSession(session(), self.user.unwrap_or_default()),
            }),
            (b"PONTOON", _) => Action::Reply(describe(&words[1], &self.topology, self.node, self.outage)),
            (b"PING", _) => Action::Reply(Reply::Status("PONG".into())),
            (b"PROXY", _) => Action::Reply(Reply::Error("ERR unknown command".into())),
            (b"HELLO", _) => {
                self.protocol = if words[1] == "2" { Protocol::Resp2 } else { Protocol::Resp3 };
                Action::Reply(Reply::Ok)
            }
            (b"SELECT", _) => {
                let number = parse_integer(&words[1]).expect("a database is a number");
                self.database = Database::new(number as u8).expect("the database exists");
                Action::Reply(Reply::Ok)
            }
            (b"CLIENT", _) if words[1] == "ID" => Action::Reply(Reply::Integer(self.client_id.cast_signed())),
            (b"CLIENT", _) => Action::Reply(self.turn_tracking_on(words)),
            (b"MULTI", _) => Action::Reply(transaction.begin(Database::FIRST)),
            (b"DISCARD", _) => Action::Reply(transaction.discard()),
            (b"WATCH", _) => transaction.watch(Database::FIRST, &words[1..], |own| &mut own.transaction),
            (b"EXEC", _) => {
                let answer = |_: &mut State, _: &[Bytes], _| unreachable!("only commands on data are queued");
                transaction
                    .exec(Users::default().default_user(), answer)
                    .expect("the user has all permissions")
            }
            (b"UNSUBSCRIBE" | b"PUNSUBSCRIBE", _) => {
                pubsub::unsubscribe(topic, &words[1..], |own, _, _| Ok(&mut own.subscription))
            }
            (b"SUBSCRIBE" | b"PSUBSCRIBE", _) => {
                pubsub::subscribe(topic, &words[1..], waited, |own, _, _| Ok(&mut own.subscription))
            }
            (_, Some(queue)) => {
                queue.add(parse(words), limits).expect("transactions are small");
                Action::Queued
            }
            (b"BLPOP" | b"XREADGROUP", None) => {
                let call = parse(words).blocking_call().ok().flatten().expect("the request is valid");
                Action::Task(wait_for_data(call, waited, self.node, 0, self.blocked.clone(), |_, _| None))
            }
            (_, None) if self.proxy.is_some() => {
                Action::Request(Request::Plain(parse_in(self.database, words).through_proxy()))
            }
            (_, None) => Action::Request(Request::Plain(parse(words))),
        }
    }
}

impl Connection {
    /// Passes the requests that have arrived to the machine.
    fn process_requests(&mut self, now: Instant, limits: &Limits) {
        let Connection { machine, host, .. } = self;
        loop {
            machine.look_for_write(&mut self.input, host, now);
            if !machine.advance(host, now) {
                break;
            }
            if let Some(words) = self.input.pop_front_if(|words| machine.admits(words)) {
                if !machine.on_next_request(&words, host, now) {
                    continue;
                }
                let command = if words[0].ends_with(b"SUBSCRIBE") { &SUBSCRIBE } else { &PING };
                let action = host.state.interpret(words, limits);
                machine.on_request(action, RequestTimer::new(command, Vec::new()), host);
            } else if machine.is_pipelining() || !machine.on_input_drained() {
                break;
            }
        }
        while let Some(words) = machine.next_preview().and_then(|at| self.input.get(at))
            && machine.preview(words, host, now)
        {}
    }
}

impl World {
    /// Opens a connection to a running server.
    pub(super) fn connect_to(&mut self, server: Server, peer: Peer) -> ConnectionId {
        let notifier = &self.nodes[server].running().notifier;
        // Some servers have room for only two keys in their tracking table.
        notifier.trackers.set_limits([0, 2, 0][server % 3], usize::MAX);
        let redirected = Arc::<Mailbox>::default();
        let state = State {
            protocol: Protocol::Resp2,
            database: Database::FIRST,
            tracking: Tracking::new(notifier.trackers.clone(), redirected.clone()),
            client_id: 0,
            redirected,
            targets: Vec::new(),
            transaction: Transaction::default(),
            subscription: Subscription::new(notifier.subscribers.clone()),
            node: self.node_id(server),
            blocked: notifier.blocked.clone(),
            queued_writes: notifier.queued_writes.clone(),
            proxy: None,
            user: Some(Principal::default()),
            links_need_login: self.needs_login(),
            topology: Topology::default(),
            outage: None,
            status: None,
        };
        let (id, woken) = (self.connections.new_id(), Arc::<Woken>::default());
        let (now, outage) =
            (self.connections.instant(self.now), self.nodes[server].running().replica.outage());
        let config = &self.setup.config;
        let request_timeout = Duration::from_millis(config.tick_ms * config.request_timeout_ticks);
        // The first turn sets the timer of a visit.
        woken.wake_by_ref();
        let connection = Connection {
            server,
            peer,
            machine: ConnectionMachine::new(Waker::from(woken.clone()), outage, now),
            host: SimHost { state, output: BytesMut::new(), batch: Vec::new(), id, request_timeout },
            input: VecDeque::new(),
            has_client_left: false,
            answers: Vec::new(),
            pop: None,
            timer: None,
            woken,
        };
        trace!(self, "{peer:?} opens connection {id} to n{}", label(server));
        self.connections.open.insert(id, connection);
        id
    }

    /// Changes a connection if it's open, and lets its server serve it soon.
    pub(super) fn change_connection(&mut self, id: ConnectionId, change: impl FnOnce(&mut Connection)) {
        if let Some(connection) = self.connections.open.get_mut(&id) {
            change(connection);
            connection.woken.wake_by_ref();
        }
    }

    pub(super) fn on_connection_answer(&mut self, attempt: Attempt, answer: Answer) {
        if attempt >> 32 == 0 {
            let now = self.connections.instant(self.now);
            return self.nodes[attempt as Server].process().reporter.on_answer(&answer, now);
        }
        if matches!(answer, Answer::ReadIndex { time, .. } if time.delay >= REPLAY_DELAY_MIN) {
            self.on_delayed_subscription();
        }
        self.change_connection((attempt >> 32) as u32, |to| to.answers.push((attempt as u32, answer)));
    }

    /// Submits a server's next report, if one is due.
    pub(super) fn report_subscriptions(&mut self, server: Server) {
        let now = self.connections.instant(self.now);
        let Some(process) = &mut self.nodes[server].process else { return };
        if let Some(report) = process.reporter.next_request(now, Waker::noop()) {
            self.counts.add("reports of subscriptions", 1);
            self.on_request(server, CONNECTED, server as Attempt, report, true);
        }
    }

    /// Number of subscribers of ticks on the open connections of these servers.
    pub(super) fn subscriptions(&self, servers: &[Server]) -> usize {
        let open = self.connections.open.values().filter(|open| servers.contains(&open.server));
        open.flat_map(|open| open.host.state.subscription.all()).filter(|(_, name)| name == "ticks").count()
    }

    /// Schedules the connections whose wakers were called.
    pub(super) fn schedule_woken(&mut self) {
        let open = self.connections.open.iter();
        let woken = open.filter(|(_, connection)| connection.woken.0.swap(false, Ordering::Relaxed));
        for (id, server) in woken.map(|(id, connection)| (*id, connection.server)).collect::<Vec<_>>() {
            let delay = self.scheduling_delay(server);
            self.schedule_in_process(server, delay, ProcessEvent::Serve(id));
        }
    }

    /// Runs a connection until it has to wait.
    pub(super) fn serve(&mut self, id: ConnectionId) {
        let Some(mut connection) = self.connections.open.remove(&id) else { return };
        let now = self.connections.instant(self.now);
        let server = connection.server;
        connection.host.state.outage = self.nodes[server].running().replica.outage();
        connection.host.state.topology = self.nodes[server].running().topology();
        if connection.peer == Peer::Proxy {
            connection.host.state.status = self.status_for_router(id, server);
        }
        self.list_targets(&mut connection);
        self.check_client(&mut connection);
        for (number, answer) in mem::take(&mut connection.answers) {
            // Only a server that is stopping, or that skips log entries, may fail to learn the
            // outcome. Once the client has left, the request may also time out.
            if connection.pop.take_if(|pop| *pop == number).is_some()
                && let Answer::Unknown(cause) = &answer
                && (connection.has_client_left || matches!(cause, Unknown::Stopping | Unknown::Missed))
            {
                self.applications.on_lost_pop();
            }
            connection.machine.on_answer(number, answer, &mut connection.host, now);
        }
        connection.process_requests(now, &self.setup.config.limits);
        if connection.machine.refuses_pipeline() {
            connection.process_requests(now, &self.setup.config.limits);
            connection.machine.end_refusal();
        }
        for (number, request) in mem::take(&mut connection.host.batch) {
            // The proxy learns the outcome from another server.
            if connection.peer != Peer::Proxy
                && connection.machine.attempt() == Some(number)
                && request.command().is_some_and(|own| !own.is_read() && own.keys().next().is_some())
            {
                connection.pop = Some(number);
            }
            if is_leading_read(&request) {
                self.counts.add("leading reads in the log", 1);
            }
            for follower in connection.host.state.blocked.on_submit(request.command()) {
                self.counts.add("workers woken to follow a push", 1);
                follower.waker.wake();
            }
            self.on_request(server, CONNECTED, u64::from(id) << 32 | u64::from(number), request, true);
        }
        connection.machine.on_submitted();
        match connection.peer {
            Peer::Application(application) => self.on_replies(application, &mut connection.host.output),
            Peer::Proxy if connection.host.output.is_empty() => {}
            Peer::Proxy => self.reply_to_proxy(id, Some(connection.host.output.split().freeze())),
        }
        if connection.machine.end(&connection.host).is_some() {
            return self.on_ended(id, connection.peer);
        }
        if let Some(at) = connection.machine.wake_at().filter(|at| Some(*at) != connection.timer) {
            connection.timer = Some(at);
            self.schedule_in_process(server, (at - now).as_micros() as u64, ProcessEvent::Serve(id));
        }
        self.connections.open.insert(id, connection);
    }

    fn on_ended(&mut self, id: ConnectionId, peer: Peer) {
        match peer {
            Peer::Application(application) => self.on_closed(application),
            Peer::Proxy => self.reply_to_proxy(id, None),
        }
    }
}

/// Whether a request is a quick read that is in the log only for the sake of a later write.
fn is_leading_read(request: &Request) -> bool {
    let is_first = match request {
        Request::Guarded(guard, _) => *guard == Guard::Trial,
        Request::WithId(id, _) => id.seq == id.ack,
        _ => false,
    };
    is_first
        && request
            .command()
            .is_some_and(|read| read.is_read() && read.is_quick() && *read != Command::barrier())
}
