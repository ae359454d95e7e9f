//! Checks that a proxy which can reach a majority serves within a bound, keeps subscribers, and
//! reports its recovery.

use std::time::Duration;

use pontoon_kv::{Limits, NodeId};
use pontoon_resp::{Reply, ReplyParser};

use super::{AddressFault, World};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, outcome},
    command::words,
    deadline::Deadline,
    history::Outcome,
    time::{MS, SECOND},
};

/// The application id of a client that only these checks use.
pub(super) const PROBE: usize = u32::MAX as usize;

/// Time limit for a write while the cluster is healthy, and one address isn't. A failover takes
/// less than half a second, but the proxy's connections may stall for two, more than once.
const SERVES_WITHIN_US: u64 = 8 * SECOND;

impl World {
    /// The server that the proxy's new links go to.
    pub fn route_of_proxy(&mut self) -> Option<Server> {
        let member = self.proxy().router.server()?.member;
        Some(self.groups[0].servers[&NodeId(member)])
    }

    /// The size of the requests and replies in the proxy, if there is one.
    pub(in crate::world) fn proxy_bytes(&self) -> u64 {
        self.proxy.iter().flat_map(|proxy| proxy.relays.values()).map(|(relay, _)| relay.bytes() as u64).sum()
    }

    /// The number of the proxy's failovers with this `reason` in its metrics.
    pub fn failovers_of_proxy(&mut self, reason: &str) -> u64 {
        self.proxy().router.counts().failovers[reason]
    }

    /// Has a new client write through the proxy until that succeeds. Returns the elapsed
    /// microseconds.
    ///
    /// # Errors
    ///
    /// The write takes too long, or is lost.
    pub fn write_through_proxy(&mut self) -> Result<u64, Violation> {
        let start = self.now;
        loop {
            self.use_proxy(PROBE);
            self.send_to_proxy(PROBE, &words(&format!("SET probe {start}")));
            let mut reply = None;
            while reply.is_none() && self.now < start + SERVES_WITHIN_US {
                self.run_for(MS)?;
                reply = ReplyParser::default().parse(&mut self.proxy().probed).expect("replies are RESP");
            }
            if reply == Some(Reply::Ok) {
                break;
            }
            let now = Duration::from_micros(self.now);
            let problem = self.proxy().router.problem(now);
            ensure!(
                self.now < start + SERVES_WITHIN_US,
                "a proxy that reaches a majority serves",
                "{problem:?}"
            );
        }
        let took_us = self.now - start;
        let mut found = self.read_probe()?;
        if found == Outcome::NotExecuted {
            // A retry on another server can succeed before the router has left a stopping server.
            self.run_for(SECOND)?;
            found = self.read_probe()?;
        }
        let is_there = found == Outcome::Reply(Reply::Bytes(start.to_string().into()));
        ensure!(is_there, "a write is in the right cluster", "{found:?}");
        Ok(took_us)
    }

    /// Makes the proxy's current server unavailable in a random way, while the cluster is healthy.
    pub(in crate::world) fn check_failovers(&mut self) -> Result<(), Violation> {
        // The last faults end, and the proxy learns of the latest members. The time limit of a
        // failover assumes that no backlog is left.
        let mut deadline = Deadline::new(self, 10 * SECOND);
        while !deadline.has_passed(self) {
            self.run_for(100 * MS)?;
        }
        self.await_inherited_sessions()?;
        self.write_through_proxy()?;
        let subscribers = self.applications.subscribers();
        if self.known_to_clients.len() > 1 {
            let address = self.proxy().router.server().expect("the proxy has served").address.clone();
            let fault = *self.rng.pick(&AddressFault::ALL);
            self.break_address(address, fault, SERVES_WITHIN_US);
            self.end_probe();
            self.write_through_proxy()?;
        }
        self.run_for(SERVES_WITHIN_US + SECOND)?;
        let left = self.applications.subscribers();
        let stay = subscribers.iter().all(|id| left.contains(id));
        ensure!(stay, "a subscriber survives a failover", "{left:?} are left of {subscribers:?}");
        self.check_recovery()
    }

    /// Lets the sessions expire that may fill a shard which was split off below feature level 5.
    fn await_inherited_sessions(&mut self) -> Result<(), Violation> {
        let limits = self.setup.config.limits;
        let has_few_sessions = limits.sessions_max < Limits::default().sessions_max;
        if self.setup.upgrades && self.shards() > 1 && has_few_sessions {
            // The shard's clock may run at half speed, and new limits may double the lifetime.
            self.run_for(4 * limits.session_ttl_ms * MS)?;
        }
        Ok(())
    }

    /// Checks that the proxy stops reporting trouble, once the faults and the clients have ended.
    fn check_recovery(&mut self) -> Result<(), Violation> {
        let mut deadline = Deadline::new(self, SERVES_WITHIN_US);
        while let Some(trouble) = self.reported_trouble() {
            ensure!(!deadline.has_passed(self), "a proxy reports its recovery", "{trouble}");
            self.run_for(100 * MS)?;
        }
        while let left @ 1.. = self.abandoned_connections() {
            ensure!(!deadline.has_passed(self), "abandoned pipelines end", "{left} don't");
            self.run_for(100 * MS)?;
        }
        Ok(())
    }

    /// The proxy's problem, or else a sample of its metrics that shows waiting clients.
    fn reported_trouble(&mut self) -> Option<String> {
        let now = Duration::from_micros(self.now);
        let router = &self.proxy().router;
        // Some runs have so few sessions that the cluster really refuses them, until others expire.
        let problem = router.problem(now).filter(|problem| !problem.contains("TOOMANYSESSIONS"));
        let metrics = router.metrics(now, 0, 0);
        let gauges =
            ["pontoon_proxy_session_waiters", "pontoon_proxy_barriers", "pontoon_proxy_barrier_waiters"];
        let mut samples = metrics.lines().filter(|line| gauges.iter().any(|name| line.starts_with(name)));
        problem.or_else(|| samples.find(|sample| !sample.ends_with(" 0")).map(String::from))
    }

    fn read_probe(&mut self) -> Result<Outcome, Violation> {
        let server = match self.shards() {
            1 => self.route_of_proxy().expect("the proxy has served"),
            _ => self.server_for("probe"),
        };
        outcome(self, server, "GET probe")
    }

    fn end_probe(&mut self) {
        if let Some((relay, _)) = self.proxy().relays.get_mut(&PROBE) {
            relay.stop();
            self.advance_relay(PROBE);
        }
    }
}
