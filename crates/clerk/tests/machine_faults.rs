//! Checks that the machine reports accurate outcomes on a hostile network.
//!
//! The servers are a model of the exactly-once rules: sessions, windows and recorded replies. An
//! attempt without a definite reply may be executed now, much later, or never.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use pontoon_clerk::{
    ClerkError, ClerkOptions,
    machine::{CallId, ClerkMachine, ClerkRequest, ConnectionId, Input, Output},
};
use pontoon_random::Rng;
use pontoon_resp::{Parsed, Reply, RequestLimits, RequestParser};

const WINDOW: u64 = 8;

#[test]
fn every_outcome_is_accurate_and_arrives_in_time() {
    let seeds = match std::env::var("CLERK_SEED") {
        Ok(seed) => seed.parse().map(|seed: u64| seed..seed + 1).expect("CLERK_SEED is a number"),
        Err(_) => 0..400,
    };
    let mut seen = Seen::default();
    for seed in seeds {
        let run = std::panic::AssertUnwindSafe(|| World::new(seed).run());
        match std::panic::catch_unwind(run) {
            Ok(world) => seen.add(world),
            Err(panic) => {
                std::panic::panic_any(format!("CLERK_SEED={seed}: {:?}", panic.downcast_ref::<String>()));
            }
        }
    }
    // Worlds without faults would prove nothing.
    if std::env::var("CLERK_SEED").is_err() {
        assert!(seen.results > 1000 && seen.unknown > 100 && seen.not_executed > 100, "{seen:?}");
        assert!(seen.unknown_executed > 10 && seen.unknown_not_executed > 10, "{seen:?}");
        assert!(seen.learned > 100, "{seen:?}");
        assert!(seen.joined > 100 && seen.stale > 10 && seen.expired > 10, "{seen:?}");
    }
}

#[derive(Debug, Default)]
struct Seen {
    results: u64,
    unknown: u64,
    unknown_executed: u64,
    unknown_not_executed: u64,
    not_executed: u64,
    joined: u64,
    stale: u64,
    expired: u64,
    learned: u64,
}

impl Seen {
    fn add(&mut self, world: World) {
        for (call, outcome) in &world.outcomes {
            let executed = world.cluster.executed.get(call).copied().unwrap_or_default();
            match outcome {
                Ok(_) => self.results += 1,
                Err(ClerkError::Unknown { .. }) => {
                    self.unknown += 1;
                    self.unknown_executed += executed;
                    self.unknown_not_executed += 1 - executed;
                }
                Err(_) => self.not_executed += 1,
            }
        }
        self.joined += world.cluster.joined;
        self.stale += world.cluster.stale;
        self.expired += world.cluster.expired;
        self.learned += world.learned;
    }
}

/// The state that all servers share.
#[derive(Default)]
struct Cluster {
    sessions: BTreeMap<u64, Session>,
    next_sid: u64,
    /// Number of executions of each call.
    executed: BTreeMap<u64, u64>,
    /// Calls with an unknown outcome that ended before a successful call started.
    over: BTreeSet<u64>,
    joined: u64,
    stale: u64,
    expired: u64,
}

#[derive(Default)]
struct Session {
    floor: u64,
    replies: BTreeMap<u64, i64>,
}

struct World {
    random: Rng,
    machine: ClerkMachine,
    now: Duration,
    cluster: Cluster,
    connections: BTreeMap<ConnectionId, Line>,
    /// Attempts that may still be executed.
    limbo: Vec<Vec<Bytes>>,
    /// Probability of faults, in percent.
    trouble: u64,
    deadlines: BTreeMap<u64, Duration>,
    outcomes: BTreeMap<u64, Result<Reply, ClerkError>>,
    /// Calls whose outcome is unknown, in the order in which they ended.
    unknown: Vec<u64>,
    /// The length of `unknown` at the start of each call.
    unknown_before: BTreeMap<u64, usize>,
    /// Number of connections to servers that aren't in the options.
    learned: u64,
}

#[derive(Default)]
struct Line {
    open: bool,
    requests: VecDeque<Vec<Bytes>>,
    silent: bool,
}

impl World {
    fn new(seed: u64) -> World {
        let options = ClerkOptions {
            inflight_max: WINDOW as usize,
            connect_timeout: Duration::from_millis(100),
            hedge_after: Duration::from_millis(100),
            silence_max: Duration::from_millis(300),
            session_ttl: Duration::from_millis(2_000),
            backoff_max: Duration::from_millis(100),
            ..ClerkOptions::new(["a", "b", "c"])
        };
        let machine = ClerkMachine::new(options, seed);
        let mut random = Rng::new(seed);
        let trouble = random.below(40);
        World {
            random,
            machine,
            now: Duration::ZERO,
            cluster: Cluster::default(),
            connections: BTreeMap::new(),
            limbo: Vec::new(),
            trouble,
            deadlines: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            unknown: Vec::new(),
            unknown_before: BTreeMap::new(),
            learned: 0,
        }
    }

