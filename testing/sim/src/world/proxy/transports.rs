//! The real multiplexer between relays and server connections, with scaled-down windows.
//!
//! A transport has its own wire. Its links still have wires too, whose bytes travel over it as
//! streams.

use std::{
    collections::BTreeMap,
    io::IoSlice,
    task::{Poll, Waker},
};

use bytes::{Buf, Bytes, BytesMut};
use pontoon_net::multiplexer::{FrameBytes, Multiplexer, Side};
use pontoon_resp::FrameParser;

use super::{ConnectionId, Event, Listener, Owner, ProxyEvent, Wire, World};
use crate::time::{MS, SECOND};

#[derive(Debug, Default)]
pub(in crate::world) struct Transports {
    /// `None` means that each link has a connection of its own, so their delays and failures are
    /// independent.
    frame_bytes: Option<FrameBytes>,
    open: BTreeMap<ConnectionId, Transport>,
    of_link: BTreeMap<ConnectionId, ConnectionId>,
}

#[derive(Debug)]
struct Transport {
    /// Indexed by [`Side`].
    ends: [End; 2],
    /// When the proxy last received bytes, which it uses to replace a silent transport.
    heard_at: u64,
    /// The time at which relays that aren't reading are asked again.
    polls_at: u64,
}

#[derive(Debug)]
struct End {
    multiplexer: Multiplexer,
    input: BytesMut,
    streams: BTreeMap<ConnectionId, Stream>,
}

#[derive(Debug, Default)]
struct Stream {
    unsent: BytesMut,
    /// The start of a request.
    received: BytesMut,
    is_closing: bool,
}

impl Transports {
    pub(super) fn contains(&self, id: ConnectionId) -> bool {
        self.open.contains_key(&id)
    }

    pub(super) fn of_link(&self, link: ConnectionId) -> Option<ConnectionId> {
        self.of_link.get(&link).copied()
    }

    fn end(&mut self, id: ConnectionId, side: Side) -> Option<&mut End> {
        Some(&mut self.open.get_mut(&id)?.ends[side as usize])
    }
}

impl End {
    /// Writes as much as flow control allows, and returns the frames.
    fn flush(&mut self, side: Side) -> BytesMut {
        self.streams.retain(|id, stream| {
            while !stream.unsent.is_empty() {
                let data = [IoSlice::new(&stream.unsent)];
                match self.multiplexer.poll_write((*id).into(), &data, side == Side::Server, Waker::noop()) {
                    Poll::Ready(written) => stream.unsent.advance(written.unwrap_or(stream.unsent.len())),
                    Poll::Pending => break,
                }
            }
            let ends = stream.is_closing && (side == Side::Proxy || stream.unsent.is_empty());
            if ends {
                self.multiplexer.close((*id).into());
            }
            !ends
        });
        let mut frames = BytesMut::new();
        self.multiplexer.take_output(&mut frames, Waker::noop());
        frames
    }

    /// Returns a stream's next bytes, or `None` at its end. A server gets only whole requests.
    fn read(&mut self, id: ConnectionId, side: Side) -> Poll<Option<Bytes>> {
        let Some(Stream { received, .. }) = self.streams.get_mut(&id) else { return Poll::Pending };
        let read =
            self.multiplexer.poll_read(id.into(), Waker::noop(), |inbox| received.unsplit(inbox.split()));
        read.map(|read| match (read, side) {
            (Ok(0) | Err(_), _) => None,
            (_, Side::Proxy) => Some(received.split().freeze()),
            (_, Side::Server) => {
                let next = || FrameParser::default().parse(received).expect("requests are RESP");
                Some(std::iter::from_fn(next).collect::<Vec<_>>().concat().into())
            }
        })
    }
}

impl World {
    /// Draws whether links are multiplexed. Tiny windows are slow, so a calm run has the real ones.
    pub(super) fn draw_frame_bytes(&mut self, is_calm: bool) {
        let sizes = [Some(FrameBytes::DEFAULT), Some(FrameBytes(128)), Some(FrameBytes(1024)), None];
        self.connections.transports.frame_bytes = if is_calm { sizes[0] } else { *self.rng.pick(&sizes) };
    }

    /// Makes a new link a stream, if this run multiplexes.
    pub(super) fn open_stream(&mut self, link: ConnectionId, address: &str, listener: Listener) {
        let (Some(frame_bytes), Some(proxy)) = (self.connections.transports.frame_bytes, &mut self.proxy)
        else {
            return;
        };
        let is_usable = |(id, transport): &(&ConnectionId, &Transport)| {
            self.now < transport.heard_at + SECOND
                && proxy
                    .wires
                    .get(id)
                    .is_some_and(|wire| wire.address == address && wire.listener == listener)
        };
        let found = self.connections.transports.open.iter().rfind(is_usable).map(|(id, _)| *id);
        let id = found.unwrap_or_else(|| self.connections.new_id());
        let wire =
            Wire { owner: Owner::Transport(id), address: address.to_string(), listener, arrivals: [0; 2] };
        proxy.wires.entry(id).or_insert(wire);
        let end = |side| End {
            multiplexer: Multiplexer::new(side, frame_bytes),
            input: BytesMut::new(),
            streams: BTreeMap::new(),
        };
        let new =
            || Transport { ends: [Side::Proxy, Side::Server].map(end), heard_at: self.now, polls_at: 0 };
        let [own, _] = &mut self.connections.transports.open.entry(id).or_insert_with(new).ends;
        own.multiplexer.open(link.into());
        own.streams.insert(link, Stream::default());
        self.connections.transports.of_link.insert(link, id);
        self.counts.add("multiplexed links", 1);
    }

