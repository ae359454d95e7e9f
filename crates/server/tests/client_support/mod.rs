//! A server without a core: the test receives the requests that connections submit, and answers
//! them.

// Each test file uses only part of this module, and prints the seed on failure.
#![allow(unreachable_pub, clippy::print_stderr)]

mod client;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::{Buf, Bytes};
use crossbeam_channel::{Receiver, Sender, bounded, select_biased};
use pontoon_kv::{
    Applied, CallId, ClusterTime, Command, Database, Entry, FeatureLevel, Guard, Index, Levels, Limits,
    Machine, MemStore, NodeId, Observer, Outcome, Proposal, Proposals, ReadContext, Refusal, Reply, Seq,
    SessionKind, Term, acl::Users,
};
pub use pontoon_random::Rng;
use pontoon_replica::{Answer, NotExecuted, Request, Ticket};
use pontoon_resp::cluster::SlotRange;
use pontoon_server::{
    Settings,
    client::{Listener, Service},
    core::{CoreHandle, Event, Inbox, reactor::Reactor},
    workers::OnDemand,
};
use pontoon_watchdog::Watchdog;
use tokio::{net::TcpStream, runtime::Handle, sync::watch, task::JoinHandle};

pub use self::client::Client;

/// Upper bound on how long a test waits for an event.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A listener on a free port, and the inbox of the missing core.
pub struct Server {
    pub address: SocketAddr,
    pub core: CoreHandle,
    pub service: Arc<Service>,
    pub inbox: Receiver<Event>,
    pub stop: watch::Sender<bool>,
    pub serving: JoinHandle<()>,
    /// The result of the next `DEBUG DIGEST`.
    pub digest: Arc<Mutex<&'static str>>,
    /// Never carries a message. It disconnects when the server is dropped.
    lifetime: (Sender<()>, Receiver<()>),
    _watchdog: Watchdog,
}

/// The inbox of a thread that stands in for the core.
pub struct Events {
    inbox: Receiver<Event>,
    server_dropped: Receiver<()>,
}

impl Iterator for Events {
    type Item = Event;

    /// Waits for an event. Returns `None` once the [`Server`] has been dropped.
    fn next(&mut self) -> Option<Event> {
        select_biased! {
            recv(self.server_dropped) -> _ => None,
            recv(self.inbox) -> event => event.ok(),
        }
    }
}

impl Server {
    pub async fn start() -> Server {
        Server::with(settings(), 1024).await
    }

    /// Starts a server that [executes](Server::run_machine) all requests.
    pub async fn executing() -> Server {
        let server = Server::start().await;
        server.run_machine();
        server
    }

    pub async fn with(settings: Settings, inbox_len_max: usize) -> Server {
        let (sender, inbox) = Inbox::new(inbox_len_max);
        Server::on(vec![Reactor::start(Handle::current(), sender)], settings, inbox).await
    }

    /// Starts a server with its connections on these threads.
    pub async fn on(threads: Vec<Arc<Reactor>>, settings: Settings, inbox: Receiver<Event>) -> Server {
        let core = CoreHandle::new(threads);
        let listener = Listener::bind(&settings).await.expect("a free port");
        let address = listener.address();
        let (stop, stopped) = watch::channel(false);
        let digest = Arc::new(Mutex::new("c0ffee"));
        let ask = digest.clone();
        let digests = OnDemand::new(move || Ok(ask.lock().expect("no panic").to_string()));
        let keyspaces = OnDemand::new(|| Ok(Vec::new()));
        let pin_view = Arc::new(|| Err("there is no state".to_string()));
        let service = Service::new(settings, core.clone(), &listener, digests, pin_view, keyspaces);
        let serving = tokio::spawn(listener.serve(service.clone(), stopped));
        let server = Server {
            address,
            core,
            service,
            inbox,
            stop,
            serving,
            digest,
            lifetime: bounded(0),
            _watchdog: Watchdog::start(),
        };
        server.set_level(Levels::KNOWN.highest);
        server
    }

