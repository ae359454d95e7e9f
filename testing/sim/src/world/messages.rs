//! Raft's messages between the servers of a group.

use bytes::{Bytes, BytesMut};
use pontoon_replica::{Input, Message, MessageKind};
use pontoon_resp::cluster::ShardId;
use pontoon_wire::peer::{Body, Decoder, encode_message};

use super::{Channel, Event, GROUP, World, gray_faults::Path, label, tcp::StreamId};
use crate::{cluster::Server, trace::trace};

const MESSAGE_BYTES_MAX: usize = 64 << 20;

impl World {
    pub(super) fn send(&mut self, from: Server, message: &Message) {
        // A parent's new member names no shard until it has a state, so it may probe the child.
        let is_stranger = !self.groups[self.nodes[from].disk.group].servers.contains_key(&message.to);
        if is_stranger && message.kind == MessageKind::ProbeResponse {
            return;
        }
        let to = self.peer_of(from, message.to);
        self.counts.add("messages", 1);
        self.trace_message("sends", from, message);
        let arrivals = self.network.arrivals(self.now, from, to);
        if arrivals.is_empty() || !self.has_route(from, to) {
            // The sender may notice that the connection broke.
            if self.rng.chance(0.1) {
                self.network.broken.insert((from, to));
                self.input(from, Input::Unreachable(message.to));
                // A partition that rejects connections looks like a member that has stopped.
                if !self.network.is_up(from, to) && !self.network.is_up(to, from) {
                    self.input(from, Input::PortClosed(message.to));
                }
            }
            return;
        }
        if !self.is_up(to) && !self.nodes[to].is_lost && self.network.is_up(to, from) {
            self.input(from, Input::PortClosed(message.to));
        }
        if self.network.broken.remove(&(from, to)) {
            self.counts.add("reconnections of members", 1);
            self.input(from, Input::Reconnected(message.to));
        }
        let message = &self.alter_message(from, message);
        let mut bytes = BytesMut::new();
        encode_message(GROUP, message, &mut bytes);
        let (bytes, shard) = (bytes.freeze(), self.shard_of(from));
        let channel = if message.kind.is_bulk() { Channel::Bulk } else { Channel::Urgent };
        if channel == Channel::Bulk {
            self.nodes[to].bulk_bytes += bytes.len() as u64;
        }
        let stream = StreamId { path: Path::between(from, to, channel), connection: None };
        for at in arrivals {
            self.transmit(stream, bytes.len(), at, Event::Message { from, shard, to, bytes: bytes.clone() });
        }
    }

    pub(super) fn on_message(&mut self, from: Server, shard: Option<ShardId>, to: Server, bytes: Bytes) {
        if let Some(held) = &mut self.nodes[to].paused {
            return held.push(Event::Message { from, shard, to, bytes });
        }
        // The connections of a lost machine break.
        if self.is_up(to) && !self.nodes[from].is_lost && self.hears(to, shard) && self.admits(to, from) {
            let frame = Decoder::new(MESSAGE_BYTES_MAX).decode(&mut BytesMut::from(bytes));
            let Ok(Some(frame)) = frame else { panic!("a message can't be decoded: {frame:?}") };
            let Body::Message(message) = frame.body else { panic!("this is no message: {frame:?}") };
            self.trace_message("gets", to, &message);
            self.input(to, Input::Message(message));
        }
    }

    pub(super) fn trace_message(&mut self, verb: &str, server: Server, message: &Message) {
        let Message { kind, from, to, term, index, log_term, commit, reject, entries, .. } = message;
        let reject = if *reject { " reject" } else { "" };
        trace!(
            self,
            "n{} {verb} {kind:?} {from}->{to} term={term} at={index}@{log_term} entries={} commit={commit}{reject}",
            label(server),
            entries.len()
        );
    }
}
