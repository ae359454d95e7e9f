//! An intruder: a client that sends arbitrary commands, and requests in sessions of other clients.

use bytes::Bytes;
use pontoon_kv::{Database, Seq, SessionId, SessionKind};
use pontoon_replica::{Answer, Request};
use pontoon_swarm::Rng;

use super::World;
use crate::{
    check::Violation,
    client::Attempt,
    cluster::{ClientId, Cluster},
    command::{parse, parse_in, words},
};

pub(super) const INTRUDER: ClientId = ClientId::MAX;

/// Attempt number of requests that must not be executed.
const FORBIDDEN: Attempt = 1;

impl World {
    pub(super) fn intrude(&mut self) {
        let server = self.rng.below(self.servers().len() as u64) as usize;
        let process = self.nodes[server].process.iter();
        let sessions: Vec<_> = process.flat_map(|process| process.machine.open_sessions()).collect();
        let (requests, attempt) = requests(&mut self.rng, &sessions);
        for request in requests {
            self.on_request(server, INTRUDER, attempt, request, true);
        }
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
                SessionKind::Client(_) => in_client_session(rng, session, next),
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

/// Draws the intruder's requests in the session of another client. Anybody who knows the session's
/// id may use the session. But the servers refuse requests whose replies the client has
/// acknowledged.
fn in_client_session(rng: &mut Rng, session: SessionId, next: Seq) -> (Vec<Request>, Attempt) {
    match rng.below(4) {
        0 if rng.chance(0.1) => (vec![Request::CloseSession(session, Default::default())], 0),
        0 | 1 => (vec![Request::KeepAliveSession(session, Default::default())], 0),
        _ => (vec![append(session, rng.below(next.0), rng.below(1_000))], FORBIDDEN),
    }
}

/// Draws the intruder's requests in the session that a server uses for its plain Redis clients.
/// These requests have the sequence numbers of the server's pending writes.
fn in_server_session(rng: &mut Rng, session: SessionId, next: Seq) -> Vec<Request> {
    match rng.below(6) {
        0 => vec![Request::CloseSession(session, Default::default())],
        1 => vec![Request::KeepAliveSession(session, Default::default())],
        _ => (next.0..next.0 + 8).map(|seq| append(session, seq, 1)).collect(),
    }
}

/// An append to a key of the other clients. If it takes effect, their histories show it.
fn append(session: SessionId, seq: u64, ack: u64) -> Request {
    Request::once(Default::default(), session, Seq(seq), Seq(ack), parse(&words("APPEND k0 intruder;")))
}

/// A script whose result depends on all that could differ between two servers: random numbers, the
/// order of a table, memory addresses and the clock.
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