    /// Switches to a feature level, with default limits. A server starts at the newest level.
    pub fn set_level(&self, level: FeatureLevel) {
        self.core
            .publish_read_context(ReadContext::default().with_limits(Limits { level, ..Limits::DEFAULT }));
    }

    pub async fn connect(&self) -> Client {
        Client { stream: TcpStream::connect(self.address).await.expect("the server accepts") }
    }

    /// Sends bytes on a new connection.
    pub async fn send(&self, bytes: impl AsRef<[u8]>) -> Client {
        let mut client = self.connect().await;
        client.send(bytes).await;
        client
    }

    /// Gives the cluster an id, and opens a link as a proxy does.
    pub async fn connect_proxy(&self) -> Client {
        const CLUSTER_ID: &str = "00000000000000ab";
        let mut members = pontoon_kv::Members::default();
        members.cluster.id = CLUSTER_ID.parse().ok();
        self.core.publish_members(Arc::new(members));
        let mut link = self.connect().await;
        link.ask(&["PROXY", "BEGIN", "5", CLUSTER_ID, "0", "4503599627370496", "secret"], "+OK 1 QUEUED\r\n")
            .await;
        link
    }

    /// Waits for the next batch that a connection submits.
    pub async fn next(&self) -> Vec<(Ticket, Request)> {
        let inbox = self.inbox.clone();
        let event = tokio::task::spawn_blocking(move || inbox.recv_timeout(TIMEOUT)).await.expect("no panic");
        match event.expect("a connection submits something") {
            Event::Requests(_, requests) => requests,
            other => panic!("connections submit requests, not {other:?}"),
        }
    }

    /// Waits for the next `count` requests, in any number of batches.
    pub async fn next_requests(&self, count: usize) -> Vec<(Ticket, Request)> {
        let mut requests = Vec::new();
        while requests.len() < count {
            requests.extend(self.next().await);
        }
        assert_eq!(requests.len(), count, "too many requests were submitted");
        requests
    }

    pub fn answer(&self, ticket: Ticket, reply: Reply) {
        self.core.answer(vec![(ticket, Answer::Reply(reply))]);
    }

    /// Waits for the next batch, and answers its first request.
    pub async fn answer_next(&self, reply: Reply) {
        self.answer(self.next().await[0].0, reply);
    }

    /// Waits for the next batch, which must have a single request, and answers it.
    pub async fn answer_single(&self, reply: Reply) {
        self.answer(self.next_requests(1).await[0].0, reply);
    }

    /// Sends a blocking command on a new connection, and answers its local count with 0.
    pub async fn send_pop(&self, request: impl AsRef<[u8]>) -> Client {
        let client = self.send(request).await;
        let (ticket, Request::LocalRead(_)) = self.next().await.remove(0) else { panic!("no local count") };
        self.answer(ticket, Reply::Array(vec![Reply::Integer(0)]));
        client
    }

    /// Tells the connections that an entry has changed the key `k`.
    pub fn announce_write(&self) {
        let changes = [(pontoon_kv::sole_key(&command("LLEN k")).expect("one key"), None)];
        self.core.notifier().on_entries(Index(1), &changes.into(), Vec::new());
    }

    /// Replaces the users: `default`, and one with this name and these rules.
    pub fn publish_user(&self, name: &'static str, rules: &str) {
        let rules: Vec<Bytes> = rules.split(' ').map(|rule| rule.to_string().into()).collect();
        let mut users = Users::default();
        users.set(&name.into(), &rules, self.core.limits().level).expect("the rules are valid");
        self.core.publish_users(&Arc::new(users));
    }

    /// Answers the read and the report that a `SUBSCRIBE` waits for.
    pub async fn accept_subscription(&self) {
        // With 0, the server doesn't renew its lease, so it submits nothing more.
        self.answer_subscription(0).await;
    }

