//! The event loop over all connections, in one thread.

use std::{
    fmt::Display,
    io,
    os::fd::AsFd,
    rc::Rc,
    time::{Duration, Instant},
};

use polling::{Event, Events, PollMode, Poller};
use pontoon_cli_support::{
    login::with_advice,
    remote::{
        connection::Connection,
        shards::{self, Shard},
    },
    terminal::failure::Failure,
};
use pontoon_resp::{ErrorCode, Reply};

use super::{
    pace::Pace,
    pipeline::Pipeline,
    requests::{Keys, Requests, Values, Work},
    socket::Socket,
    stats::{Second, Stats, errors_text},
};
use crate::args::bench::BenchArgs;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum wait for the last replies after a phase. This is longer than the default request timeout
/// of a server.
const DRAIN_MAX: Duration = Duration::from_secs(10);
/// Maximum time between two checks of the clock.
const WAIT_MAX: Duration = Duration::from_millis(50);

pub struct Load {
    /// Sockets are keyed by connection number.
    poller: Poller,
    /// One slot for each connection. `None`: the connection is lost.
    slots: Vec<Option<Slot>>,
    unanswered: usize,
}

struct Slot {
    pipeline: Pipeline,
    /// Whether requests wait because the socket is full.
    blocked: bool,
}

/// The options of a phase, for all connections.
struct Phase<'a> {
    work: Work,
    inflight_max: usize,
    pace: &'a Pace,
}

impl Load {
    pub fn connect(args: &BenchArgs) -> Result<Load, Failure> {
        let poller = Poller::new().map_err(cannot("watch sockets"))?;
        let values = Rc::new(Values::new(args.value_bytes.0 as usize));
        let mut slots = Vec::with_capacity(args.clients);
        let shards = targets(args)?;
        for number in 0..args.clients {
            let pipeline = connect(args, &shards, number, &values)?;
            #[expect(
                unsafe_code,
                reason = "a socket is closed only after it has left the poller, or with it"
            )]
            let added =
                unsafe { poller.add_with_mode(&pipeline.as_fd(), Event::readable(number), PollMode::Level) };
            added.map_err(cannot("watch a socket"))?;
            slots.push(Some(Slot { pipeline, blocked: false }));
        }
        Ok(Load { poller, slots, unanswered: 0 })
    }

    /// Sends requests until the work is done or the time is over, and waits for the replies.
    pub fn run(
        &mut self,
        work: Work,
        inflight_max: usize,
        pace: &Pace,
        stats: &mut Stats,
        mut on_second: impl FnMut(usize, &Second),
    ) -> Result<(), Failure> {
        let phase = Phase { work, inflight_max, pace };
        for number in 0..self.slots.len() {
            if let Some(slot) = &mut self.slots[number] {
                slot.pipeline.begin();
                self.send(number, &phase, stats);
            }
        }
        let mut events = Events::new();
        let mut started = 0;
        loop {
            let now = Instant::now();
            let next = self.send_due(&phase, &mut started, now, stats);
            stats.tick(now, &mut on_second);
            // In a closed loop, `next` is `None`, and each reply starts another request. So without
            // requests in flight, the phase is over.
            let done = self.unanswered == 0 && next.is_none_or(|_| now >= pace.end());
            if done || now >= pace.end() + DRAIN_MAX {
                break;
            }
            let wake_at = next.map_or(now + WAIT_MAX, |due| due.min(now + WAIT_MAX));
            events.clear();
            self.poller.wait_deadline(&mut events, wake_at).map_err(cannot("wait for sockets"))?;
            for event in events.iter() {
                self.receive(event.key, &phase, stats);
            }
        }
        self.finish(&phase, stats);
        stats.finish(Instant::now(), &mut on_second);
        if self.slots.iter().any(Option::is_some) {
            Ok(())
        } else {
            Err(Failure::new(format_args!("all connections were lost: {}", errors_text(&stats.errors))))
        }
    }

    /// Sends the requests that are due at a fixed rate. `started` is the number of requests that
    /// were due at the last call, over all connections. Returns when to call this again, if at all.
    fn send_due(
        &mut self,
        phase: &Phase<'_>,
        started: &mut u64,
        now: Instant,
        stats: &mut Stats,
    ) -> Option<Instant> {
        let first = *started;
        let due = phase.pace.due(now);
        let connections = self.slots.len() as u64;
        // A connection sends all its due requests, so each connection needs only one call.
        for request in first..due.min(first + connections) {
            self.send((request % connections) as usize, phase, stats);
        }
        *started = due;
        phase.pace.next_send(due, now)
    }

    fn send(&mut self, number: usize, phase: &Phase<'_>, stats: &mut Stats) {
        let Some(slot) = &mut self.slots[number] else { return };
        let before = slot.pipeline.unanswered();
        let sent = slot.pipeline.send(phase.work, phase.inflight_max, phase.pace, Instant::now());
        self.unanswered = self.unanswered + slot.pipeline.unanswered() - before;
        let watched = sent.and_then(|all| slot.watch(&self.poller, number, !all));
        if let Err(error) = watched {
            self.lose(number, &error, stats);
        }
    }

    fn receive(&mut self, number: usize, phase: &Phase<'_>, stats: &mut Stats) {
        // The connection may have been lost since its event.
        let Some(slot) = &mut self.slots[number] else { return };
        let before = slot.pipeline.unanswered();
        let received = slot.pipeline.receive(phase.work, stats);
        self.unanswered = self.unanswered + slot.pipeline.unanswered() - before;
        match received {
            Ok(()) => self.send(number, phase, stats),
            Err(error) => self.lose(number, &error, stats),
        }
    }

    fn lose(&mut self, number: usize, error: &io::Error, stats: &mut Stats) {
        if let Some(slot) = self.slots[number].take() {
            // Closing the socket has the same effect.
            let _ = self.poller.delete(&slot.pipeline);
            self.unanswered -= slot.pipeline.unanswered();
            stats.on_lost(slot.pipeline.unanswered(), error);
        }
    }

    /// Drops connections that are still waiting for replies, and counts requests that never
    /// started.
    fn finish(&mut self, phase: &Phase<'_>, stats: &mut Stats) {
        for number in 0..self.slots.len() {
            // A lost connection has been reported.
            let Some(slot) = &self.slots[number] else { continue };
            stats.unsent += phase.pace.requests_of(number).saturating_sub(slot.pipeline.sent());
            if slot.pipeline.unanswered() > 0 {
                self.lose(number, &io::Error::other("no reply in time"), stats);
            }
        }
    }
}

