//! A plain Redis client: it asks one server and never repeats a write.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use pontoon_replica::{Answer, Request};
use pontoon_swarm::Rng;

use super::{Attempt, Client, Effect};
use crate::{
    cluster::Server,
    command::parse,
    history::{Op, Outcome},
    time::MS,
};

/// Time limit of a request, longer than a server's request timeout.
const TIMEOUT_US: u64 = 7_000 * MS;

#[derive(Debug)]
pub struct PlainClient {
    rng: Rng,
    servers: Vec<Server>,
    server: Server,
    next_attempt: Attempt,
    pending: BTreeMap<Attempt, (Op, u64)>,
    effects: VecDeque<Effect>,
}

impl PlainClient {
    /// Creates a client that sends its requests to one of these servers. After a failure, the
    /// client picks a server again.
    pub fn new(mut rng: Rng, servers: Vec<Server>) -> PlainClient {
        let server = *rng.pick(&servers);
        let (pending, effects) = (BTreeMap::new(), VecDeque::new());
        PlainClient { rng, servers, server, next_attempt: 1, pending, effects }
    }

    fn end(&mut self, op: Op, outcome: Outcome) {
        if !matches!(outcome, Outcome::Reply(_)) {
            self.server = *self.rng.pick(&self.servers);
        }
        self.effects.push_back(Effect::End(op, outcome));
    }
}

impl Client for PlainClient {
    fn call(&mut self, now: u64, op: Op, words: Vec<Bytes>) {
        let attempt = self.next_attempt;
        self.next_attempt += 1;
        self.pending.insert(attempt, (op, now + TIMEOUT_US));
        let request = Request::Plain(parse(&words));
        self.effects.push_back(Effect::Send { server: self.server, attempt, request });
        self.effects.push_back(Effect::WakeAt(now + TIMEOUT_US));
    }

    fn on_answer(&mut self, _now: u64, attempt: Attempt, answer: Option<Answer>) {
        if let Some((op, _)) = self.pending.remove(&attempt) {
            self.end(op, outcome(answer));
        }
    }

    fn on_wake(&mut self, now: u64) {
        while let Some(first) = self.pending.first_entry().filter(|first| first.get().1 <= now) {
            let (op, _) = first.remove();
            self.end(op, Outcome::Unknown);
        }
    }

    fn set_servers(&mut self, _now: u64, servers: Vec<Server>) {
        if !servers.contains(&self.server) {
            self.server = *self.rng.pick(&servers);
        }
        self.servers = servers;
    }

    fn has_session(&self) -> bool {
        false
    }

    fn poll(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }
}

/// Converts the answer to a command without a session.
pub(crate) fn outcome(answer: Option<Answer>) -> Outcome {
    match answer {
        Some(Answer::Reply(reply)) => reply.into(),
        Some(Answer::NotExecuted(_)) => Outcome::NotExecuted,
        Some(Answer::Unknown(_)) | None => Outcome::Unknown,
        Some(answer) => panic!("the answer to a command is {answer:?}"),
    }
}