    /// Like [`Server::accept_subscription`], with this reply to the report.
    pub async fn answer_subscription(&self, report: i64) {
        for (ticket, request) in self.next_requests(2).await {
            let answer = match request {
                Request::ReadIndex => read_index(0),
                _ => Answer::Reply(Reply::Integer(report)),
            };
            self.core.answer(vec![(ticket, answer)]);
        }
    }

    pub fn assert_nothing_submitted(&self) {
        assert!(self.inbox.is_empty(), "{:?}", self.inbox.try_recv());
    }

    /// Starts a thread that stands in for the core, and must return when its events end.
    ///
    /// The thread can't wait for the inbox to disconnect, because its own handle holds a sender.
    /// That handle also keeps the file descriptors of every network thread's runtime open.
    pub fn spawn_core(&self, run: impl FnOnce(Events, CoreHandle) + Send + 'static) {
        let events = Events { inbox: self.inbox.clone(), server_dropped: self.lifetime.1.clone() };
        let core = self.core.clone();
        std::thread::spawn(move || run(events, core));
    }

    /// Executes all requests from now on, as a single-server cluster would.
    pub fn run_machine(&self) {
        self.run_machine_with(None);
    }

    /// Like [`Server::run_machine`], with these cluster settings.
    pub fn run_machine_with(&self, limits: Option<Limits>) {
        self.spawn_core(move |events, core| {
            let mut machine =
                Machine::open(MemStore::new(), Applied::at_newest_level()).expect("an empty store");
            machine.set_observer(Box::new(core.notifier()));
            let call = CallId { node: NodeId(1), nonce: 1 };
            let opened = apply(&mut machine, Proposal::Open { call, kind: SessionKind::Server, random: 1 });
            let Outcome::Opened(session) = opened else { panic!("{opened:?}") };
            if let Some(limits) = limits {
                let change = pontoon_kv::Change::Set { settings: limits.settings() };
                apply(&mut machine, Proposal::Admin { call, change });
            }
            let mut seq = Seq(1);
            for event in events {
                let Event::Requests(_, requests) = event else { continue };
                for (ticket, request) in requests {
                    if request == Request::ReadIndex {
                        core.answer(vec![(ticket, read_index(machine.applied().index.0))]);
                        continue;
                    }
                    let (Request::Plain(command)
                    | Request::LoggedRead(command)
                    | Request::Guarded(_, command)
                    | Request::LocalRead(command)
                    | Request::BlockedRead(command)
                    | Request::Take(command)) = request
                    else {
                        panic!("only requests without a session: {request:?}")
                    };
                    let reply = if command.is_read() {
                        machine.read(&command).expect("the store works")
                    } else {
                        let proposal = Proposal::plain_write(session, seq, command);
                        seq.0 += 1;
                        match apply(&mut machine, proposal) {
                            Outcome::Reply(reply) => reply,
                            refused => panic!("{refused:?}"),
                        }
                    };
                    core.answer(vec![(ticket, Answer::Reply(reply))]);
                }
            }
        });
    }

    /// Answers all requests from now on in random order. Writes are executed in the order in which
    /// they were submitted, reads at any time after that. Some chains break.
    pub fn run_core(&self, mut random: Rng) {
        self.spawn_core(move |mut events, core| {
            let mut data = BTreeMap::new();
            let mut writes = std::collections::VecDeque::new();
            let mut reads = Vec::new();
            loop {
                let is_idle = writes.is_empty() && reads.is_empty();
                match if is_idle { events.next() } else { events.inbox.try_recv().ok() } {
                    Some(Event::Requests(_, requests)) => {
                        let mut is_deferring = false;
                        for (ticket, request) in requests {
                            match request {
                                Request::Plain(command) if command.is_read() => reads.push((ticket, command)),
                                Request::Plain(command) | Request::LoggedRead(command) => {
                                    writes.push_back((ticket, command));
                                }
                                Request::Guarded(guard, command) => {
                                    is_deferring =
                                        is_deferring && guard == Guard::Chained || random.index(16) == 0;
                                    let deferred =
                                        Answer::NotExecuted(NotExecuted::Refused(Refusal::Deferred));
                                    match is_deferring {
                                        true => core.answer(vec![(ticket, deferred)]),
                                        false => writes.push_back((ticket, command)),
                                    }
                                }
                                other => panic!("only requests without a session: {other:?}"),
                            }
                        }
                    }
                    Some(_) => return,
                    None if is_idle => return,
                    None => {}
                }
                let mut answers = Vec::new();
                for _ in 0..random.index(64) {
                    let next = match random.index(2) {
                        0 if !reads.is_empty() => Some(reads.swap_remove(random.index(reads.len()))),
                        _ => writes.pop_front(),
                    };
                    let Some((ticket, command)) = next else { continue };
                    answers.push((ticket, Answer::Reply(execute(&mut data, &command))));
                }
                random.shuffle(&mut answers);
                core.answer(answers);
            }
        });
    }
}

