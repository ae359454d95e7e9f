//! Applications: Redis clients that send pipelines, transactions, blocking pops and subscriptions
//! over [connections](super::connections), directly or through a [proxy](super::proxy). Some keep
//! [caches](super::caches).
//!
//! The keys `left` and `{left}right` are counters that only *ticks* change: transactions that
//! increment both, and publish a message. So each reply with one of their values tells when its
//! request took effect. Only the clients that tick use a key for both writes and reads.

mod final_checks;

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use pontoon_kv::Message;
use pontoon_resp::{
    Reply, ReplyParser,
    cluster::{Moved, ShardId},
    parse_integer,
};
use pontoon_swarm::Rng;

use super::{
    Event, World, caches,
    connections::{ConnectionId, Peer},
};
use crate::{
    check::{
        CacheRequest, Change, CounterRequest, FreshCache, JobDelivery, MessageOrder, ProgramOrder, Queue,
        SafeResends, SlotOrder, Subscriber, Violation, ensure,
    },
    command::words,
    history::Outcome,
    time::MS,
    trace::trace,
};

/// An application sends nothing while it waits for this many replies.
const UNANSWERED_MAX: usize = 16;

/// Requests that follow each other so closely that a worker may count a list, and then find a
/// string. Their key has no jobs, because they would be lost.
const TYPE_CHANGES: [&str; 3] =
    ["RPUSH {awaited}other bait", "SET {awaited}other text", "DEL {awaited}other"];

const PUSH_SCRIPT: &str = "return(redis.call('RPUSH',KEYS[1],ARGV[1]))";

/// The channel of expired keys. The checks follow the keys with this prefix, which expire once.
const EXPIRED: &str = "__keyevent@0__:expired";
const EXPIRING: &str = "{left}expiring-";

#[derive(Debug, Default)]
pub(super) struct Applications {
    all: Vec<Application>,
    pub(super) are_stopped: bool,
    /// Whether the proxy splits commands whose keys have different slots.
    pub(super) may_cross_slots: bool,
    pub(super) jobs: JobDelivery,
    messages: MessageOrder,
    expiries: MessageOrder,
    /// Number of names assigned to jobs and ticks so far.
    names: u64,
}

#[derive(Debug)]
struct Application {
    role: Role,
    rng: Rng,
    /// Maximum pause between two steps, in microseconds.
    pause_us_max: u64,
    connection: Option<ConnectionId>,
    /// The address in the last `MOVED`.
    redirect: Option<String>,
    parser: ReplyParser,
    /// The meaning of each outstanding reply.
    expected: VecDeque<Expected>,
    order: ProgramOrder,
    counters: SlotOrder,
    resends: SafeResends,
    subscriber: Subscriber,
    /// The cache of this connection, if the application has turned tracking on.
    cache: Option<FreshCache>,
    /// Whether the next tick follows a `WATCH`.
    watches: bool,
    /// Whether the server has confirmed that `WATCH`, and the value of `left` after it.
    watched: (bool, Option<i64>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Sends ticks, and pushes jobs.
    Producer,
    /// Sends pipelines that write `left` without changing it, and read `right`.
    Observer,
    /// Waits for jobs.
    Worker,
    /// Makes an awaited key a list, then a string, and removes it. The number counts its requests.
    TypeChanger(usize),
    /// Pipelines changes of its subscriptions to ticks among other requests. It rarely does so
    /// unless it's restless.
    Subscriber { is_restless: bool },
    /// Sets keys that expire soon.
    Expirer,
    /// Subscribes to the keyspace notifications of expired keys.
    KeySubscriber,
    /// Caches keys, with `CLIENT TRACKING`.
    Cacher,
    /// Sends pipelines for all shards.
    Spreader,
}

#[derive(Debug)]
enum Expected {
    Any,
    Counter,
    Watched,
    /// The counter after a `WATCH`.
    WatchedCounter,
    /// The reply to `EXEC`, for the tick with this name.
    Tick(Bytes),
    Pushed(Bytes),
    /// The reply to the pop with this [number](JobDelivery::on_take).
    Popped(u64),
    Confirmations(Change),
    Pong,
    Cache(CacheRequest),
    Own(CounterRequest),
}

impl Applications {
    /// Records a pop whose outcome no server can tell the worker.
    pub(super) fn on_lost_pop(&mut self) {
        self.jobs.on_lost_take(Queue::PoppedList);
    }