    fn run(mut self) -> World {
        let calls = 60;
        let mut next = 1;
        while self.outcomes.len() < calls as usize {
            self.now += Duration::from_millis(1);
            if next <= calls && self.random.below(8) == 0 {
                for _ in 0..1 + self.random.below(4).min(calls - next) {
                    self.submit(next);
                    next += 1;
                }
            }
            if self.machine.wake_at().is_some_and(|at| at <= self.now) {
                self.step(Input::Tick);
            }
            self.network();
            if self.random.below(1000) < self.trouble {
                self.abandon_one();
            }
            self.late_attempts(50);
            if self.random.below(3000) < self.trouble {
                self.cluster.sessions.clear();
            }
            for (call, deadline) in &self.deadlines {
                let told = self.outcomes.contains_key(call);
                assert!(told || self.now <= *deadline + Duration::from_millis(2), "call {call} hangs");
            }
        }
        while !self.limbo.is_empty() {
            self.late_attempts(1);
        }
        for (call, outcome) in &self.outcomes {
            let executed = self.cluster.executed.get(call).copied().unwrap_or_default();
            match outcome {
                Ok(value) => {
                    assert_eq!(executed, 1, "call {call} has a result");
                    assert_eq!(value, &Reply::Integer(call.cast_signed()), "and it is its own");
                }
                Err(ClerkError::Unknown { .. }) => {
                    assert!(executed <= 1, "call {call} was executed {executed} times")
                }
                Err(error) => assert_eq!(executed, 0, "call {call}: {error}"),
            }
        }
        self
    }

    fn submit(&mut self, call: u64) {
        let deadline = self.now + Duration::from_millis(20 + self.random.below(3_000));
        self.deadlines.insert(call, deadline);
        self.unknown_before.insert(call, self.unknown.len());
        let command: Arc<[Bytes]> = [Bytes::from("APPEND"), Bytes::from(call.to_string())].into();
        self.step(Input::Submit {
            call: CallId(call),
            request: ClerkRequest::Write(command),
            shard: None,
            deadline,
        });
    }

    fn abandon_one(&mut self) {
        let waiting: Vec<u64> =
            self.deadlines.keys().filter(|call| !self.outcomes.contains_key(call)).copied().collect();
        if !waiting.is_empty() {
            let call = waiting[self.random.below(waiting.len() as u64) as usize];
            self.step(Input::Abandoned(CallId(call)));
        }
    }

    fn step(&mut self, input: Input) {
        self.machine.step(self.now, input);
        for output in self.machine.outputs() {
            match output {
                Output::Connect { connection, server } => {
                    self.learned += u64::from(server.starts_with("server-"));
                    self.connections.insert(connection, Line::default());
                }
                Output::Disconnect(connection) => self.cut(connection),
                Output::Send { connection, request } => {
                    let mut bytes = BytesMut::new();
                    request.encode(&mut bytes);
                    let parsed = RequestParser::new(RequestLimits::default()).parse(&mut bytes);
                    let Ok(Some(Parsed::Request(words))) = parsed else { panic!("{parsed:?}") };
                    if let Some(line) = self.connections.get_mut(&connection) {
                        line.requests.push_back(words);
                    }
                }
                Output::Finish { call, outcome } => {
                    match outcome {
                        Ok(_) => self.cluster.over.extend(&self.unknown[..self.unknown_before[&call.0]]),
                        Err(ClerkError::Unknown { .. }) => self.unknown.push(call.0),
                        Err(_) => {}
                    }
                    assert!(
                        self.outcomes.insert(call.0, outcome).is_none(),
                        "call {} has two outcomes",
                        call.0
                    );
                }
                Output::Closed => panic!("nobody closed it"),
            }
        }
    }

    /// Closes a connection. Requests in flight may still arrive.
    fn cut(&mut self, connection: ConnectionId) {
        if let Some(line) = self.connections.remove(&connection) {
            self.limbo.extend(line.requests.into_iter().filter(|words| words[0] == "ONCE"));
        }
    }

    fn network(&mut self) {
        let connections: Vec<ConnectionId> = self.connections.keys().copied().collect();
        for connection in connections {
            let trouble = self.random.below(100) < self.trouble;
            let Some(line) = self.connections.get_mut(&connection) else { continue };
            if !line.open {
                match self.random.below(10) {
                    0 if trouble => {
                        self.cut(connection);
                        self.step(Input::Lost(connection, "refused".to_string()));
                    }
                    0 => {
                        line.open = true;
                        let address = format!("server-{}:1", self.cluster.next_sid + 1);
                        self.step(Input::Connected(connection, address));
                    }
                    _ => {}
                }
                continue;
            }
            if trouble && self.random.below(40) == 0 {
                line.silent = true;
            }
            if line.silent && self.random.below(200) == 0 {
                line.silent = false;
            }
            if trouble && self.random.below(40) == 0 {
                self.cut(connection);
                self.step(Input::Lost(connection, "reset".to_string()));
                continue;
            }
            if !line.silent
                && self.random.below(3) == 0
                && let Some(words) = line.requests.pop_front()
            {
                self.serve(connection, words, trouble);
            }
        }
    }

