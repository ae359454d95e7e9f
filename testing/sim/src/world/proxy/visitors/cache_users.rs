//! Cache users: visitors that check the guarantees of local reads.
//!
//! Users increment and read a few shared counters, in a database with local reads or in its
//! linearizable neighbor. Another host increments the same counters without the proxy, and
//! sometimes changes the setting. Counters only grow, so each guarantee is a lower bound.

use std::collections::VecDeque;

use pontoon_kv::{Change, Database, FeatureLevel, Slot};
use pontoon_replica::{Answer, Request};
use pontoon_resp::{Reply, parse_integer};

use super::{Event, Kind, ProxyEvent, Step, Visitor, Visitors, World};
use crate::{
    check::{Violation, ensure},
    client::Attempt,
    cluster::ClientId,
    command::{parse_in, words},
    time::{MS, SECOND},
};

/// The client id of the other host. The attempt number of an increment is its counter's number.
pub(in crate::world) const OTHER_HOST: ClientId = ClientId::MAX - 32;

/// No other client uses these databases.
const LOCAL: u8 = 10;
const LINEARIZABLE: u8 = 11;

/// The slots of these keys are far apart, so most splits separate them.
const COUNTERS: [(u8, &str); 3] = [(LOCAL, "a"), (LOCAL, "b"), (LINEARIZABLE, "a")];

const STALENESS_US_MAX: u64 = SECOND;

pub(super) type Counters = [Counter; COUNTERS.len()];

#[derive(Debug, Default)]
pub(super) struct Counter {
    /// The highest value that the proxy has returned to any client, even before a restart.
    through_proxy: i64,
    /// Each new highest value that any host has received, with the time.
    history: Vec<(u64, i64)>,
}

#[derive(Debug)]
pub(super) struct CacheUser {
    database: u8,
    pipelines_left: u64,
    /// Number of unanswered requests in the handshake.
    handshake: u8,
    /// The unanswered requests after the handshake.
    pending: VecDeque<Expectation>,
    /// The latest value of each counter on this connection.
    seen: [i64; COUNTERS.len()],
}

