//! Retrying clients: clients of the proxy that behave like typical Redis libraries.
//!
//! After a timeout, an error or a lost connection, each reconnects, repeats its handshake and
//! resends its whole pipeline. Each write appends the number of its pipeline to the client's list.
//! So the list shows how often and in which order the attempts were executed.

use bytes::BytesMut;
use pontoon_resp::{Reply, ReplyParser, parse_integer};

use super::{Event, Proxy, ProxyEvent, World};
use crate::{
    check::{Violation, ensure},
    command::words,
    time::MS,
    trace::trace,
};

/// The application number of the first connection. Each connection has its own.
pub(super) const FIRST: usize = 1 << 33;

/// A client that closes sooner after its last write looks like one that never waits for replies, so
/// the proxy may let its writes finish after later ones.
const WAIT_US_MIN: u64 = 10 * MS;

/// The behavior of a retrying client.
#[derive(Debug, Clone, Copy)]
pub struct Library {
    /// How long the client waits for a reply.
    pub timeout_us: u64,
    /// Number of writes in a pipeline. They are sent up to a millisecond apart.
    pub pipeline: u64,
    /// Maximum pause between two pipelines.
    pub pause_us_max: u64,
    pub greets: bool,
}

#[derive(Debug)]
pub(super) struct RetryingClient {
    library: Library,
    connection: Option<usize>,
    /// Number of acknowledged pipelines.
    done: u64,
    phase: Phase,
    /// The time of the next step. Events at other times are outdated.
    steps_at: u64,
    /// The time of the latest write.
    wrote_at: u64,
    /// The pipelines whose writes no proxy has fenced, because it saw no timeout.
    unfenced: Vec<i64>,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Pausing,
    Greeting,
    Writing { sent: u64, answered: u64 },
}

impl World {
    /// Adds a client to the proxy, which writes until the applications stop.
    pub fn add_retrying_client(&mut self, library: Library) {
        let clients = &mut self.proxy().retrying_clients;
        clients.push(RetryingClient {
            library,
            connection: None,
            done: 0,
            phase: Phase::Pausing,
            steps_at: 0,
            wrote_at: 0,
            unfenced: Vec::new(),
        });
        let id = clients.len() - 1;
        self.enter(id, Phase::Pausing, 1);
    }

    /// Reads the lists of the retrying clients. Returns the highest execution count of any write.
    ///
    /// # Errors
    ///
    /// An acknowledged write is missing, or an abandoned one has landed after a later one.
    pub fn check_retrying_clients(&mut self) -> Result<u64, Violation> {
        let mut executions_max = 0;
        for id in 0..self.proxy().retrying_clients.len() {
            let RetryingClient { done, library, .. } = self.proxy().retrying_clients[id];
            let key = format!("attempts{id}");
            let list = self.read_all(&key, &[format!("LRANGE {key} 0 -1")])?.concat();
            let numbers: Vec<i64> = list.iter().filter_map(|number| parse_integer(number)).collect();
            let unfenced = &self.proxy().retrying_clients[id].unfenced;
            let fenced = numbers.iter().filter(|number| !unfenced.contains(number));
            ensure!(fenced.is_sorted(), "no abandoned write lands late", "{key} is {numbers:?}");
            for number in 0..done {
                let writes = numbers.iter().filter(|own| own.cast_unsigned() == number).count() as u64;
                ensure!(writes >= library.pipeline, "no acknowledged write is lost", "{key} lacks {number}");
                executions_max = executions_max.max(writes.div_ceil(library.pipeline));
            }
        }
        Ok(executions_max)
    }

    /// Number of connections that a retrying client has closed, but whose relays haven't ended.
    pub(super) fn abandoned_connections(&mut self) -> usize {
        let Proxy { relays, retrying_clients, retrying_connections, .. } = self.proxy();
        let is_open = |id: usize| retrying_clients.iter().any(|client| client.connection == Some(id));
        relays.range(FIRST..=FIRST + *retrying_connections).filter(|(id, _)| !is_open(**id)).count()
    }

