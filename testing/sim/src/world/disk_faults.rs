//! Disks that fail, hang or flip bits.
//!
//! A server whose disk fails stops at once, and starts again later. A server whose disk is corrupt
//! refuses to start, or stops when it reads the corruption.

use pontoon_kv::Reader;
use pontoon_replica::LONG_WRITE_MS_MIN;

use super::{Event, ProcessEvent, World, disk::Corruption, label, node::Node, outputs::Job};
use crate::{
    cluster::{Cluster, Server},
    time::{MS, SECOND},
    trace::trace,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskFault {
    /// Writes fail, because no space is left.
    Full,
    /// Syncs fail. Nobody knows how much was written.
    Failing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hangs {
    pub log: bool,
    /// Flushes of the state, and installations of snapshots.
    pub flushes: bool,
    /// Reads of the state.
    pub reads: bool,
    /// Applying entries, as when that reads a cold key or finds no room for another memtable.
    pub applies: bool,
}

impl Hangs {
    pub const NONE: Hangs = Hangs { log: false, flushes: false, reads: false, applies: false };
    pub const LOG: Hangs = Hangs { log: true, ..Hangs::NONE };
    pub const READS: Hangs = Hangs { reads: true, ..Hangs::NONE };
    pub const STATE: Hangs = Hangs { flushes: true, applies: true, ..Hangs::NONE };
    pub const ALL: Hangs = Hangs { log: true, flushes: true, reads: true, applies: true };
}

#[derive(Debug)]
pub(crate) struct Hang {
    hangs: Hangs,
    since: u64,
    /// Operations that will end when the disk recovers, with the incarnation of their process.
    held: Vec<(u64, ProcessEvent)>,
}

impl Node {
    /// Holds back an event if the disk operation behind it hangs. Otherwise, returns the event.
    pub(super) fn unless_disk_hangs(&mut self, event: ProcessEvent) -> Option<ProcessEvent> {
        let Some(Hang { hangs, held, .. }) = &mut self.hang else { return Some(event) };
        let installs =
            matches!(self.process.as_ref().and_then(|process| process.jobs.front()), Some(Job::Install(_)));
        let is_held = match event {
            ProcessEvent::Written { .. } | ProcessEvent::ReadLog { .. } => hangs.log,
            ProcessEvent::Flushed(_) => hangs.flushes,
            ProcessEvent::Applied => hangs.applies || hangs.flushes && installs,
            ProcessEvent::Read(_) => hangs.reads,
            _ => false,
        };
        if !is_held {
            return Some(event);
        }
        held.push((self.incarnation, event));
        None
    }

    /// Whether the apply thread is making progress in a long write.
    pub(super) fn is_in_long_write(&self, now: u64) -> bool {
        self.running().slow_write_since.is_some_and(|since| now - since >= LONG_WRITE_MS_MIN * MS)
            && self.hang.as_ref().is_none_or(|hang| !hang.hangs.applies)
    }

    pub(super) fn reads_hang(&self) -> bool {
        self.hang.as_ref().is_some_and(|hang| hang.hangs.reads)
    }
}

impl World {
    /// Makes operations of a disk hang until [`World::release_disk`].
    pub fn hang_disk(&mut self, server: Server, hangs: Hangs) {
        trace!(self, "n{}'s disk hangs: {hangs:?}", label(server));
        self.nodes[server].hang.get_or_insert(Hang { hangs, since: self.now, held: Vec::new() }).hangs =
            hangs;
    }

    /// The time of the latest probe of the state's disk, or the age of a hanging one. A server
    /// probes once a second.
    pub(super) fn state_probe_us(&mut self, server: Server) -> u64 {
        let node = &mut self.nodes[server];
        let hang = node.hang.as_ref().filter(|hang| hang.hangs.reads || hang.hangs.flushes);
        let age_us = hang.map_or(0, |hang| self.now.saturating_sub(hang.since.next_multiple_of(SECOND)));
        age_us.max(node.rng.within(node.sync_us) + self.gray_faults.state_delay_us(server))
    }

    /// Ends a hang, letting the stuck operations finish.
    pub fn release_disk(&mut self, server: Server) {
        let Some(hang) = self.nodes[server].hang.take() else { return };
        trace!(self, "n{}'s disk works again", label(server));
        for (incarnation, event) in hang.held {
            self.schedule(0, Event::Process(server, incarnation, event));
        }
    }

    /// Stops a server because its disk failed, and starts it again within a second.
    pub(super) fn fail_stop(&mut self, server: Server, reason: &str) {
        trace!(self, "n{} stops: {reason}", label(server));
        self.counts.add("servers stopped by their disk", 1);
        self.kill(server);
        let down = self.nodes[server].rng.within((10 * MS, SECOND));
        self.schedule(down, Event::Start(server));
    }

    /// Flips a bit on a disk. A majority of the disks always stays healthy.
    pub(super) fn flip_bit(&mut self, server: Server) {
        if self.nodes[server].disk.corruption.is_some() || !self.can_lose(server) {
            return;
        }
        let node = &mut self.nodes[server];
        let Some(corruption) = node.disk.flip_bit(&mut node.rng) else { return };
        trace!(self, "n{}'s disk is corrupt: {corruption:?}", label(server));
        if let (Corruption::Value(key), Some(process)) = (corruption, &mut node.process) {
            let state = process.machine.store_mut();
            // If memory has a newer value than the disk, that value hides the corruption.
            if state.pairs.get(&key).ok() == node.disk.state.get(&key).ok() {
                state.key = Some(key);
            }
        }
    }

    /// Repairs corrupt disks as an operator does: from a copy, or with an empty disk.
    pub(super) fn repair_disks(&mut self) {
        for server in self.servers() {
            if self.nodes[server].disk.corruption.is_none() || self.nodes[server].is_lost {
                continue;
            }
            self.kill(server);
            if self.nodes[server].rng.chance(0.5) && self.can_lose(server) {
                self.lose_disk(server);
            } else {
                trace!(self, "n{}'s disk is repaired", label(server));
                self.nodes[server].disk.corruption = None;
            }
        }
    }
}
