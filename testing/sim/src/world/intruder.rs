//! An intruder: a client that sends arbitrary commands, and requests in other clients' sessions.

use bytes::Bytes;
use pontoon_kv::{
    Command, Credentials, Database, Grant, Principal, Seq, SessionId, SessionKind, WriteId, WriteKind,
};
use pontoon_replica::{Answer, Request};
use pontoon_swarm::Rng;

use super::World;
use crate::{
    check::Violation,
    client::Attempt,
    cluster::{ClientId, Cluster, Server},
    command::{parse, parse_in, words},
};

pub(super) const INTRUDER: ClientId = ClientId::MAX;

/// A user who owns no session.
pub(super) const STRANGER: Principal = Principal(666);

/// Attempt number of requests that must not be executed.
const FORBIDDEN: Attempt = 1;

impl World {
    pub(super) fn intrude(&mut self) {
        let (server, sessions) = self.spy_on_sessions();
        let (requests, attempt) = requests(&mut self.rng, &sessions);
        for request in requests {
            self.on_request(server, INTRUDER, attempt, request, true);
        }
    }

    /// Attacks a client's session without its credentials. Returns its id, and an unused number.
    pub(super) fn intrude_as_stranger(&mut self) -> Option<(SessionId, Seq)> {
        let (server, mut sessions) = self.spy_on_sessions();
        self.rng.shuffle(&mut sessions);
        let (session, owner, next) = sessions.into_iter().find_map(|(session, kind, next)| match kind {
            SessionKind::Client(owner) => Some((session, owner, next)),
            SessionKind::Server => None,
        })?;
        let request = as_stranger(&mut self.rng, session, owner, next);
        self.on_request(server, INTRUDER, FORBIDDEN, request, true);
        Some((session, Seq(next.0 + 8)))
    }

    /// Draws a server, and returns it with the sessions in its state.
    fn spy_on_sessions(&mut self) -> (Server, Vec<(SessionId, SessionKind, Seq)>) {
        let server = self.rng.below(self.servers().len() as u64) as usize;
        let process = self.nodes[server].process.iter();
        (server, process.flat_map(|process| process.machine.open_sessions()).collect())
    }

    pub(super) fn on_intruder_answer(&mut self, attempt: Attempt, answer: Option<Answer>) {
        if attempt == FORBIDDEN && matches!(answer, Some(Answer::Reply(_) | Answer::Done)) {
            let details = format!("the answer to an intruder is {answer:?}");
            self.record(Err(Violation::new("a session belongs to its owner", details)));
        }
    }
}

fn requests(rng: &mut Rng, sessions: &[(SessionId, SessionKind, Seq)]) -> (Vec<Request>, Attempt) {
    match rng.below(8) {
        0 => (vec![Request::OpenSession { random: 0, owner: Default::default() }], 0),
        1..4 if !sessions.is_empty() => {
            let (session, kind, next) = *rng.pick(sessions);
            match kind {
                SessionKind::Client(owner) if rng.chance(0.4) => {
                    (vec![as_stranger(rng, session, owner, next)], FORBIDDEN)
                }
                SessionKind::Client(owner) => as_owner(rng, session, owner, next),
                SessionKind::Server => (in_server_session(rng, session, next), FORBIDDEN),
            }
        }
        _ => {
            let (database, words) = command(rng);
            let database = Database::new(database).expect("there are 16 databases");
            (vec![Request::Plain(parse_in(database, &words))], 0)
        }
    }
}

/// Draws requests with the credentials of a session's owner, who may even close it. But the servers
/// refuse requests whose replies the client has acknowledged.
fn as_owner(rng: &mut Rng, session: SessionId, owner: Credentials, next: Seq) -> (Vec<Request>, Attempt) {
    match rng.below(4) {
        0 if rng.chance(0.2) => (vec![Request::CloseSession(session, owner.user)], 0),
        0 | 1 => (vec![Request::KeepAliveSession(session, owner.user)], 0),
        _ => (vec![append(owner, session, rng.below(next.0), rng.below(1_000))], FORBIDDEN),
    }
}