    /// Records a message that a server of this shard has published.
    pub(super) fn on_executed(&mut self, message: Message, shard: ShardId) {
        if message.channel == "ticks" {
            self.messages.on_executed(message.text, shard);
        } else if message.channel == EXPIRED && message.text.starts_with(EXPIRING.as_bytes()) {
            self.expiries.on_executed(message.text, shard);
        }
    }

    /// The applications whose subscriptions are confirmed.
    pub(super) fn subscribers(&self) -> Vec<usize> {
        let listens = |own: &Application| !own.subscriber.is_empty() && own.expected.is_empty();
        (0..self.all.len()).filter(|id| listens(&self.all[*id])).collect()
    }

    /// Draws the next requests of an application.
    fn draw(&mut self, id: usize) -> Vec<(String, Expected)> {
        let Application { role, rng, expected, subscriber, watches, cache, counters, resends, .. } =
            &mut self.all[id];
        self.names += 1;
        let name = format!("name-{};", self.names);
        match role {
            _ if expected.len() >= UNANSWERED_MAX => Vec::new(),
            Role::Observer => (0..rng.within((1, 8))).map(|_| observe(rng)).collect(),
            Role::Producer if rng.chance(0.5) => {
                self.jobs.on_push(name.clone().into(), Queue::PoppedList);
                let key = format!("{{awaited}}{}", rng.below(2));
                let push = |text| (text, Expected::Pushed(name.clone().into()));
                match self.names % 4 {
                    0 => vec![push(format!("EVAL {PUSH_SCRIPT} 1 {key} {name}"))],
                    // A worker may follow a script that only declares its key.
                    1 => vec![
                        (format!("EVAL return(0) 1 {key}"), Expected::Any),
                        push(format!("RPUSH {key} {name}")),
                    ],
                    _ => vec![push(format!("RPUSH {key} {name}"))],
                }
            }
            Role::Producer if !*watches && rng.chance(0.5) => {
                *watches = true;
                vec![
                    ("WATCH left".to_string(), Expected::Watched),
                    ("GET left".to_string(), Expected::WatchedCounter),
                ]
            }
            Role::Producer if !*watches && rng.chance(0.1) => {
                // If this took effect, the next tick would find that the counters differ.
                ["MULTI", "INCR left", "DISCARD"].map(|text| (text.to_string(), Expected::Any)).into()
            }
            Role::Producer => {
                *watches = false;
                let publish = format!("PUBLISH ticks {name}");
                let mut tick = vec!["MULTI", "INCR left", "INCR {left}right", &publish];
                // A proxy may send the rest only after the reply to this read.
                if rng.chance(0.3) {
                    tick.insert(2, "MGET left {left}right");
                }
                let tick = tick.iter().map(|text| (text.to_string(), Expected::Any));
                tick.chain([("EXEC".to_string(), Expected::Tick(name.clone().into()))]).collect()
            }
            Role::TypeChanger(sent) => {
                let request = TYPE_CHANGES[*sent % TYPE_CHANGES.len()];
                *sent += 1;
                vec![(request.to_string(), Expected::Any)]
            }
            Role::Worker if expected.is_empty() => {
                let timeout = rng.pick(&["0", "0", "0.02", "1"]);
                let pop = format!("BLPOP {{awaited}}0 {{awaited}}1 {{awaited}}other {timeout}");
                let pop = (pop, Expected::Popped(self.jobs.on_take()));
                if rng.chance(0.2) { vec![observe(rng), pop, observe(rng)] } else { vec![pop] }
            }
            Role::Subscriber { is_restless }
                if subscriber.is_empty() || rng.chance(if *is_restless { 0.5 } else { 0.02 }) =>
            {
                (0..rng.within((1, 6))).map(|_| change_subscriptions(rng, &self.messages)).collect()
            }
            Role::Expirer => {
                vec![(format!("PSETEX {EXPIRING}{name} {} x", rng.within((1, 500))), Expected::Any)]
            }
            Role::KeySubscriber if subscriber.is_empty() && expected.is_empty() => {
                let change = Change::subscribe(EXPIRED, &self.expiries);
                vec![(change.text(), Expected::Confirmations(change))]
            }
            Role::Cacher => {
                let requests =
                    if cache.is_some() { caches::draw(rng, &name) } else { caches::handshake(rng) };
                cache.get_or_insert_default();
                requests.into_iter().map(|(text, meaning)| (text, Expected::Cache(meaning))).collect()
            }
            Role::Spreader => {
                let requests = counters.draw(rng, &name, self.may_cross_slots);
                let writes = |own| matches!(own, Some(CounterRequest::Add { increment: 1, .. }));
                resends.on_pipeline(requests.iter().map(|(_, own)| writes(*own)));
                requests
                    .into_iter()
                    .map(|(text, own)| (text, own.map_or(Expected::Any, Expected::Own)))
                    .collect()
            }
            Role::Worker | Role::Subscriber { .. } | Role::KeySubscriber => Vec::new(),
        }
    }