#[derive(Debug)]
struct Expectation {
    counter: usize,
    /// The lowest value that each property allows.
    bounds: [(&'static str, i64); 2],
}

impl Counter {
    fn value_at(&self, time: u64) -> i64 {
        self.history.iter().rfind(|(at, _)| *at <= time).map_or(0, |(_, value)| *value)
    }

    fn record(&mut self, value: i64, now: u64) {
        if value > self.value_at(now) {
            self.history.push((now, value));
        }
    }
}

impl CacheUser {
    pub(super) fn is_served(&self) -> bool {
        self.pipelines_left == 0 && self.pending.is_empty()
    }
}

impl World {
    /// Starts the other host, and lets cache users visit the proxy until the clients stop.
    pub(crate) fn add_cache_users(&mut self) {
        self.schedule(0, Event::Proxy(ProxyEvent::OtherHost));
        for _ in 0..2 {
            self.schedule(SECOND / 2, Event::Proxy(ProxyEvent::Arrival(Kind::CacheUser)));
        }
    }

    pub(super) fn connect_cache_user(&mut self, id: usize) -> CacheUser {
        let database = if self.rng.chance(0.8) { LOCAL } else { LINEARIZABLE };
        self.use_proxy(id);
        self.send_as_visitor(id, &format!("SELECT {database}"));
        // Such a client stays on its server, so the proxy may use two servers at once.
        let asks_for_id = self.rng.chance(0.4);
        if asks_for_id {
            self.send_as_visitor(id, "CLIENT ID");
        }
        let handshake = 1 + u8::from(asks_for_id);
        let pipelines_left = self.rng.within((1, 30));
        CacheUser { database, pipelines_left, handshake, pending: VecDeque::new(), seen: Default::default() }
    }

    pub(super) fn send_as_cache_user(&mut self, id: usize) {
        let (now, mut rng, mut requests) = (self.now, self.rng.fork(), Vec::new());
        let Visitors { connected, counters, .. } = &mut self.proxy().visitors;
        let Some(Visitor::CacheUser(own)) = connected.get_mut(&id) else { unreachable!("only they send") };
        own.pipelines_left -= 1;
        for _ in 0..*rng.pick(&[1, 1, 2, 4]) {
            let counter = if own.database == LOCAL { rng.below(2) as usize } else { 2 };
            let command = match rng.below(12) {
                0 | 1 => "INCR",
                2 => "BATCH 1 2 GET",
                3 => "EVAL_RO return(redis.call('GET',KEYS[1])) 1",
                4 | 5 => "MGET",
                _ => "GET",
            };
            let known = &counters[counter];
            let freshness = match (own.database, command) {
                (LOCAL, "GET" | "MGET") => {
                    ("a local read is recent", known.value_at(now.saturating_sub(STALENESS_US_MAX)))
                }
                _ => ("only local reads may be stale", known.value_at(now)),
            };
            let bounds = [("a proxy's clients never go back in time", known.through_proxy), freshness];
            own.pending.push_back(Expectation { counter, bounds });
            requests.push(format!("{command} {}", COUNTERS[counter].1));
        }
        for request in requests {
            self.send_as_visitor(id, &request);
        }
        self.advance_relay(id);
    }

    pub(super) fn on_cache_user_reply(
        &mut self,
        id: usize,
        own: &mut CacheUser,
        reply: &Reply,
    ) -> Result<(), Violation> {
        let expectation = own.pending.pop_front();
        own.handshake = own.handshake.saturating_sub(1);
        let is_refused = expectation.is_none() && matches!(reply, Reply::Error(_));
        if is_refused || self.applications.are_stopped {
            own.pipelines_left = 0;
        }
        if own.handshake == 0 && own.pending.is_empty() {
            let pause_us = self.rng.below(40 * MS);
            self.schedule_step(id, pause_us, if own.is_served() { Step::Close } else { Step::Send });
        }
        let (Some(Expectation { counter, bounds }), Some(value)) = (expectation, value_of(reply)) else {
            return self.check_proxy_reply(id, reply);
        };
        for (property, min) in bounds.into_iter().chain([("a pipeline stays in order", own.seen[counter])]) {
            ensure!(value >= min, property, "a{id} sees {value} in {:?}, after {min}", COUNTERS[counter]);
        }
        own.seen[counter] = value;
        let now = self.now;
        let known = &mut self.proxy().visitors.counters[counter];
        known.through_proxy = known.through_proxy.max(value);
        known.record(value, now);
        Ok(())
    }

    /// Sends one request directly to a server. This repeats until the clients stop.
    pub(in crate::world::proxy) fn step_other_host(&mut self) {
        if self.applications.are_stopped {
            return;
        }
        let pause_us = self.rng.below(100 * MS);
        self.schedule(pause_us, Event::Proxy(ProxyEvent::OtherHost));
        let is_local = self.groups[0].members.limits.local_databases != 0;
        let has_setting =
            self.groups.iter().all(|group| group.members.limits.level.includes(FeatureLevel::SECOND));
        let counter = self.rng.below(COUNTERS.len() as u64);
        let (group, request) = if has_setting && self.rng.chance(if is_local { 0.01 } else { 0.5 }) {
            let value = if is_local { "0" } else { "1" };
            let settings = vec![(format!("db{LOCAL}-reads").into(), value.into())];
            (0, Request::Change(Change::Set { settings }))
        } else {
            let (database, key) = COUNTERS[counter as usize];
            let owner = self.groups.iter().position(|group| group.slots.contains(Slot::of(key.as_bytes())));
            let write =
                parse_in(Database::new(database).expect("there are 16"), &words(&format!("INCR {key}")));
            (owner.expect("each slot has an owner"), Request::Plain(write))
        };
        let servers = self.running(group);
        if !servers.is_empty() {
            let server = *self.rng.pick(&servers);
            self.on_request(server, OTHER_HOST, counter, request, true);
        }
    }

    pub(in crate::world) fn on_other_host_answer(&mut self, counter: Attempt, answer: &Answer) {
        if let (Some(proxy), Answer::Reply(Reply::Integer(value))) = (&mut self.proxy, answer) {
            proxy.visitors.counters[counter as usize].record(*value, self.now);
        }
    }
}

/// The counter's value in a reply, or `None` for an error or the reply to `SELECT`.
fn value_of(reply: &Reply) -> Option<i64> {
    match reply {
        Reply::Error(_) | Reply::Ok => None,
        Reply::Nil => Some(0),
        Reply::Integer(value) => Some(*value),
        Reply::Bytes(text) => Some(parse_integer(text).expect("a counter is a number")),
        Reply::Array(replies) => value_of(&replies[0]),
        _ => panic!("a cache user gets {reply:?}"),
    }
}
