//! Tracks a leader's [standbys](crate::standby), and stops sending snapshots that are outdated.

use pontoon_kv::{Index, NodeId};

use super::Replica;
use crate::{Output, health::StandbyHealth, standby::Standby};

impl Replica {
    /// Records each standby's progress, once per tick.
    pub(super) fn check_standbys(&mut self) {
        let mut before = std::mem::take(&mut self.standbys);
        // A new leader doesn't know yet which of its entries are committed.
        if !self.leads() || !self.raft.raft.commit_to_current_term() {
            return;
        }
        let commit = self.commit_bound();
        for node in self.standby_ids() {
            let stored = self.raft.raft.prs().get(node.0).map_or(0, |progress| progress.matched);
            let mut standby = before.remove(&node).unwrap_or_else(|| Standby::new(commit));
            standby.observe(commit, Index(stored), self.clock.uptime_ms());
            self.standbys.insert(node, standby);
            // The standby could no longer continue from this snapshot, and the pinned view keeps
            // the state store from freeing disk space.
            let log = self.raft.store();
            if log.snapshot_for(node).is_some_and(|index| index < log.trimmed()) {
                self.outputs.push(Output::CancelSnapshot { to: node });
                self.on_snapshot_sent(node, false);
            }
        }
    }

    pub(super) fn standby_health(&self) -> Vec<StandbyHealth> {
        let health = |node| StandbyHealth {
            node,
            is_responsive: self.leadership.is_responsive(node, self.now),
            lag_ms: self.standbys.get(&node).and_then(|standby| standby.lag_ms(self.clock.uptime_ms())),
        };
        self.standby_ids().into_iter().map(health).collect()
    }

    fn standby_ids(&self) -> Vec<NodeId> {
        self.members.iter().map(|(node, _)| node).filter(|node| self.members.is_standby(*node)).collect()
    }
}
