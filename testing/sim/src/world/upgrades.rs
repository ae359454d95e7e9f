//! A rolling upgrade, in which a server gets the new binary at its first restart.

use pontoon_kv::{Change, Levels};
use pontoon_replica::Input;

use super::World;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server},
    deadline::Deadline,
    time::SECOND,
};

/// Time limit for raising the feature level once all servers support it, in microseconds.
const UPGRADE_WITHIN_US: u64 = 30 * SECOND;

impl World {
    /// Raises the feature level as an operator would, once all servers have the new binary.
    pub(super) fn upgrade_if_ready(&mut self, server: Server) {
        if self.setup.upgrades
            && self.is_up(server)
            && self.has_new_binary(server)
            && let Some((level, unaware)) = self.nodes[server].running().machine.members().next_level()
            && unaware.is_empty()
        {
            self.counts.add("upgrades proposed", 1);
            self.input(server, Input::Propose(Change::RaiseLevel { level }));
        }
    }

    /// Restarts the servers that no fault has restarted, and brings all shards to the newest level.
    pub(super) fn finish_upgrade(&mut self) -> Result<(), Violation> {
        let servers = self.await_members()?;
        for &server in &servers {
            if !self.has_new_binary(server) {
                self.stop(server)?;
                self.boot(server);
            }
        }
        let mut deadline = Deadline::new(self, UPGRADE_WITHIN_US);
        while let Some(&server) = servers.iter().find(|server| !self.has_newest_level(**server)) {
            ensure!(!deadline.has_passed(self), "an upgrade ends", "server {server} is at an old level");
            self.upgrade_if_ready(server);
            self.run_for(SECOND)?;
        }
        Ok(())
    }

    fn has_new_binary(&self, server: Server) -> bool {
        self.nodes[server].incarnation > 1
    }

    fn has_newest_level(&self, server: Server) -> bool {
        self.is_up(server) && self.nodes[server].running().machine.limits().level == Levels::KNOWN.highest
    }
}