    /// Checks a reply or a message of a connection to `shards`. Returns the name of its counter.
    fn on_reply(&mut self, id: usize, reply: Reply, shards: usize) -> Result<&'static str, Violation> {
        self.all[id].resends.on_reply(&reply)?;
        let Application { role, expected, order, subscriber, watched, cache, redirect, .. } =
            &mut self.all[id];
        if let (Some(cache), Reply::Push(push)) = (&mut *cache, &reply) {
            cache.on_invalidation(&push[1]);
            return Ok("invalidations of caches");
        }
        let parts = if let Reply::Array(parts) = &reply { &parts[..] } else { &[] };
        let hears_expiries = *role == Role::KeySubscriber;
        let channel = if hears_expiries { &mut self.expiries } else { &mut self.messages };
        if let Some((subscription, text)) = subscriber.message(parts)? {
            if !hears_expiries || text.starts_with(EXPIRING.as_bytes()) {
                channel.on_message(subscription, text);
            }
            return Ok(if hears_expiries { "keyspace notifications" } else { "messages for subscribers" });
        }
        let error = if let Reply::Error(text) = &reply { Some(text) } else { None };
        let moved = error.and_then(|error| Moved::parse(error));
        let is_refused = moved.is_some() || error.is_some_and(|error| error.contains("not executed"));
        *redirect = moved.map(|moved| moved.address).or(redirect.take());
        let before =
            if let Some(Expected::Tick(_)) = expected.front() { std::mem::take(watched).1 } else { None };
        match (expected.pop_front(), parts, error) {
            (Some(Expected::Cache(request)), ..) if let Some(cache) = cache => {
                cache.on_reply(request, &reply, expected.len(), shards)?;
            }
            (Some(Expected::Own(request)), ..) => self.all[id].counters.on_reply(request, &reply)?,
            (Some(Expected::Watched), ..) => *watched = (error.is_none(), None),
            (Some(Expected::WatchedCounter), ..) => watched.1 = counter(&reply).filter(|_| watched.0),
            // The proxy abandons a pop only when its session ends.
            (Some(Expected::Popped(_)), _, Some(error)) if error.starts_with("UNKNOWN") => {
                self.jobs.on_lost_take(Queue::PoppedList);
            }
            (Some(Expected::Confirmations(change)), _, None) => {
                if let Some(rest) = subscriber.on_confirmation(change, parts, channel)? {
                    expected.push_front(Expected::Confirmations(rest));
                }
                let is_pipelined = expected.iter().any(|later| matches!(later, Expected::Confirmations(_)));
                return Ok(if is_pipelined {
                    "pipelined subscription changes"
                } else {
                    "last subscription changes"
                });
            }
            (Some(Expected::Pong), ..) if reply == Reply::Status("PONG".into()) => {}
            (Some(Expected::Pushed(job)), ..) if is_refused => {
                self.jobs.on_push_end(&job, &Outcome::NotExecuted);
            }
            (Some(Expected::Any), ..) | (Some(_), _, Some(_)) => {}
            (Some(Expected::Pushed(job)), ..) => self.jobs.on_push_end(&job, &Outcome::Reply(Reply::Ok)),
            (Some(Expected::Tick(_) | Expected::Popped(_)), ..) if reply == Reply::Nil => {}
            (
                Some(Expected::Tick(name)),
                [Reply::Integer(left), Reply::Integer(right), _]
                | [Reply::Integer(left), _, Reply::Integer(right), _],
                _,
            ) => {
                ensure!(left == right, "a transaction is one step", "a{id} gets {reply:?}");
                let is_unchanged = before.is_none_or(|before| *left == before + 1);
                ensure!(is_unchanged, "a watched key is unchanged", "a{id} gets {left} after {before:?}");
                order.on_counter(id, *left)?;
                self.messages.on_published(&name)?;
            }
            (Some(Expected::Popped(_)), [Reply::Bytes(key), _], _) if key == "{awaited}other" => {}
            (Some(Expected::Popped(call)), [_, Reply::Bytes(job)], _) => {
                self.jobs.on_delivery(call, job)?;
                return Ok("jobs for blocked workers");
            }
            (Some(Expected::Counter), ..) if let Some(counter) = counter(parts.first().unwrap_or(&reply)) => {
                order.on_counter(id, counter)?;
                return Ok("ordered replies in pipelines");
            }
            (expected, ..) => {
                let details = format!("a{id} gets {reply:?} instead of {expected:?}");
                return Err(Violation::new("replies come in the order of the requests", details));
            }
        }
        Ok("other replies on connections")
    }
}

