//! Restarts of the proxy after SIGTERM, behind a port that stays open.

use std::time::Duration;

use pontoon_clerk::{ClerkOptions, machine::Input};
use pontoon_proxy::{Drain, Relay, Router, Settings};

use super::{Event, Owner, ProxyEvent, World};
use crate::{
    check::{Violation, ensure},
    cluster::Cluster,
    time::{MS, SECOND},
    trace::trace,
};

impl World {
    /// Drains the proxy, and replaces it with one that has the default settings. Only retrying
    /// clients wait for that.
    ///
    /// # Errors
    ///
    /// The drain doesn't end, or the cluster violates a property meanwhile.
    pub fn restart_proxy(&mut self) -> Result<(), Violation> {
        trace!(self, "the proxy drains");
        let start = self.now;
        self.proxy().drains_from = Some(Duration::from_micros(start));
        for application in self.proxy().relays.keys().copied().collect::<Vec<_>>() {
            self.advance_relay(application);
        }
        while !self.proxy().relays.is_empty() {
            ensure!(self.now < start + 8 * SECOND, "a drain ends", "it began at {start} µs");
            self.run_for(MS)?;
        }
        self.step_router(Input::Close);
        for owner in self.proxy().wires.values().map(|wire| wire.owner).collect::<Vec<Owner>>() {
            self.leave_wire(owner);
        }
        let options = ClerkOptions::new(self.servers().map(|server| self.address_of(server)));
        self.proxy().router =
            Router::new(options, Some(Settings::REQUEST_TIMEOUT), self.rng.next(), self.now.into());
        self.proxy().drains_from = None;
        self.schedule(0, Event::Proxy(ProxyEvent::Tick));
        Ok(())
    }
}

/// Takes the next step of a relay's drain. Returns the time of the following one.
pub(super) fn drain(relay: &mut Relay, began_at: Duration, now: Duration) -> Option<Duration> {
    match relay.drain(began_at, now) {
        Drain::Until(at) => at,
        Drain::Paused | Drain::Over => {
            relay.stop();
            Some(now)
        }
    }
}
