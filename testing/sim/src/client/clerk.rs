//! The real Clerk's state machine ([`pontoon_clerk::machine`]), on the simulator's network.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use pontoon_clerk::{
    ClerkError, ClerkOptions,
    machine::{CallId, ClerkMachine, ClerkRequest, ConnectionId, Input, Output, WireRequest},
};
use pontoon_kv::{ClusterMode, Limits, MEMBERS_MAX, Refusal, Seq, SessionId};
use pontoon_replica::{Answer, NotExecuted, Request};
use pontoon_resp::Reply;
use pontoon_swarm::Rng;

use super::{Attempt, Client, Effect, Listeners};
use crate::{
    cluster::Server,
    command::parse,
    history::{Op, Outcome},
};

/// Number of addresses that a clerk gets. A cluster must not have more servers, or the clerk might
/// know only servers that are down.
const SERVERS: usize = 9;

/// A client with a session: each of its writes takes effect once, however often it is sent.
#[derive(Debug)]
pub struct ClerkClient {
    machine: ClerkMachine,
    servers: Vec<Server>,
    listeners: Listeners,
    timeout: Duration,
    connections: BTreeMap<ConnectionId, Connection>,
    next_attempt: Attempt,
    /// Time of the wake-up that was requested last. It may have passed.
    wakes_at: u64,
    effects: VecDeque<Effect>,
}

#[derive(Debug)]
struct Connection {
    server: Server,
    /// Sent requests, in order. The Clerk must get the replies in this order, so a reply that
    /// arrives too early waits here.
    pending: VecDeque<(Attempt, Option<Reply>)>,
}

impl ClerkClient {
    pub fn new(
        mut rng: Rng,
        servers: Vec<Server>,
        listeners: Listeners,
        timeout_us: u64,
        limits: &Limits,
    ) -> ClerkClient {
        let options = ClerkOptions {
            inflight_max: rng.within((2, 256)) as usize,
            hedge_after: Duration::from_millis(rng.within((200, 3_000))),
            session_ttl: Duration::from_millis(limits.session_ttl_ms),
            // The lab suite restricts a Clerk to some servers, so it must learn no others.
            members_max: if limits.cluster_mode == ClusterMode::Strict { MEMBERS_MAX } else { 0 },
            // `perform` maps each address to a server when it handles `Output::Connect`.
            ..ClerkOptions::new((0..SERVERS).map(|server| server.to_string()))
        };
        ClerkClient {
            machine: ClerkMachine::new(options, rng.next()),
            servers,
            listeners,
            timeout: Duration::from_micros(timeout_us),
            connections: BTreeMap::new(),
            next_attempt: 1,
            wakes_at: 0,
            effects: VecDeque::new(),
        }
    }

    fn step(&mut self, now: u64, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            self.machine.step(Duration::from_micros(now), input);
            for output in self.machine.outputs() {
                inputs.extend(self.perform(output));
            }
        }
        if let Some(at) = self.machine.wake_at() {
            // Rounded up, because a wake-up before the timer is due would schedule the next one at
            // once.
            let at = at.as_nanos().div_ceil(1_000) as u64;
            if self.wakes_at <= now || at < self.wakes_at {
                self.wakes_at = at;
                self.effects.push_back(Effect::WakeAt(at));
            }
        }
    }

    /// Returns the input that follows at once: connections open and are verified without delay.
    fn perform(&mut self, output: Output) -> Option<Input> {
        match output {
            Output::Connect { connection, server } => {
                let given =
                    server.parse().ok().map(|number: usize| self.servers[number % self.servers.len()]);
                // A pool must not mistake a split's new server for one of the parent's.
                let listener = self.listeners.get(&server).filter(|(_, slots)| slots.is_some());
                let Some(server) = given.or(listener.map(|(server, _)| server)) else {
                    return Some(Input::Lost(connection, "nobody has the address".to_string()));
                };
                self.connections.insert(connection, Connection { server, pending: VecDeque::new() });
                return Some(Input::Connected(connection, String::new()));
            }
            Output::Send { connection, request: WireRequest::Identify } => {
                let identity = self.listeners.identity_of(self.connections.get(&connection)?.server);
                return Some(Input::Reply(connection, identity.to_reply()));
            }
            Output::Disconnect(connection) => drop(self.connections.remove(&connection)),
            Output::Send { connection, request } => self.send(connection, &request),
            Output::Finish { call, outcome } => {
                self.effects.push_back(Effect::End(call.0 as Op, self::outcome(outcome)));
            }
            Output::Closed => {}
        }
        None
    }

    fn lose(&mut self, now: u64, id: ConnectionId) {
        self.connections.remove(&id);
        self.step(now, Input::Lost(id, "the connection is lost".to_string()));
    }

    fn send(&mut self, connection: ConnectionId, sent: &WireRequest) {
        let Some(Connection { server, pending }) = self.connections.get_mut(&connection) else { return };
        let attempt = self.next_attempt;
        self.next_attempt += 1;
        pending.push_back((attempt, None));
        self.effects.push_back(match sent {
            WireRequest::Members => Effect::Ask { server: *server, attempt, subcommand: "MEMBERS" },
            WireRequest::Shards => Effect::Ask { server: *server, attempt, subcommand: "SHARDS" },
            _ => Effect::Send { server: *server, attempt, request: request(sent) },
        });
    }
}

