//! TCP on paths with a [gray fault](super::gray_faults).
//!
//! Bytes keep their order, so a lost packet holds up all later messages of its connection, even the
//! small ones. As in `server::peer`, a server resets a connection to another member after four
//! seconds without progress, and drops its messages until it has a new one. The proxy's connections
//! have no such limit.

use std::collections::{BTreeMap, VecDeque};

use pontoon_replica::Input;

use super::{
    Event, ProcessEvent, World,
    connections::ConnectionId,
    gray_faults::{Channel, Host, Path},
};
use crate::{
    cluster::Server,
    time::{MS, SECOND},
    trace::trace,
};

/// Maximum size of a burst: the packets that leave together. The connections of a low-bandwidth
/// link take turns with their bursts.
const BURST_BYTES_MAX: u64 = 16 << 10;

/// Linux's initial retransmission timeout, which doubles with each further loss.
const RETRANSMIT_AFTER_US: u64 = 200 * MS;

/// A connection between members is reset after this time without progress.
const SILENCE_US_MAX: u64 = 4 * SECOND;

const HANDSHAKE_BYTES: u64 = 300;

/// Interval between connection attempts.
const RECONNECT_AFTER_US: u64 = SECOND;

/// Time between two reports that a member is unreachable.
const UNREACHABLE_PERIOD_US: u64 = 100 * MS;

/// One direction of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId {
    pub(super) path: Path,
    /// Tells the proxy's connections to one server apart. `None` between members.
    pub(super) connection: Option<ConnectionId>,
}

#[derive(Debug, Default)]
pub(super) struct Tcp {
    /// The streams that have a fault, or still carry bytes that were sent during a fault.
    streams: BTreeMap<StreamId, Stream>,
    /// The time until which the low-bandwidth link from one host to another is occupied.
    busy_until: BTreeMap<(Host, Host), u64>,
}

#[derive(Debug, Default)]
struct Stream {
    state: State,
    unsent: VecDeque<Write>,
    /// The time of the next burst or connection attempt, if one is scheduled.
    wakes_at: Option<u64>,
    last_arrival: u64,
}

#[derive(Debug, Clone, Copy, Default)]
enum State {
    #[default]
    Flowing,
    Retransmitting {
        since: u64,
    },
    Closed {
        reported_at: u64,
    },
}

#[derive(Debug)]
struct Write {
    bytes: u64,
    sent_bytes: u64,
    /// The delay of the network without its gray faults.
    delay_us: u64,
    arrival: Event,
}

impl Tcp {
    /// Ends the connections between a server that has crashed and the other members.
    pub(super) fn on_crash(&mut self, server: Server) {
        let host = Host::Server(server);
        self.streams.retain(|id, _| id.connection.is_some() || id.path.from != host && id.path.to != host);
    }
}

impl Stream {
    fn burst_bytes(&self) -> u64 {
        let mut bytes = 0;
        for write in &self.unsent {
            bytes += write.bytes - write.sent_bytes;
            if bytes >= BURST_BYTES_MAX {
                return BURST_BYTES_MAX;
            }
        }
        bytes
    }
}

impl World {
    /// Sends bytes that cause the event `arrival`. Without a gray fault, they arrive `at` this
    /// time.
    pub(super) fn transmit(&mut self, id: StreamId, bytes: usize, at: u64, arrival: Event) {
        let is_idle = |stream: &Stream| stream.wakes_at.is_none() && stream.last_arrival <= at;
        if !self.gray_faults.affect(id.path) && self.tcp.streams.get(&id).is_none_or(is_idle) {
            self.tcp.streams.remove(&id);
            return self.queue.push(at, arrival);
        }
        let mut stream = self.tcp.streams.remove(&id).unwrap_or_default();
        match stream.state {
            State::Closed { reported_at } if self.now < reported_at + UNREACHABLE_PERIOD_US => {}
            State::Closed { .. } => self.report_closed(id.path, &mut stream),
            State::Flowing | State::Retransmitting { .. } => {
                let delay_us = at - self.now;
                stream.unsent.push_back(Write { bytes: bytes as u64, sent_bytes: 0, delay_us, arrival });
            }
        }
        if stream.wakes_at.is_none() {
            stream.wakes_at = Some(self.now);
            self.schedule(0, Event::Stream(id));
        }
        self.tcp.streams.insert(id, stream);
    }

