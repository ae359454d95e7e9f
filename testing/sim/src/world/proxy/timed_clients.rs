//! Timed clients: clients of the proxy that accept no error and no long pause.
//!
//! Each has a counter and a value of its own, and sends one request at a time. So it knows each
//! reply in advance, and notices a write that is lost or repeated.

use std::mem;

use bytes::BytesMut;
use pontoon_resp::{ErrorCode, Reply, ReplyParser};
use pontoon_swarm::Rng;

use super::{Event, ProxyEvent, World};
use crate::{
    check::{Violation, ensure},
    command::words,
    time::MS,
    trace::trace,
};

/// The application number of the first timed client.
const FIRST: usize = 1_000;

const PROPERTY: &str = "the proxy serves while a majority is healthy";

/// The requests of a timed client.
#[derive(Debug, Clone, Copy)]
pub struct TimedLoad {
    /// Maximum pause between a reply and the next request.
    pub pause_us_max: u64,
    pub writes_percent: u64,
    /// The share of requests for the value. The others are for the counter.
    pub values_percent: u64,
    pub value_bytes: usize,
}

#[derive(Debug)]
pub(super) struct TimedClient {
    /// `None` once the client has stopped.
    load: Option<TimedLoad>,
    latency_us_max: u64,
    /// The time within which the client accepts a refusal. `None` means that it accepts none.
    refusal_us_max: Option<u64>,
    /// The counter and the value before the unanswered request, which a refusal restores.
    before: (i64, Reply),
    rng: Rng,
    counter: i64,
    value: Reply,
    /// The time at which the unanswered request was sent, and its expected reply.
    pending: Option<(u64, Reply)>,
    latencies_us: Vec<u64>,
}

impl TimedClient {
    /// Draws a request, and returns it with its expected reply.
    fn draw(&mut self, id: usize, load: TimedLoad) -> (String, Reply) {
        self.before = (self.counter, self.value.clone());
        let writes = self.rng.below(100) < load.writes_percent;
        let uses_value = self.rng.below(100) < load.values_percent;
        if self.value == Reply::Nil || writes && uses_value {
            let value = format!("{}{}", self.rng.below(1_000), "x".repeat(load.value_bytes));
            self.value = Reply::Bytes(value.clone().into());
            (format!("SET value{id} {value}"), Reply::Ok)
        } else if self.counter == 0 || writes {
            self.counter += 1;
            (format!("INCR counter{id}"), Reply::Integer(self.counter))
        } else if uses_value {
            (format!("GET value{id}"), self.value.clone())
        } else {
            (format!("GET counter{id}"), Reply::Bytes(self.counter.to_string().into()))
        }
    }

    fn on_reply(&mut self, id: usize, reply: &Reply, now: u64) -> Result<(), Violation> {
        let (sent_at, expected) = self.pending.take().expect("each reply has a request");
        let took_us = now - sent_at;
        if matches!(reply, Reply::Error(error) if matches!(ErrorCode::of(error), Some(ErrorCode::NoReplicas | ErrorCode::NotReady)))
            && self.refusal_us_max.is_some_and(|limit| took_us <= limit)
        {
            (self.counter, self.value) = self.before.clone();
            return Ok(());
        }
        ensure!(
            *reply == expected && took_us <= self.latency_us_max,
            PROPERTY,
            "a{id} gets {:.80} after {} ms",
            format!("{reply:?}"),
            took_us / MS
        );
        self.latencies_us.push(took_us);
        Ok(())
    }
}

impl World {
    /// Adds a client to the proxy. A wrong reply, or one after `latency_us_max`, is a violation.
    pub fn add_timed_client(&mut self, load: TimedLoad, latency_us_max: u64) {
        self.add_timed_client_with(load, latency_us_max, None);
    }

    /// Adds a timed client that also accepts a not-executed error within `refusal_us_max`.
    pub fn add_timed_client_with(
        &mut self,
        load: TimedLoad,
        latency_us_max: u64,
        refusal_us_max: Option<u64>,
    ) {
        let client = TimedClient {
            load: Some(load),
            latency_us_max,
            refusal_us_max,
            before: (0, Reply::Nil),
            rng: self.rng.fork(),
            counter: 0,
            value: Reply::Nil,
            pending: None,
            latencies_us: Vec::new(),
        };
        let id = FIRST + self.proxy().timed_clients.len();
        self.proxy().timed_clients.insert(id, client);
        self.use_proxy(id);
        self.schedule(0, Event::Proxy(ProxyEvent::TimedRequest(id)));
    }

    /// Stops the timed clients, and waits for their last replies.
    ///
    /// # Errors
    ///
    /// A reply is wrong, late or missing.
    pub fn stop_timed_clients(&mut self) -> Result<(), Violation> {
        self.proxy().timed_clients.values_mut().for_each(|client| client.load = None);
        let deadline = |client: &TimedClient| Some(client.pending.as_ref()?.0 + client.latency_us_max);
        while let Some(at) = self.proxy().timed_clients.values().filter_map(deadline).min() {
            ensure!(self.now <= at, PROPERTY, "the reply that was due at {at} µs is missing");
            self.run_until(self.now + MS)?;
        }
        Ok(())
    }

    /// The median latency of the timed clients since the last call. `None` means that they got no
    /// reply.
    pub fn take_median_latency_us(&mut self) -> Option<u64> {
        let clients = self.proxy().timed_clients.values_mut();
        let mut all: Vec<u64> = clients.flat_map(|client| mem::take(&mut client.latencies_us)).collect();
        all.sort_unstable();
        all.get(all.len() / 2).copied()
    }

    /// The longest latency of the timed clients since the last median was taken, or 0.
    pub fn longest_latency_us(&mut self) -> u64 {
        self.proxy()
            .timed_clients
            .values()
            .flat_map(|client| &client.latencies_us)
            .copied()
            .max()
            .unwrap_or(0)
    }

    pub(super) fn send_timed_request(&mut self, id: usize) {
        let now = self.now;
        let client = self.timed_client(id);
        let Some(load) = client.load else { return };
        let (request, reply) = client.draw(id, load);
        client.pending = Some((now, reply));
        trace!(self, "a{id} sends {request:.30}");
        self.send_to_proxy(id, &words(&request));
    }

    pub(super) fn on_timed_replies(&mut self, id: usize, mut replies: BytesMut) {
        while let Some(reply) = ReplyParser::default().parse(&mut replies).expect("replies are RESP") {
            let now = self.now;
            let client = self.timed_client(id);
            let result = client.on_reply(id, &reply, now);
            if let Some(load) = client.load {
                let pause = client.rng.below(load.pause_us_max);
                self.schedule(pause, Event::Proxy(ProxyEvent::TimedRequest(id)));
            }
            self.counts.add("timed replies", 1);
            self.record(result);
        }
    }

    fn timed_client(&mut self, id: usize) -> &mut TimedClient {
        self.proxy().timed_clients.get_mut(&id).expect("a timed client is never removed")
    }
}