impl Slot {
    /// Tells the poller whether to report when the socket has room for more bytes. Only a blocked
    /// connection needs these events.
    fn watch(&mut self, poller: &Poller, number: usize, blocked: bool) -> io::Result<()> {
        if blocked != self.blocked {
            self.blocked = blocked;
            poller.modify_with_mode(&self.pipeline, Event::new(number, true, blocked), PollMode::Level)?;
        }
        Ok(())
    }
}

/// The shards among which the connections are divided, with the servers to use. Without
/// `--cluster`, the given servers get all keys, because they may be proxies.
fn targets(args: &BenchArgs) -> Result<Vec<Shard>, Failure> {
    let servers = &args.client.servers;
    let access = args.client.access()?;
    if !args.cluster {
        return Ok(vec![Shard::unsharded(servers.clone(), access)]);
    }
    let mut shards = shards::find(servers, &access, Instant::now() + CONNECT_TIMEOUT)?;
    if shards[0].pin_of(0).is_some() {
        return Err(Failure::new(
            "database 0 is pinned to one shard: point --servers at a proxy, and omit --cluster",
        ));
    }
    if args.clients < shards.len() {
        return Err(Failure::new(format_args!(
            "each shard needs a connection: set --clients to {}",
            shards.len()
        )));
    }
    for shard in &mut shards {
        if (Keys { count: args.keys, slots: shard.slots }).lack(args.op) {
            return Err(Failure::new(format_args!("no key belongs to shard {}: raise --keys", shard.id())));
        }
        if shard.servers.is_empty() {
            return Err(Failure::new(format_args!(
                "no server is known for shard {}: see `pontoon status`",
                shard.id()
            )));
        }
        shard.servers.truncate(1);
    }
    Ok(shards)
}

fn connect(
    args: &BenchArgs,
    shards: &[Shard],
    number: usize,
    values: &Rc<Values>,
) -> Result<Pipeline, Failure> {
    let at = number % shards.len();
    let number_in_shard = number / shards.len();
    let Shard { slots, servers, access, .. } = &shards[at];
    let server = &servers[number_in_shard % servers.len()];
    let failed =
        |error: &dyn Display| Failure::new(format_args!("connection {number} to {server} failed: {error}"));
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let mut connection = Connection::open(server, access, deadline).map_err(|error| failed(&error))?;
    // This call also completes the TLS handshake.
    match connection.call(&["PING"], deadline + connection.connect_time()).map_err(|error| failed(&error))? {
        Reply::Error(error)
            if matches!(ErrorCode::of(&error), Some(ErrorCode::NoAuth | ErrorCode::NeedsTls)) =>
        {
            return Err(failed(&with_advice(&error)));
        }
        _ => {}
    }
    let (stream, tls) = connection.into_parts();
    let socket = Socket::new(stream, tls).map_err(|error| failed(&error))?;
    let connections = (args.clients - at).div_ceil(shards.len());
    let keys = Keys { count: args.keys, slots: *slots };
    let requests = Requests::new(number_in_shard, connections, keys, values.clone());
    Ok(Pipeline::new(socket, number, requests))
}

fn cannot(action: &str) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::new(format_args!("cannot {action}: {error}"))
}