impl Client for ClerkClient {
    fn call(&mut self, now: u64, op: Op, words: Vec<Bytes>) {
        let is_read = parse(&words).is_read();
        let request =
            if is_read { ClerkRequest::Read(words.into()) } else { ClerkRequest::Write(words.into()) };
        let deadline = Duration::from_micros(now) + self.timeout;
        self.step(now, Input::Submit { call: CallId(op as u64), request, shard: None, deadline });
    }

    fn on_answer(&mut self, now: u64, attempt: Attempt, answer: Option<Answer>) {
        let position = |connection: &Connection| connection.pending.iter().position(|(at, _)| *at == attempt);
        let found = self.connections.iter().find_map(|(id, connection)| Some((*id, position(connection)?)));
        let Some((id, at)) = found else { return };
        let Some(answer) = answer else {
            return self.lose(now, id);
        };
        let connection = self.connections.get_mut(&id).expect("it was just found");
        connection.pending[at].1 = Some(value(answer));
        while let Some(Connection { pending, .. }) = self.connections.get_mut(&id)
            && let Some((_, Some(_))) = pending.front()
        {
            let reply = pending.pop_front().and_then(|(_, reply)| reply).expect("it was just seen");
            self.step(now, Input::Reply(id, reply));
        }
    }

    fn on_wake(&mut self, now: u64) {
        self.step(now, Input::Tick);
    }

    fn set_servers(&mut self, now: u64, servers: Vec<Server>) {
        self.servers = servers;
        // All connections break, because the machine's server numbers now refer to other servers,
        // and some servers may be gone.
        let connections: Vec<ConnectionId> = self.connections.keys().copied().collect();
        connections.into_iter().for_each(|id| self.lose(now, id));
    }

    fn has_session(&self) -> bool {
        true
    }

    fn poll(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }
}

fn request(sent: &WireRequest) -> Request {
    match sent {
        WireRequest::Plain(words) => Request::Plain(parse(words)),
        WireRequest::Once { sid, seq, ack, command } => {
            let (session, seq, ack) = (SessionId(*sid), Seq(*seq), Seq(*ack));
            Request::once(Default::default(), session, seq, ack, parse(command))
        }
        WireRequest::OpenSession => Request::OpenSession { random: 0, owner: Default::default() },
        WireRequest::KeepAlive { sid } => Request::KeepAliveSession(SessionId(*sid), Default::default()),
        WireRequest::CloseSession { sid } => Request::CloseSession(SessionId(*sid), Default::default()),
        WireRequest::Members | WireRequest::Shards | WireRequest::Identify => {
            unreachable!("no server gets {sent:?}")
        }
    }
}

/// Converts an answer to the reply that a real server sends. An error has only its code, which is
/// enough for the Clerk's decisions.
fn value(answer: Answer) -> Reply {
    let error = |code: &'static str| Reply::Error(code.into());
    match answer {
        Answer::Reply(reply) => as_received(reply),
        Answer::Done => Reply::Ok,
        Answer::ReadIndex { .. } => unreachable!("only a subscription asks for a read index"),
        Answer::Opened(session) => Reply::Bytes(session.to_string().into()),
        Answer::Unknown(_) => error("UNKNOWN"),
        Answer::NotExecuted(reason) => error(match reason {
            NotExecuted::NoMajority
            | NotExecuted::TimedOut
            | NotExecuted::Refused(Refusal::SessionExists) => "NOREPLICAS",
            NotExecuted::Busy(_) => "TRYAGAIN",
            NotExecuted::Rejoining => "NOTREADY",
            NotExecuted::Stopping | NotExecuted::OutOfService(_) => "READONLY",
            NotExecuted::Refused(Refusal::SessionUnknown) => "SESSIONEXPIRED",
            NotExecuted::Refused(Refusal::Stale) => "STALE",
            NotExecuted::Refused(Refusal::OutsideWindow) => "OUTSIDEWINDOW",
            NotExecuted::Refused(Refusal::TooManySessions) => "TOOMANYSESSIONS",
            NotExecuted::Refused(Refusal::NotUpgraded) => "ERR",
            reason => panic!("a server retries the request by itself after {reason:?}"),
        }),
    }
}

/// Returns a reply as it comes out of a [`ClerkClient`], using only RESP2 types.
pub(crate) fn as_received(sent: Reply) -> Reply {
    match sent {
        Reply::Array(replies) | Reply::Set(replies) => {
            Reply::Array(replies.into_iter().map(as_received).collect())
        }
        Reply::Streams(streams) => {
            let pair = |(key, entries)| Reply::Array(vec![as_received(key), as_received(entries)]);
            Reply::Array(streams.into_iter().map(pair).collect())
        }
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            Reply::Array(pairs.into_iter().flat_map(<[Reply; 2]>::from).map(as_received).collect())
        }
        Reply::ByProtocol(forms) => as_received(forms[0].clone()),
        Reply::Table(table) => as_received(table.into_reply(pontoon_resp::Protocol::Resp2)),
        Reply::Decimal(text) => Reply::Bytes(text.into_owned().into()),
        Reply::Double(score) => Reply::Bytes(f64::from(score).to_string().into()),
        other => other,
    }
}

fn outcome(outcome: Result<Reply, ClerkError>) -> Outcome {
    match outcome {
        Ok(reply) => Outcome::Reply(reply),
        Err(ClerkError::NotExecuted { .. } | ClerkError::Rejected(_)) => Outcome::NotExecuted,
        Err(ClerkError::Unknown { .. } | ClerkError::ScriptFailed(_)) => Outcome::Unknown,
    }
}