    pub(super) fn step_retrying_client(&mut self, id: usize) {
        let RetryingClient { library, connection, done, phase, steps_at, .. } =
            self.proxy().retrying_clients[id];
        let beginning = Phase::Writing { sent: 0, answered: 0 };
        match (phase, connection) {
            _ if steps_at != self.now => {}
            (Phase::Pausing, _) if self.applications.are_stopped => {}
            // The connection waits in the listen backlog.
            (Phase::Pausing, None) if self.awaits_next_proxy(FIRST) => self.enter(id, phase, MS),
            (Phase::Pausing, None) => {
                self.proxy().retrying_connections += 1;
                let connection = FIRST + self.proxy().retrying_connections;
                trace!(self, "retrying client {id} connects as a{connection}");
                self.proxy().retrying_clients[id].connection = Some(connection);
                self.use_proxy(connection);
                if !library.greets {
                    return self.enter(id, beginning, 1);
                }
                self.send_to_proxy(connection, &words("HELLO 3"));
                self.enter(id, Phase::Greeting, library.timeout_us);
            }
            (Phase::Pausing, Some(_)) => self.enter(id, beginning, 1),
            (Phase::Writing { sent, answered }, Some(connection)) if sent < library.pipeline => {
                self.send_to_proxy(connection, &words(&format!("RPUSH attempts{id} {done}")));
                self.proxy().retrying_clients[id].wrote_at = self.now;
                let wait_us =
                    if sent + 1 < library.pipeline { self.rng.within((1, MS)) } else { library.timeout_us };
                self.enter(id, Phase::Writing { sent: sent + 1, answered }, wait_us);
            }
            _ => self.abandon_attempt(id),
        }
    }

    pub(super) fn on_retrying_replies(&mut self, connection: usize, mut replies: BytesMut, is_closed: bool) {
        let clients = &self.proxy().retrying_clients;
        let Some(id) = clients.iter().position(|client| client.connection == Some(connection)) else {
            return;
        };
        while let Some(reply) = ReplyParser::default().parse(&mut replies).expect("replies are RESP") {
            let RetryingClient { library, phase, done, .. } = &mut self.proxy().retrying_clients[id];
            match phase {
                _ if matches!(reply, Reply::Error(_)) => return self.abandon_attempt(id),
                Phase::Writing { answered, .. } if *answered + 1 < library.pipeline => *answered += 1,
                Phase::Writing { .. } => {
                    *done += 1;
                    let limits = (1, library.pause_us_max);
                    let pause_us = self.rng.within(limits);
                    self.enter(id, Phase::Pausing, pause_us);
                }
                Phase::Greeting | Phase::Pausing => self.enter(id, Phase::Pausing, 1),
            }
        }
        if is_closed {
            self.abandon_attempt(id);
        }
    }

    fn abandon_attempt(&mut self, id: usize) {
        let now = self.now;
        let Proxy { retrying_clients, relays, .. } = self.proxy();
        let client = &mut retrying_clients[id];
        let connection = client.connection.take().expect("it's connected");
        // A connection that the proxy has lost or closed is always fenced.
        if relays.contains_key(&connection) && now < client.wrote_at + WAIT_US_MIN {
            client.unfenced.push(client.done.cast_signed());
        }
        trace!(self, "a{connection} closes");
        self.counts.add("abandoned attempts", 1);
        self.close_at_proxy(connection);
        self.enter(id, Phase::Pausing, MS);
    }

    fn enter(&mut self, id: usize, phase: Phase, for_us: u64) {
        let steps_at = self.now + for_us;
        let client = &mut self.proxy().retrying_clients[id];
        client.phase = phase;
        client.steps_at = steps_at;
        self.schedule(for_us, Event::Proxy(ProxyEvent::Retrying(id)));
    }
}
