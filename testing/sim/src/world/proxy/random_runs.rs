//! The proxy of a random run: its settings, its other clients, and the checks of its replies.
//!
//! A **calm** run has misbehaving clients, but no faults. So any error or long pause that a
//! well-behaved client sees is their doing.

use pontoon_clerk::ClerkOptions;
use pontoon_kv::ClusterMode;
use pontoon_proxy::Settings;
use pontoon_resp::{Reply, cluster::Moved};

use super::{Event, Library, ProxyEvent, World, memory::MemoryEvent, restarts::RestartEvent, visitors::Kind};
use crate::{
    check::{Violation, ensure},
    time::{MS, SECOND},
    trace::trace,
    world::connections::PASSWORD,
};

pub(super) const ISOLATION: &str = "one client can't harm another";

impl World {
    /// Starts a proxy with random settings, which all applications use. Unless the run is calm, it
    /// may be restarted, and its addresses may have faults, until the applications stop.
    pub fn add_random_proxy(&mut self, is_calm: bool) {
        self.draw_frame_bytes(is_calm);
        let mut options = ClerkOptions::new(self.draw_given_servers());
        options.password = self.rng.chance(0.6).then(|| PASSWORD.to_string());
        // A proxy may have its own user even though `default` needs no password.
        let needs_login = options.password.is_some() && self.rng.chance(0.75);
        trace!(self, "the proxy has the password {:?}; clients need one: {needs_login}", options.password);
        let request_timeout = self.rng.chance(0.75).then_some(Settings::REQUEST_TIMEOUT);
        let pipelines = self.draw_pipeline_limits();
        let splits_commands = self.rng.chance(0.5);
        self.applications.may_cross_slots = splits_commands;
        self.add_proxy_with(Settings {
            request_timeout,
            pipelines,
            splits_commands,
            ..Settings::new(options)
        });
        self.proxy().needs_login = needs_login;
        self.proxy().is_calm = is_calm;
        if !is_calm && self.rng.chance(0.7) {
            self.schedule(SECOND, Event::Proxy(ProxyEvent::Fault));
        }
        if !is_calm && self.rng.chance(0.5) {
            self.schedule_restart((SECOND, 4 * SECOND), RestartEvent::Due);
        }
        if !is_calm && self.rng.chance(0.5) {
            self.schedule(SECOND, Event::Proxy(ProxyEvent::Memory(MemoryEvent::Shortage)));
        }
        for _ in 0..self.rng.below(4) {
            let library = Library {
                timeout_us: *self.rng.pick(&[100 * MS, 500 * MS, 2 * SECOND, 10 * SECOND]),
                pipeline: *self.rng.pick(&[1, 1, 2, 2, 3, 3, 3, 400]),
                pause_us_max: 300 * MS,
                greets: self.rng.chance(0.7),
            };
            self.add_retrying_client(library);
        }
        // A cluster that can split refuses `REDIRECT`.
        if self.setup.config.limits.cluster_mode != ClusterMode::Strict && self.rng.chance(0.5) {
            self.schedule(SECOND, Event::Proxy(ProxyEvent::Redirect(Box::default())));
        }
        self.add_readers();
        self.add_writers();
        for kind in [Kind::Bystander, Kind::ImpatientWorker, Kind::Misbehaving] {
            if is_calm || self.needs_login() || self.rng.chance(0.5) {
                self.schedule(2 * SECOND, Event::Proxy(ProxyEvent::Arrival(kind)));
            }
        }
    }

    pub(in crate::world) fn is_calm(&self) -> bool {
        self.proxy.as_ref().is_some_and(|proxy| proxy.is_calm)
    }

    /// Whether the proxy's clients must log in.
    pub(in crate::world) fn needs_login(&self) -> bool {
        self.proxy.as_ref().is_some_and(|proxy| proxy.needs_login)
    }

    /// Checks whether the proxy, if there is one, may give this reply to a well-behaved client.
    pub(in crate::world) fn check_proxy_reply(&self, id: usize, reply: &Reply) -> Result<(), Violation> {
        let (Some(proxy), Reply::Error(error)) = (&self.proxy, reply) else { return Ok(()) };
        ensure!(Moved::parse(error).is_none(), "the proxy hides the shards", "a{id} gets {error}");
        ensure!(!error.starts_with("NOAUTH"), "a login survives a failover", "a{id} gets {error}");
        // An application changes the type of an awaited key on purpose.
        ensure!(!proxy.is_calm || error.starts_with("WRONGTYPE"), ISOLATION, "a{id} gets {error}");
        Ok(())
    }

    /// Checks whether the proxy may close a well-behaved client now.
    pub(super) fn check_proxy_close(&self, id: usize) -> Result<(), Violation> {
        ensure!(!self.is_calm() || self.applications.are_stopped, ISOLATION, "a{id} is disconnected");
        Ok(())
    }

    /// Removes the proxy at the end of a run, if there is one.
    pub(in crate::world) fn remove_proxy(&mut self) -> Result<(), Violation> {
        let Some(proxy) = &self.proxy else { return Ok(()) };
        let requeues = proxy.router.requeues();
        ensure!(requeues == 0, "each requeue ends", "{requeues} are left");
        self.check_requeues()?;
        self.check_visitors()?;
        if self.is_calm() {
            self.restart_proxy()?;
        }
        self.count_requeues();
        self.proxy = None;
        Ok(())
    }
}