    /// Writes a link's requests or replies to its stream of this transport.
    pub(super) fn write_stream(&mut self, id: ConnectionId, event: ProxyEvent) {
        let (side, link, bytes) = match event {
            ProxyEvent::Requests(link, bytes) => (Side::Proxy, link, bytes),
            ProxyEvent::Replies(link, bytes) => (Side::Server, link, bytes),
            _ => unreachable!("a wire has only requests and replies"),
        };
        // This fault must end with the others. Each refusal closes a link, so a backlog at a busy
        // server would keep breaking the transport that it needs to drain.
        let may_break = !self.setup.steady_proxy_links && !self.applications.are_stopped;
        if bytes.is_none() && may_break && self.rng.chance(0.03) {
            self.counts.add("broken transports", 1);
            self.schedule(0, Event::Proxy(ProxyEvent::Replies(id, None)));
        }
        match (self.connections.transports.end(id, side).and_then(|end| end.streams.get_mut(&link)), bytes) {
            (Some(stream), Some(bytes)) => stream.unsent.extend_from_slice(&bytes),
            (Some(stream), None) => stream.is_closing = true,
            (None, _) => {}
        }
        self.flush_transport(id, side);
    }

    /// Handles the bytes that have arrived at one side of a transport. `None` means that it has
    /// ended.
    pub(super) fn on_frames(&mut self, id: ConnectionId, side: Side, bytes: Option<Bytes>) {
        let event = if side == Side::Proxy { ProxyEvent::Replies } else { ProxyEvent::Requests };
        if side == Side::Proxy && !self.has_wire(id) {
            return;
        }
        let Some(bytes) = bytes else {
            match side {
                Side::Proxy => self.leave_wire(Owner::Transport(id)),
                Side::Server => drop(self.connections.transports.open.remove(&id)),
            }
            let links = self.connections.transports.of_link.iter().filter(|(_, own)| **own == id);
            for link in Vec::from_iter(links.map(|(link, _)| *link)) {
                self.on_proxy_event(event(link, None));
            }
            return;
        };
        let transport = self.connections.transports.open.get_mut(&id).expect("the caller has seen it");
        if side == Side::Proxy && !bytes.is_empty() {
            transport.heard_at = self.now;
        }
        let end = &mut transport.ends[side as usize];
        end.input.extend_from_slice(&bytes);
        let (mut opened, mut before) = (Vec::new(), usize::MAX);
        while end.input.len() < std::mem::replace(&mut before, end.input.len()) {
            opened.extend(end.multiplexer.receive(&mut end.input).expect("both sides follow the protocol"));
        }
        for link in opened {
            let is_closing = !self.connections.open.contains_key(&(link as ConnectionId));
            end.streams.insert(link as ConnectionId, Stream { is_closing, ..Stream::default() });
        }
        for link in Vec::from_iter(end.streams.keys().copied()) {
            while (side == Side::Server || self.relay_reads(link, id))
                && let Some(Poll::Ready(bytes)) =
                    self.connections.transports.end(id, side).map(|end| end.read(link, side))
            {
                let has_ended = bytes.is_none();
                self.on_proxy_event(event(link, bytes));
                if has_ended {
                    break;
                }
            }
        }
        self.flush_transport(id, side);
    }

    /// Whether a link's relay takes replies now. If not, its transport is polled again soon.
    fn relay_reads(&mut self, link: ConnectionId, id: ConnectionId) -> bool {
        let proxy = self.proxy();
        let reads = match proxy.wires.get(&link).map(|wire| wire.owner) {
            Some(Owner::Relay(client, _)) => proxy.relays[&client].0.takes_replies(),
            Some(Owner::Pipeline(_)) => true,
            _ => return false,
        };
        if let Some(transport) = self.connections.transports.open.get_mut(&id)
            && !reads
            && transport.polls_at <= self.now
        {
            transport.polls_at = self.now + 20 * MS;
            self.schedule(20 * MS, Event::Proxy(ProxyEvent::Replies(id, Some(Bytes::new()))));
        }
        reads
    }

    fn has_wire(&self, id: ConnectionId) -> bool {
        self.proxy.as_ref().is_some_and(|proxy| proxy.wires.contains_key(&id))
    }

    fn flush_transport(&mut self, id: ConnectionId, side: Side) {
        let event = if side == Side::Proxy { ProxyEvent::Requests } else { ProxyEvent::Replies };
        while let Some(mut frames) = self.connections.transports.end(id, side).map(|end| end.flush(side))
            && !frames.is_empty()
            && self.has_wire(id)
        {
            // TCP may split a frame anywhere.
            let cut = if self.rng.chance(0.1) { self.rng.index(frames.len()) } else { 0 };
            for part in [frames.split_to(cut), frames].into_iter().filter(|part| !part.is_empty()) {
                let at = self.arrival(id, side as usize);
                self.transmit_on_wire(id, at, event(id, Some(part.freeze())));
            }
        }
    }
}
