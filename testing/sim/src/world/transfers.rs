//! Snapshot transfers. Each has a connection of its own, which delivers everything or breaks.

use bytes::Bytes;
use pontoon_kv::{MemStore, NodeId, SnapshotReader, SnapshotWriter, StoreError, snapshot::Part};
use pontoon_replica::{Input, Message};

use super::{Channel, Event, GROUP, ProcessEvent, World, gray_faults::Path};
use crate::{cluster::Server, time::MS};

/// Time until a sender notices a dead connection, in microseconds.
const DEAD_AFTER_US: u64 = 400 * MS;

#[derive(Debug)]
pub(crate) struct Transfer {
    pub(crate) from: Server,
    to: Server,
    /// Incarnation of the receiver's process when the transfer began.
    to_incarnation: u64,
    message: Message,
    blocks: std::vec::IntoIter<Bytes>,
    reader: SnapshotReader,
    pairs: Vec<(Bytes, Bytes)>,
}

impl World {
    pub(super) fn send_snapshot(&mut self, from: Server, message: Message) {
        let announced = message.snapshot.as_ref().expect("the message announces a snapshot").index;
        self.trace_message("sends", from, &message);
        let pinned = self.nodes[from].process().pinned.remove(&message.to);
        let Some((_, view)) = pinned.filter(|(meta, _)| meta.index == announced) else {
            return self.input(from, Input::SnapshotSent { to: message.to, ok: false });
        };
        let blocks = SnapshotWriter::new(view, GROUP).and_then(|mut writer| {
            std::iter::from_fn(|| writer.next_block().transpose()).collect::<Result<Vec<Bytes>, StoreError>>()
        });
        let blocks = match blocks {
            Ok(blocks) => blocks,
            Err(error) => return self.fail_stop(from, &error.to_string()),
        };
        self.snapshot_bytes = Some(blocks.iter().map(|block| block.len() as u64).sum());
        let to = self.peer_of(from, message.to);
        let transfer = Transfer {
            from,
            to,
            to_incarnation: self.nodes[to].incarnation,
            message,
            blocks: blocks.into_iter(),
            reader: SnapshotReader::new(GROUP),
            pairs: Vec::new(),
        };
        self.next_transfer += 1;
        self.transfers.insert(self.next_transfer, transfer);
        self.schedule(MS, Event::Transfer(self.next_transfer));
    }

    pub(super) fn cancel_snapshot(&mut self, from: Server, to: NodeId) {
        self.counts.add("canceled snapshots", 1);
        self.transfers.retain(|_, transfer| (transfer.from, transfer.message.to) != (from, to));
    }

    /// Stalls a server's transfers, or lets them continue.
    pub fn stall_transfers(&mut self, from: Server, stall: bool) {
        self.stalled = stall.then_some(from);
    }

    /// Number of snapshots that a server is sending.
    pub fn transfers_of(&self, from: Server) -> usize {
        self.transfers.values().filter(|transfer| transfer.from == from).count()
    }

    /// Delivers the next block of a transfer.
    pub(super) fn on_transfer(&mut self, number: u64) {
        let Some(mut transfer) = self.transfers.remove(&number) else { return };
        let (from, to) = (transfer.from, transfer.to);
        if self.stalled == Some(from) {
            self.transfers.insert(number, transfer);
            return self.schedule(10 * MS, Event::Transfer(number));
        }
        let path = Path::between(from, to, Channel::Bulk);
        let bytes = transfer.blocks.as_slice().first().map_or(0, |block| block.len() as u64);
        if !self.can_connect(from, to)
            || self.gray_faults.lose(path, bytes, &mut self.rng)
            || self.nodes[to].incarnation != transfer.to_incarnation
        {
            return self.end_transfer(from, to, false, DEAD_AFTER_US);
        }
        let longest = if self.rng.chance(0.1) { 200 * MS } else { 2 * MS };
        let delay = self.rng.below(longest) + self.gray_faults.transmission_us(path, bytes);
        if let Some(block) = transfer.blocks.next() {
            if let Part::Pairs(pairs) = transfer.reader.push(block).expect("a sent block is intact") {
                transfer.pairs.extend(pairs);
            }
            self.transfers.insert(number, transfer);
            return self.schedule(delay, Event::Transfer(number));
        }
        self.receive(to, transfer);
        // The receiver's confirmation may get lost.
        let confirmed = !self.rng.chance(self.network.links.drop);
        self.end_transfer(from, to, confirmed, delay);
    }

    fn receive(&mut self, to: Server, transfer: Transfer) {
        let Transfer { message, reader, pairs, .. } = transfer;
        let applied = reader.finish().expect("a sent snapshot is complete").applied;
        let state = MemStore::from_pairs(pairs).expect("a snapshot has an applied record");
        let meta = message.snapshot.clone().expect("the message announces a snapshot");
        assert_eq!((meta.index, meta.term), (applied.index, applied.term), "a snapshot is as announced");
        self.trace_message("has received", to, &message);
        self.nodes[to].process().staged.push((meta, state));
        if !self.install_older(to, &message) {
            self.input(to, Input::SnapshotReceived(message));
        }
    }

    fn end_transfer(&mut self, from: Server, to: Server, ok: bool, delay: u64) {
        let input = Input::SnapshotSent { to: self.node_id(to), ok };
        self.schedule_in_process(from, delay, ProcessEvent::Input(Box::new(input)));
    }
}