/// Starts a server with the default settings, and connects a client.
pub async fn server_and_client() -> (Server, Client) {
    let server = Server::start().await;
    let client = server.connect().await;
    (server, client)
}

/// The answer to [`Request::ReadIndex`] in a cluster with one shard.
pub fn read_index(index: u64) -> Answer {
    Answer::ReadIndex { index: Index(index), time: Default::default(), slots: SlotRange::ALL }
}

fn apply(machine: &mut Machine<MemStore>, proposal: Proposal) -> Outcome {
    let index = Index(machine.applied().index.0 + 1);
    let entry =
        Entry { index, term: Term(1), clock: ClusterTime(index.0), data: Proposals::encode(&[proposal]) };
    let mut outcomes = machine.apply(&[entry]).expect("the store works");
    outcomes.pop().expect("one proposal has one outcome").1
}

pub fn settings() -> Settings {
    let mut settings = Settings::new(NodeId(1), "unused".into());
    settings.listen = "127.0.0.1:0".to_string();
    settings
}

/// Settings with a request timeout far longer than any test takes.
pub fn patient_settings() -> Settings {
    Settings { request_timeout: Duration::from_secs(24 * 3600), ..settings() }
}

/// Fast-forwards all timers by this duration.
pub async fn pass(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

/// Encodes a request as an array of bulk strings.
pub fn frame(arguments: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut out = bytes::BytesMut::new();
    pontoon_resp::encode_request(arguments, &mut out);
    out.to_vec()
}

/// A model of the commands that the tests use. It counts all writes in the key `steps`.
pub fn execute(data: &mut BTreeMap<Bytes, Bytes>, command: &Command) -> Reply {
    let args = command.args();
    if !command.is_read() {
        let before = data.get(&b"steps"[..]).map_or(0, |steps| steps.clone().get_u64());
        data.insert("steps".into(), (before + 1).to_be_bytes().to_vec().into());
    }
    let value = |data: &BTreeMap<Bytes, Bytes>, key| data.get(key).cloned().map_or(Reply::Nil, Reply::Bytes);
    match command.name() {
        "get" => value(data, &args[0]),
        "mget" => Reply::Array(args.iter().map(|key| value(data, key)).collect()),
        "set" => {
            data.insert(args[0].clone(), args[1].clone());
            Reply::Ok
        }
        "append" => {
            let joined = [data.get(&args[0]).map_or(&b""[..], |old| old), &args[1]].concat();
            let len = joined.len() as i64;
            data.insert(args[0].clone(), joined.into());
            Reply::Integer(len)
        }
        "del" => Reply::Integer(args.iter().filter_map(|key| data.remove(key)).count() as i64),
        "batch" => Reply::Array(command.parts().iter().map(|part| execute(data, part)).collect()),
        other => panic!("no test uses {other}"),
    }
}

/// Parses a command whose words are separated by spaces.
pub fn command(line: &str) -> Command {
    let words: Vec<Bytes> = line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
    Command::parse(Database::default(), &words).expect("the test sends a valid command")
}
