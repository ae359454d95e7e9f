//! A plain Redis client: it asks one server and never retries a write that may have been executed.
//! Like `redis-cli -c`, it follows `MOVED`, and keeps no map.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use pontoon_replica::{Answer, Request};
use pontoon_resp::{Reply, cluster::Moved};
use pontoon_swarm::Rng;

use super::{Attempt, Client, Effect, Listeners};
use crate::{
    cluster::Server,
    command::parse,
    history::{Op, Outcome},
    time::MS,
};

/// Time limit for a request, longer than a server's request timeout.
const TIMEOUT_US: u64 = 7_000 * MS;

/// Maximum number of redirects that a request follows.
const REDIRECTS_MAX: u32 = 16;

#[derive(Debug)]
pub struct PlainClient {
    rng: Rng,
    listeners: Listeners,
    servers: Vec<Server>,
    server: Server,
    next_attempt: Attempt,
    pending: BTreeMap<Attempt, Pending>,
    effects: VecDeque<Effect>,
}

#[derive(Debug)]
struct Pending {
    op: Op,
    request: Request,
    deadline: u64,
    redirects: u32,
}

impl PlainClient {
    /// Creates a client that sends its requests to one of these servers. After a failure, the
    /// client picks a server again.
    pub fn new(mut rng: Rng, servers: Vec<Server>, listeners: Listeners) -> PlainClient {
        let server = *rng.pick(&servers);
        let (pending, effects) = (BTreeMap::new(), VecDeque::new());
        PlainClient { rng, listeners, servers, server, next_attempt: 1, pending, effects }
    }

    fn send(&mut self, now: u64, op: Op, request: Request, redirects: u32) {
        let (attempt, deadline) = (self.next_attempt, now + TIMEOUT_US);
        self.next_attempt += 1;
        self.pending.insert(attempt, Pending { op, request: request.clone(), deadline, redirects });
        self.effects.push_back(Effect::Send { server: self.server, attempt, request });
        self.effects.push_back(Effect::WakeAt(deadline));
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
        self.send(now, op, Request::Plain(parse(&words)), 0);
    }

    fn on_answer(&mut self, now: u64, attempt: Attempt, answer: Option<Answer>) {
        let Some(Pending { op, request, redirects, .. }) = self.pending.remove(&attempt) else { return };
        if let Some(Answer::Reply(Reply::Error(error))) = &answer
            && let Some((server, _)) =
                Moved::parse(error).and_then(|moved| self.listeners.get(&moved.address))
            && redirects < REDIRECTS_MAX
        {
            self.server = server;
            return self.send(now, op, request, redirects + 1);
        }
        self.end(op, outcome(answer));
    }

    fn on_wake(&mut self, now: u64) {
        while let Some(first) = self.pending.first_entry().filter(|first| first.get().deadline <= now) {
            let op = first.remove().op;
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