    fn serve(&mut self, connection: ConnectionId, words: Vec<Bytes>, trouble: bool) {
        let error = |text: &'static str| Reply::Error(text.into());
        let reply = match self.random.below(8) {
            _ if words[..] == ["PONTOON", "ID"] => self.cluster.execute(&words),
            0 if trouble => error("NOREPLICAS no majority"),
            1 if trouble => error("TRYAGAIN"),
            2 | 3 if trouble => {
                self.limbo.extend((words[0] == "ONCE").then_some(words));
                error("UNKNOWN timed out")
            }
            4 if trouble => {
                // The reply is lost with the connection.
                self.cluster.execute(&words);
                self.cut(connection);
                return self.step(Input::Lost(connection, "reset".to_string()));
            }
            _ => self.cluster.execute(&words),
        };
        self.step(Input::Reply(connection, reply));
    }

    /// Occasionally executes or drops one of the attempts in limbo.
    fn late_attempts(&mut self, one_in: u64) {
        if !self.limbo.is_empty() && self.random.below(one_in) == 0 {
            let at = self.random.below(self.limbo.len() as u64) as usize;
            let words = self.limbo.swap_remove(at);
            if self.random.below(4) > 0 {
                self.cluster.execute(&words);
            }
            // The network may deliver it twice.
            if self.random.below(8) == 0 {
                self.limbo.push(words);
            }
        }
    }
}

impl Cluster {
    fn execute(&mut self, words: &[Bytes]) -> Reply {
        let words: Vec<&str> = words.iter().map(|word| std::str::from_utf8(word).expect("text")).collect();
        let number = |word: &str| word.parse::<u64>().expect("a number");
        match words[..] {
            ["SESSION", "OPEN"] => {
                self.next_sid += 1;
                self.sessions.insert(self.next_sid, Session::default());
                Reply::Bytes(self.next_sid.to_string().into())
            }
            ["PONTOON", "ID"] => Reply::Array(vec![
                Reply::Bytes("id".into()),
                Reply::Integer(1),
                Reply::Integer(0),
                Reply::Integer(16_383),
            ]),
            // Members come and go.
            ["PONTOON", "MEMBERS"] => {
                let member = |id: u64| {
                    let texts = ["voter".to_string(), format!("server-{id}:1"), String::new()];
                    let texts = texts.into_iter().map(|text| Reply::Bytes(text.into()));
                    Reply::Array([Reply::Integer(id.cast_signed())].into_iter().chain(texts).collect())
                };
                Reply::Array((self.next_sid..self.next_sid + 3).map(member).collect())
            }
            ["SESSION", "KEEPALIVE", sid] if self.sessions.contains_key(&number(sid)) => Reply::Ok,
            ["SESSION", ..] => Reply::Error("SESSIONEXPIRED".into()),
            ["ONCE", sid, seq, ack, "APPEND", call] => {
                let (sid, seq, ack, call) = (number(sid), number(seq), number(ack), number(call));
                assert!(
                    ack >= 1 && ack <= seq && seq < ack + WINDOW,
                    "seq {seq} is outside of the window from {ack}"
                );
                let Some(session) = self.sessions.get_mut(&sid) else {
                    self.expired += 1;
                    return Reply::Error("SESSIONEXPIRED".into());
                };
                if seq < session.floor {
                    self.stale += 1;
                    return Reply::Error("STALE".into());
                }
                let reply = match session.replies.get(&seq) {
                    Some(&recorded) => {
                        self.joined += 1;
                        recorded
                    }
                    None => {
                        assert!(!self.over.contains(&call), "call {call} was executed after a later one");
                        *self.executed.entry(call).or_default() += 1;
                        session.replies.insert(seq, call.cast_signed());
                        call.cast_signed()
                    }
                };
                session.floor = session.floor.max(ack);
                session.replies = session.replies.split_off(&session.floor);
                Reply::Integer(reply)
            }
            _ => panic!("the machine sent {words:?}"),
        }
    }
}

#[test]
fn a_run_is_deterministic_for_a_given_seed() {
    let lines = |world: World| -> BTreeSet<String> {
        world.outcomes.iter().map(|(call, outcome)| format!("{call} {outcome:?}")).collect()
    };
    assert_eq!(lines(World::new(7).run()), lines(World::new(7).run()));
}
