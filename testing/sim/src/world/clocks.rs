//! Wrong clocks, and the repair of a cluster clock that ran ahead.

use pontoon_kv::Change;
use pontoon_replica::{Answer, Output, Request, Role, Status};
use pontoon_swarm::Rng;

use super::{World, label};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, wait_until},
    time::{MS, SECOND},
    trace::trace,
};

/// The Unix time at which a run begins, in milliseconds. It leaves room for slow clocks.
pub(super) const EPOCH_MS: u64 = 10_000_000;

/// The error of all clocks during [`FaultKind::ClocksAhead`](super::FaultKind), in milliseconds.
const FAR_AHEAD_MS: i64 = 3_600_000;

/// Maximum error of the cluster's Unix time after a repair, in milliseconds.
const REPAIRED_MS: u64 = 1_000;

/// Time limit for the cluster's Unix time to follow a majority's clocks, in microseconds.
const REPAIRS_WITHIN_US: u64 = 20 * SECOND;

impl World {
    /// The time that a right clock shows.
    pub(crate) fn real_unix_ms(&self) -> u64 {
        EPOCH_MS + self.now / MS
    }

    /// Sets the error of a server's clock, which persists across restarts. Its ticks don't change.
    pub fn set_clock_error(&mut self, server: Server, error_ms: i64) {
        trace!(self, "n{}'s clock is off by {error_ms} ms", label(server));
        self.nodes[server].clock_ahead_ms = error_ms;
        self.clock_error_ms_max = self.clock_error_ms_max.max(error_ms.max(0).cast_unsigned());
        self.wrong_clocks.insert(server);
    }

    /// Draws a server and an error for its clock. A run keeps to one such server if it can, because
    /// the guarantees about time hold only for a minority of wrong clocks.
    pub(super) fn draw_clock_error(&self, server: Server, rng: &mut Rng) -> (Server, i64) {
        let error_ms = *rng.pick(&[-600_000, -60_000, -3_000, 0, 3_000, 60_000]);
        (self.wrong_clocks.first().copied().unwrap_or(server), error_ms)
    }

    pub(super) fn set_clocks_ahead(&mut self) {
        self.servers().for_each(|server| self.set_clock_error(server, FAR_AHEAD_MS));
    }

    /// Corrects all clocks, and asks the `contact` for a reset. The request may get lost.
    pub(super) fn correct_clocks(&mut self, contact: Option<Server>) {
        self.servers().for_each(|server| self.set_clock_error(server, 0));
        if let Some(contact) = contact
            && self.is_running(contact)
        {
            self.request_directly(contact, Request::Change(Change::ResetClock));
        }
    }

    /// Corrects the wrong clocks, resets the cluster's time, and checks that it's right afterward.
    ///
    /// # Errors
    ///
    /// A property was violated.
    pub fn repair_clock(&mut self, contact: Server) -> Result<(), Violation> {
        if self.wrong_clocks.is_empty() {
            return Ok(());
        }
        self.wrong_clocks.clone().into_iter().for_each(|server| self.set_clock_error(server, 0));
        // A reset is skipped if the leader still has old reports, so the operator repeats it.
        for _ in 0..20 {
            self.run_for(500 * MS)?;
            let is_done = self.request(contact, Request::Change(Change::ResetClock))? == Answer::Done;
            let is_right = |world: &mut World| world.clock_error_ms(contact) <= REPAIRED_MS;
            if is_done && (self.setup.drift_percent > 0 || wait_until(self, SECOND, is_right)?) {
                self.counts.add("clock repairs", 1);
                return Ok(());
            }
        }
        let error_ms = self.clock_error_ms(contact);
        ensure!(error_ms <= REPAIRED_MS, "a reset repairs the clock", "it's off by {error_ms} ms");
        Ok(())
    }

    /// Restarts a healthy shard with clocks that are ahead, corrects them, and checks that the
    /// cluster's time follows without a reset.
    ///
    /// # Errors
    ///
    /// A property was violated.
    pub fn check_boot_ahead(&mut self, servers: &[Server]) -> Result<(), Violation> {
        let error_ms = *self.rng.pick(&[60_000, FAR_AHEAD_MS, 1_000 * FAR_AHEAD_MS]);
        let [outage_us, wrong_us] = [(); 2].map(|()| self.rng.below(3 * SECOND));
        servers.iter().for_each(|server| self.crash(*server));
        self.run_for(outage_us)?;
        for server in servers {
            self.set_clock_error(*server, error_ms);
            self.start(*server);
        }
        let is_right = |world: &mut World| world.clock_error_ms(servers[0]) <= REPAIRED_MS;
        let has_jumped =
            |world: &mut World| world.unix_ms(servers[0]) > Some(world.real_unix_ms() + REPAIRED_MS);
        ensure!(
            wait_until(self, REPAIRS_WITHIN_US, has_jumped)?,
            "the clock follows a majority",
            "it doesn't"
        );
        self.run_for(wrong_us)?;
        servers.iter().for_each(|server| self.set_clock_error(*server, 0));
        let is_repaired = wait_until(self, REPAIRS_WITHIN_US, is_right)?;
        let error_ms = self.clock_error_ms(servers[0]);
        ensure!(is_repaired, "a clock that was ahead at boot repairs itself", "it's off by {error_ms} ms");
        self.counts.add("clock repairs after a boot", 1);
        Ok(())
    }

    /// Difference between the real time and the Unix time of a server's last applied entry.
    fn clock_error_ms(&self, server: Server) -> u64 {
        self.unix_ms(server).map_or(u64::MAX, |unix_ms| unix_ms.abs_diff(self.real_unix_ms()))
    }

    /// The Unix time of a server's last applied entry, unless the server is down.
    fn unix_ms(&self, server: Server) -> Option<u64> {
        let machine = &self.nodes[server].process.as_ref()?.machine;
        Some(machine.members().clock.unix_ms(machine.applied().clock))
    }

    /// Upper bound on the cluster's Unix time: the fastest server's time.
    pub(super) fn clock_limit_ms(&self) -> u64 {
        let fastest = EPOCH_MS + self.now * 100 / (100 - self.setup.drift_percent) / MS;
        fastest + (self.ticks_jumped + 1) * self.setup.config.tick_ms + self.clock_error_ms_max
    }

    /// Tells the checks when a leader has stamped its new entries.
    pub(super) fn observe_stamps(&mut self, server: Server, status: &Status, outputs: &[Output]) {
        if status.role != Role::Leader {
            return;
        }
        let wrong_max = usize::from(status.membership.voters.len() > 1);
        if self.setup.drift_percent > 0 || self.wrong_clocks.len() > wrong_max {
            self.groups.iter_mut().for_each(|group| group.checks.clock_rate.disable());
        }
        let real_ms = self.real_unix_ms();
        for output in outputs {
            if let Output::Persist(persist) = output {
                let own = persist.entries.iter().filter(|entry| entry.term == status.term);
                own.for_each(|entry| self.checks_of(server).clock_rate.on_stamp(entry, real_ms));
            }
        }
    }
}