    pub(super) fn on_stream(&mut self, id: StreamId) {
        let Some(mut stream) = self.tcp.streams.remove(&id) else { return };
        // Any other timer is from before a crash.
        if stream.wakes_at == Some(self.now) {
            stream.wakes_at = self.advance_stream(id.path, &mut stream);
            if let Some(at) = stream.wakes_at {
                self.queue.push(at, Event::Stream(id));
            }
        }
        self.tcp.streams.insert(id, stream);
    }

    /// Sends a burst, or tries to connect. Returns the time of the next step.
    fn advance_stream(&mut self, path: Path, stream: &mut Stream) -> Option<u64> {
        let since = match stream.state {
            State::Closed { .. } if self.gray_faults.lose(path, HANDSHAKE_BYTES, &mut self.rng) => {
                return Some(self.now + RECONNECT_AFTER_US);
            }
            State::Closed { .. } | State::Flowing => self.now,
            State::Retransmitting { since } => since,
        };
        let silence_us = self.now - since;
        let can_reset = path.channel != Channel::Proxy;
        if can_reset && silence_us >= SILENCE_US_MAX {
            trace!(self, "a connection is reset (from 0): {path:?}");
            self.counts.add("connections reset", 1);
            stream.unsent.clear();
            self.report_closed(path, stream);
            return Some(self.now + 20 * MS);
        }
        if let State::Closed { .. } = stream.state
            && let Path { from: Host::Server(from), to: Host::Server(to), channel: Channel::Bulk } = path
        {
            self.input(from, Input::Reconnected(self.node_id(to)));
        }
        stream.state = State::Flowing;
        if stream.unsent.is_empty() {
            return None;
        }
        if !self.gray_faults.lose(path, stream.burst_bytes(), &mut self.rng) {
            return Some(self.send_burst(path, stream));
        }
        stream.state = State::Retransmitting { since };
        let latest = SILENCE_US_MAX + if can_reset { since } else { self.now };
        Some(latest.min(self.now + silence_us + RETRANSMIT_AFTER_US))
    }

    /// Returns the time at which the burst has left.
    fn send_burst(&mut self, path: Path, stream: &mut Stream) -> u64 {
        let mut room = stream.burst_bytes();
        let mut left_at = self.now;
        if let time_us @ 1.. = self.gray_faults.transmission_us(path, room) {
            let busy_until = self.tcp.busy_until.entry((path.from, path.to)).or_default();
            left_at = self.now.max(*busy_until) + time_us;
            *busy_until = left_at;
        }
        let delay_us = self.gray_faults.network_delay_us(path);
        while let Some(mut write) = stream.unsent.pop_front() {
            let bytes = room.min(write.bytes - write.sent_bytes);
            room -= bytes;
            write.sent_bytes += bytes;
            stream.last_arrival = stream.last_arrival.max(left_at + delay_us + write.delay_us);
            if write.sent_bytes < write.bytes {
                self.report_receiving(path, write.sent_bytes, stream.last_arrival);
                stream.unsent.push_front(write);
                break;
            }
            self.queue.push(stream.last_arrival, write.arrival);
        }
        left_at
    }

    fn report_receiving(&mut self, path: Path, bytes: u64, at: u64) {
        if let Path { from: Host::Server(from), to: Host::Server(to), channel: Channel::Bulk } = path
            && self.nodes[from].disk.group == self.nodes[to].disk.group
        {
            let input = Input::Receiving { from: self.node_id(from), bytes };
            self.schedule_in_process(to, at - self.now, ProcessEvent::Input(Box::new(input)));
        }
    }

    fn report_closed(&mut self, path: Path, stream: &mut Stream) {
        stream.state = State::Closed { reported_at: self.now };
        if let (Host::Server(from), Host::Server(to)) = (path.from, path.to) {
            self.input(from, Input::Unreachable(self.node_id(to)));
        }
    }
}