/// Draws a request that would succeed with the right credentials: it reads a stored reply, uses up
/// a number, requeues a pop, or manages the session.
fn as_stranger(rng: &mut Rng, session: SessionId, owner: Credentials, next: Seq) -> Request {
    // Without the grant, not even a proxy's own user may write in its sessions.
    let user = if owner.grant.is_some() && rng.chance(0.5) { owner.user } else { STRANGER };
    let sender = Credentials { user, grant: rng.chance(0.5).then(|| Grant::of(b"a guess")) };
    let seq = Seq(next.0 + rng.below(4));
    let empty =
        |kind| Request::WithId(WriteId { session, seq, ack: seq, kind, sender }.into(), Command::barrier());
    match rng.below(6) {
        0 => Request::CloseSession(session, STRANGER),
        1 => Request::KeepAliveSession(session, STRANGER),
        2 => empty(WriteKind::Requeue),
        3 => empty(WriteKind::Ordered { after: Seq(0) }),
        _ => append(sender, session, seq.0, seq.0),
    }
}

/// Draws the intruder's requests in the session that a server uses for its plain Redis clients.
/// These requests have the sequence numbers of the server's pending writes.
fn in_server_session(rng: &mut Rng, session: SessionId, next: Seq) -> Vec<Request> {
    match rng.below(6) {
        0 => vec![Request::CloseSession(session, Default::default())],
        1 => vec![Request::KeepAliveSession(session, Default::default())],
        _ => (next.0..next.0 + 8).map(|seq| append(Credentials::DEFAULT, session, seq, 1)).collect(),
    }
}

/// An append to a key of the other clients. If it takes effect, their histories show it.
fn append(sender: Credentials, session: SessionId, seq: u64, ack: u64) -> Request {
    let write_id = WriteId { session, seq: Seq(seq), ack: Seq(ack), kind: WriteKind::Unordered, sender };
    Request::WithId(write_id.into(), parse(&words("APPEND k0 intruder;")))
}

/// A script whose result depends on everything that could differ between two servers: random
/// numbers, table iteration order, memory addresses and the clock.
const SCRIPT: &str = "local t = {math.random(1e6), tostring({}), redis.call('TIME')[2]} \
    for k in pairs({a = 1, b = 2, [type] = 3, [{}] = 4}) do t[#t + 1] = tostring(k) end \
    redis.call('SET', KEYS[1], table.concat(t, ' ')) return #t";

/// Draws a command on the intruder's own keys, and the database for it.
fn command(rng: &mut Rng) -> (u8, Vec<Bytes>) {
    if rng.chance(0.1) {
        // No other command writes this key, so a difference between servers stays visible.
        let key = format!("intruder-script-{}", rng.below(5));
        return (0, vec!["EVAL".into(), SCRIPT.into(), "1".into(), key.into()]);
    }
    if rng.chance(0.1) {
        // The other clients use database 0 only.
        let commands = ["FLUSHDB", "SWAPDB 1 2", "DBSIZE", "SCAN 0 COUNT 2", "RANDOMKEY"];
        let command = rng.pick(&commands);
        return (1, words(command));
    }
    (rng.below(2) as u8, words(&command_on_keys(rng)))
}

fn command_on_keys(rng: &mut Rng) -> String {
    let key = format!("intruder-{}", rng.below(5));
    let other = format!("intruder-{}", rng.below(5));
    let length = if rng.chance(0.02) { 40_000 } else { 20 };
    let value = "5".repeat(rng.below(length) as usize);
    match rng.below(14) {
        0 => format!("INCRBY {key} {}", rng.next() as i64),
        1 => format!("MSET {key} {value} {other} {value}"),
        2 => format!("DEL {key} {other}"),
        3 => format!("MGET {key} {other}"),
        4 => format!("EXISTS {key}"),
        5 => format!("SET {key} {value}{}", rng.pick(&["", " GET", " NX", " XX", " XX GET"])),
        6 => format!("APPEND {key} {}", "x".repeat(rng.below(9_000) as usize)),
        7 => format!("SET {key} {value} PX {}", rng.within((1, 2_000))),
        8 => format!("PEXPIRE {key} {}{}", rng.below(2_000), rng.pick(&["", " NX", " XX", " GT", " LT"])),
        9 => format!("GETEX {key} {}", rng.pick(&["PX 300", "PERSIST", "PXAT 5000"])),
        10 => format!("{} {key} {other}", rng.pick(&["RENAME", "COPY", "LCS"])),
        11 => format!("SETRANGE {key} {} {value}", rng.below(9_000)),
        12 => format!("BITOP XOR {key} {key} {other}"),
        _ => format!("BATCH 3 2 GET {key} 3 INCRBY {other} 1 3 SET {key} {value}"),
    }
}
