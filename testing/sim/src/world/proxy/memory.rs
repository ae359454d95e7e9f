//! Memory shortages: a server evicts one of the proxy's links, or the proxy pauses a relay.

use super::{ConnectionId, Event, Owner, Proxy, ProxyEvent, World};
use crate::{
    time::{MS, SECOND},
    trace::trace,
};

#[derive(Debug, Clone, Copy)]
pub(crate) enum MemoryEvent {
    /// A shortage affects a random link. This repeats until the applications stop.
    Shortage,
    /// The proxy has memory for this application's replies again.
    Resume(usize),
}

impl World {
    pub(super) fn on_memory_event(&mut self, event: MemoryEvent) {
        match event {
            MemoryEvent::Resume(application) => self.set_paused(application, false),
            MemoryEvent::Shortage if self.applications.are_stopped => {}
            MemoryEvent::Shortage => {
                let pause_us = self.rng.below(200 * MS);
                self.schedule(pause_us, Event::Proxy(ProxyEvent::Memory(event)));
                let wires: Vec<_> = self.proxy().wires.keys().copied().collect();
                if !wires.is_empty() {
                    let id = *self.rng.pick(&wires);
                    self.deny_memory(id);
                }
            }
        }
    }

    fn deny_memory(&mut self, id: ConnectionId) {
        let owner = self.proxy().wires[&id].owner;
        match owner {
            Owner::Relay(application, _) if self.rng.chance(0.3) => {
                self.counts.add("paused relays", 1);
                self.set_paused(application, true);
                let lasts_us = *self.rng.pick(&[10 * MS, 300 * MS, 2 * SECOND]);
                self.schedule(lasts_us, Event::Proxy(ProxyEvent::Memory(MemoryEvent::Resume(application))));
            }
            Owner::Relay(..) | Owner::Pipeline(_) => {
                trace!(self, "connection {id} is evicted");
                self.counts.add("evicted links", 1);
                // As in the server, only a multiplexed link is invited to retry.
                let is_stream = self.connections.transports.of_link(id).is_some();
                self.change_connection(id, |open| match is_stream {
                    true => open.machine.evict(),
                    false => open.machine.close_abruptly(),
                });
            }
            Owner::Router(_) | Owner::Transport(_) => {}
        }
    }

    fn set_paused(&mut self, application: usize, is_paused: bool) {
        trace!(self, "the relay of a{application} is paused: {is_paused}");
        self.stop_sharing(application);
        let Proxy { relays, sockets, .. } = self.proxy();
        if let Some((relay, _)) = relays.get_mut(&application) {
            relay.set_paused(is_paused);
            sockets.entry(application).or_default().is_paused = is_paused;
            self.advance_relay(application);
        }
    }
}
