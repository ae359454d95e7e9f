//! Restarts of the proxy after SIGTERM or a crash, behind a port that stays open. The phases and
//! their time limits match `Proxy::serve`.
//!
//! A client receives a reply in the step in which the proxy begins to deliver it, so a crash
//! excuses neither a lost job nor a late write.

use std::{mem, time::Duration};

use bytes::BytesMut;
use pontoon_clerk::machine::Input;
use pontoon_proxy::{Drain, Pipelines, Relay};
use pontoon_resp::Reply;

use super::{AddressFault, Event, Owner, ProxyEvent, World};
use crate::{
    check::{Violation, ensure},
    cluster::Cluster,
    time::{MS, SECOND},
    trace::trace,
};

const DRAIN_TIMEOUT_US: u64 = 8 * SECOND;
const CLOSE_TIMEOUT_US: u64 = 500 * MS;

/// No fault lasts long enough to expire a session with this lifetime.
const LONG_SESSION_TTL_MS: u64 = 300_000;

/// The state of the proxy's process. A number is the time at which the phase began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Serving,
    /// The proxy is waiting for its clients, and then for its requeues.
    Draining(u64),
    /// The remaining clients have been cut off, and their pops get a last chance.
    Requeuing(u64),
    /// The router is closing its sessions.
    Closing(u64),
    Closed,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum RestartEvent {
    /// A random restart is due. A fault may strike the proxy's server first.
    Due,
    Signal,
    /// The proxy is killed. So may its successor be, while it's recovering.
    Crash,
    /// The proxy checks whether its phase is over.
    Poll,
}

impl Phase {
    /// Takes the next step of a relay's drain, if there is one. Returns the time of the step after
    /// that.
    pub(super) fn drain(self, relay: &mut Relay, now: Duration) -> Option<Duration> {
        let Phase::Draining(since) = self else { return None };
        match relay.drain(Duration::from_micros(since), now) {
            Drain::Until(at) => at,
            Drain::Evict => None,
            Drain::Paused | Drain::Over => {
                relay.stop();
                Some(now)
            }
        }
    }

    /// Whether the proxy disconnects a client even if it's still owed replies.
    pub(super) fn cuts_off(self, relay: &Relay, now: Duration) -> bool {
        match self {
            Phase::Draining(since) => relay.drain(Duration::from_micros(since), now) == Drain::Evict,
            phase => phase != Phase::Serving,
        }
    }
}

impl World {
    /// Drains the proxy, and replaces it with one that has the same settings.
    ///
    /// # Errors
    ///
    /// The drain reaches its time limit, or the cluster violates a property meanwhile.
    pub fn restart_proxy(&mut self) -> Result<(), Violation> {
        let start = self.now;
        self.on_restart_event(RestartEvent::Signal);
        while self.proxy().phase != Phase::Serving {
            self.run_for(MS)?;
            ensure!(self.now < start + DRAIN_TIMEOUT_US, "a drain ends", "it began at {start} µs");
        }
        Ok(())
    }

    /// Whether an application's new connection is waiting in the port's backlog.
    pub(in crate::world) fn awaits_next_proxy(&self, application: usize) -> bool {
        let Some(proxy) = &self.proxy else { return false };
        proxy.phase != Phase::Serving && !proxy.relays.contains_key(&application)
    }

    pub(super) fn schedule_restart(&mut self, within_us: (u64, u64), event: RestartEvent) {
        let delay = self.rng.within(within_us);
        self.schedule(delay, Event::Proxy(ProxyEvent::Restart(event)));
    }

    pub(super) fn on_restart_event(&mut self, event: RestartEvent) {
        match event {
            RestartEvent::Due | RestartEvent::Crash if self.applications.are_stopped => {}
            RestartEvent::Due => {
                if self.rng.chance(0.6)
                    && let Some(server) = self.route_of_proxy()
                {
                    self.strike_route(server);
                }
                let end = *self.rng.pick(&[RestartEvent::Signal, RestartEvent::Crash]);
                self.schedule_restart((0, 200 * MS), end);
                self.schedule_restart((SECOND, 6 * SECOND), RestartEvent::Due);
            }
            RestartEvent::Signal | RestartEvent::Crash if self.proxy().phase != Phase::Serving => {}
            RestartEvent::Signal => {
                self.enter_phase(Phase::Draining(self.now));
                self.poll_restart();
            }
            RestartEvent::Crash => {
                self.crash_proxy();
                if self.rng.chance(0.5) {
                    self.schedule_restart((0, 150 * MS), RestartEvent::Crash);
                }
            }
            RestartEvent::Poll => self.poll_restart(),
        }
    }