/// Draws a subscriber's request: usually a change, and sometimes one that may or may not be
/// pipelined behind changes.
fn change_subscriptions(rng: &mut Rng, ticks: &MessageOrder) -> (String, Expected) {
    match rng.below(10) {
        0 => observe(rng),
        1 | 2 => ("PING".to_string(), Expected::Pong),
        _ => {
            let change = Change::draw(rng, ticks);
            (change.text(), Expected::Confirmations(change))
        }
    }
}

/// Draws a request that returns a counter.
fn observe(rng: &mut Rng) -> (String, Expected) {
    let request = rng.pick(&[
        "INCRBY left 0",
        "INCRBY left 0",
        "GET {left}right",
        "GET {left}right",
        "MGET {left}right {left}right",
    ]);
    // With this many values, the reply is too large for a trial read.
    let padding = if request.starts_with("MGET") && rng.chance(0.1) { 520 } else { 0 };
    (format!("{request}{}", " left".repeat(padding)), Expected::Counter)
}

fn counter(value: &Reply) -> Option<i64> {
    match value {
        Reply::Nil => Some(0),
        Reply::Integer(number) => Some(*number),
        Reply::Bytes(digits) => parse_integer(digits),
        _ => None,
    }
}

impl World {
    /// Adds one to three applications of each kind, and sometimes one that changes the type of an
    /// awaited key. They send requests until
    /// [`stop_clients`](crate::cluster::Cluster::stop_clients).
    pub fn add_applications(&mut self) {
        let subscriber = Role::Subscriber { is_restless: false };
        let always = [Role::Producer, Role::Observer, Role::Worker, subscriber, Role::Cacher];
        let mut roles = always.map(|role| (role, (1, 3))).to_vec();
        roles.extend([(Role::TypeChanger(0), (0, 1)), (Role::Subscriber { is_restless: true }, (0, 2))]);
        roles.extend(self.proxy.is_some().then_some((Role::Spreader, (1, 2))));
        if self.setup.config.limits.event_flags().are_on() {
            roles.extend([(Role::Expirer, (1, 1)), (Role::KeySubscriber, (1, 2))]);
        }
        for (role, count) in roles {
            for _ in 0..self.rng.within(count) {
                self.schedule(0, Event::Application(self.applications.all.len()));
                self.applications.all.push(Application {
                    role,
                    rng: self.rng.fork(),
                    pause_us_max: *self.rng.pick(&[20 * MS, 100 * MS]),
                    connection: None,
                    redirect: None,
                    parser: ReplyParser::default(),
                    expected: VecDeque::new(),
                    order: ProgramOrder::default(),
                    counters: SlotOrder::default(),
                    resends: SafeResends::default(),
                    subscriber: Subscriber::default(),
                    cache: None,
                    watches: false,
                    watched: (false, None),
                });
            }
        }
    }

    /// Lets an application connect, or send its next requests.
    pub(super) fn step_application(&mut self, id: usize) {
        if self.applications.are_stopped {
            return;
        }
        let Application { rng, pause_us_max, connection, redirect, expected, .. } =
            &mut self.applications.all[id];
        let (pause, server, is_killed) =
            (rng.below(*pause_us_max), *rng.pick(&self.known_to_clients), rng.chance(0.01));
        let target = redirect.as_ref().and_then(|address| self.listeners.get(address));
        let server = target.map_or(server, |(server, _)| server);
        let moves = target.is_some() && expected.is_empty() && rng.chance(0.3);
        if connection.is_none() {
            *redirect = None;
        }
        let connection = *connection;
        match connection {
            None if self.awaits_next_proxy(id) => {}
            None if self.proxy.is_some() => {
                self.use_proxy(id);
                self.send_requests(id, |world, words| world.send_to_proxy(id, &words));
            }
            None if self.is_running(server) => {
                self.applications.all[id].connection = Some(self.connect_to(server, Peer::Application(id)))
            }
            None => {}
            // As after `CLIENT KILL`, a half-close, or a change of the client's permissions.
            Some(connection) if is_killed || moves => {
                self.change_connection(connection, |open| match connection % 3 {
                    0 => open.machine.close_abruptly(),
                    1 => open.end_input(),
                    _ => open.machine.close(),
                })
            }
            Some(connection) => self.send_requests(id, |world, words| {
                world.change_connection(connection, |open| open.input.push_back(words));
            }),
        }
        let pause = match self.applications.all[id].role {
            Role::TypeChanger(sent) if !sent.is_multiple_of(TYPE_CHANGES.len()) => pause / 10,
            _ => pause,
        };
        self.schedule(pause, Event::Application(id));
    }

    fn send_requests(&mut self, id: usize, send: impl Fn(&mut World, Vec<Bytes>)) {
        for (request, expected) in self.applications.draw(id) {
            trace!(self, "a{id} sends {request}");
            self.applications.all[id].expected.push_back(expected);
            send(self, words(&request));
        }
    }

    pub(super) fn on_replies(&mut self, id: usize, bytes: &mut BytesMut) {
        while let Some(reply) = self.applications.all[id].parser.parse(bytes).expect("replies are RESP") {
            trace!(self, "a{id} gets {reply:?}");
            self.record(self.check_proxy_reply(id, &reply));
            let shards = if self.proxy.is_some() { self.shards() } else { 1 };
            let counted = self.applications.on_reply(id, reply, shards).map(|name| self.counts.add(name, 1));
            self.record(counted);
        }
    }

    pub(super) fn on_delayed_subscription(&mut self) {
        self.counts.add("delayed subscription changes", 1);
        self.applications.messages.on_delay();
        self.applications.expiries.on_delay();
    }

    pub(super) fn on_closed(&mut self, id: usize) {
        trace!(self, "a{id} has lost its connection");
        let application = &mut self.applications.all[id];
        application.connection = None;
        application.subscriber = Subscriber::default();
        (application.watches, application.watched) = (false, (false, None));
        application.cache = None;
        application.counters = SlotOrder::default();
        application.resends = SafeResends::default();
        application.expected.clear();
    }
}