    /// Whether the proxy's sessions can expire in this run, or be closed by the intruder.
    pub(super) fn may_lose_sessions(&self) -> bool {
        self.setup.config.limits.session_ttl_ms < LONG_SESSION_TTL_MS || self.setup.intruder
    }

    /// Takes note of a requeue for the key whose type the applications change. It has no jobs.
    pub(super) fn observe_router_reply(&mut self, reply: &Reply) {
        if let Reply::Array(parts) = reply
            && let [Reply::Error(error)] = &parts[..]
            && error.starts_with("WRONGTYPE")
        {
            self.proxy().wrong_type_requeues += 1;
        }
    }

    /// Number of this router's requeues that may have lost a job.
    fn failed_requeues(&mut self) -> u64 {
        let proxy = self.proxy();
        proxy.router.counts().failed_requeues.saturating_sub(proxy.wrong_type_requeues)
    }

    /// Checks that no requeue has failed without a reason.
    pub(super) fn check_requeues(&mut self) -> Result<(), Violation> {
        let failed = self.failed_requeues();
        ensure!(failed == 0 || self.may_lose_sessions(), "a requeue succeeds", "{failed} have failed");
        Ok(())
    }

    /// Collects the counters of a router that has exited. Each failure that it reports excuses one
    /// job.
    pub(super) fn count_requeues(&mut self) {
        let counts = self.proxy().router.counts().clone();
        self.counts.add("requeued jobs", counts.requeued_elements);
        self.counts.add("failed requeues", counts.failed_requeues);
        for _ in 0..self.failed_requeues() {
            self.applications.on_lost_pop();
        }
        self.proxy().wrong_type_requeues = 0;
    }

    fn poll_restart(&mut self) {
        let (now, proxy) = (self.now, self.proxy());
        let is_idle = proxy.relays.is_empty() && proxy.router.requeues() == 0;
        match proxy.phase {
            Phase::Draining(since) if is_idle || since + DRAIN_TIMEOUT_US <= now => {
                self.counts.add("drains that timed out", u64::from(!is_idle));
                let result = self.check_requeues();
                self.record(result);
                self.enter_phase(Phase::Requeuing(now));
            }
            Phase::Requeuing(since) if is_idle || since + CLOSE_TIMEOUT_US <= now => {
                self.enter_phase(Phase::Closing(now));
                self.step_router(Input::Close);
            }
            Phase::Closing(since) if since + CLOSE_TIMEOUT_US <= now => return self.replace_proxy(),
            Phase::Closed => return self.replace_proxy(),
            _ => {}
        }
        self.schedule_restart((MS, 10 * MS), RestartEvent::Poll);
    }

    fn enter_phase(&mut self, phase: Phase) {
        trace!(self, "the proxy is {phase:?}");
        self.proxy().phase = phase;
        for application in self.proxy().relays.keys().copied().collect::<Vec<_>>() {
            self.advance_relay(application);
        }
    }

    /// Kills the proxy, and replaces it with one that has the same settings and journal.
    pub fn crash_proxy(&mut self) {
        trace!(self, "the proxy crashes");
        self.counts.add("crashes of the proxy", 1);
        let result = self.check_requeues();
        self.record(result);
        let relays = mem::take(&mut self.proxy().relays);
        self.proxy().sockets.clear();
        if self.may_lose_sessions() {
            // The proxy may have found a session expired, and not have reported its pop yet.
            for _ in 0..relays.len() + self.proxy().router.requeues() {
                self.applications.on_lost_pop();
            }
        }
        self.replace_proxy();
        for application in relays.into_keys() {
            self.pass_replies(application, BytesMut::new(), true);
        }
    }

    fn replace_proxy(&mut self) {
        self.counts.add("restarts of the proxy", 1);
        self.count_requeues();
        for owner in self.proxy().wires.values().map(|wire| wire.owner).collect::<Vec<Owner>>() {
            self.leave_wire(owner);
        }
        // A new proxy can't tell the two clusters apart.
        self.proxy().faults.retain(|_, (fault, _)| *fault != AddressFault::TakenOver);
        let settings = self.proxy().settings.clone();
        self.proxy().pipelines = Pipelines::new(settings.pipelines);
        let journal = self.proxy().journal.clone();
        self.proxy().router = self.new_router(&settings, &journal);
        self.enter_phase(Phase::Serving);
        self.schedule(0, Event::Proxy(ProxyEvent::Tick));
    }
}
