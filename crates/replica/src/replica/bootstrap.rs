//! Bootstrapping a cluster requires pre-votes from all initial members, not just a quorum.
//!
//! An initial member that has lost its disk looks like one that has never run. If a quorum were
//! enough, two such servers out of three would elect a leader and bootstrap a second, empty
//! cluster. A member only grants a pre-vote to a candidate with an empty log if its own log is also
//! empty, so a unanimous vote proves that no initial member has data.
//!
//! This deviates from the Raft paper, in which no server loses its disk.
//!
//! The first leader also raises the new cluster to the highest feature level that all initial
//! members support.

use std::collections::BTreeMap;

use pontoon_kv::{Change, FeatureLevel, Limits, NodeId, Proposal, Proposals};
use raft::eraftpb;

use super::Replica;
use crate::{Config, Message};

/// Pre-votes for a cluster's first election that raft-rs hasn't seen yet.
///
/// - There is at most one grant per member, stored with its arrival tick.
/// - Grants are only released together, and only if all arrived within one election timeout.
#[derive(Default)]
pub(super) struct BootstrapVotes {
    grants: BTreeMap<NodeId, (u64, Message)>,
}

impl BootstrapVotes {
    /// Adds a grant. Returns all grants once the vote is unanimous, and nothing before that.
    fn collect(&mut self, grant: Message, voters: &[NodeId], config: &Config, now: u64) -> Vec<Message> {
        // An old pre-vote proves nothing, because the cluster may have been bootstrapped since.
        let since = now.saturating_sub(config.election_ticks.into());
        self.grants.retain(|_, (at, _)| *at >= since);
        self.grants.insert(grant.from, (now, grant));
        if !voters.iter().all(|node| *node == config.node || self.grants.contains_key(node)) {
            return Vec::new();
        }
        std::mem::take(&mut self.grants).into_values().map(|(_, grant)| grant).collect()
    }
}

impl Replica {
    /// Whether this member has nothing but the first state of a cluster
    /// ([`Applied::initial`](pontoon_kv::Applied::initial)), which counts as entry 1.
    pub(super) fn is_bootstrapping(&self) -> bool {
        self.raft.store().trimmed().0 == 1 && self.raft.raft.raft_log.last_index() == 1
    }

    /// Holds a granted pre-vote until all other initial members have granted theirs, and then
    /// passes them all to raft-rs.
    pub(super) fn on_first_pre_vote(&mut self, grant: Message) {
        for grant in self.bootstrap_votes.collect(grant, &self.membership.voters, &self.config, self.now) {
            self.step_raft(grant);
        }
    }

    /// If this new leader is about to initialize its cluster, queues the changes that raise the
    /// feature level. They share the cluster's first entry, so no request sees a lower level.
    ///
    /// The other members' announcements are already queued, because they all connected to this
    /// server for the first election. If one of them runs an older binary, every replica refuses
    /// the raise, and the cluster waits for `pontoon upgrade`.
    pub(super) fn raise_initial_level(&mut self) {
        // After a restart, an existing cluster's id may be only in the part of the log that hasn't
        // been replayed yet.
        if self.members.is_empty()
            || self.members.cluster.id.is_some()
            || self.unapplied_entries().iter().any(initializes_cluster)
        {
            return;
        }
        self.announce();
        for level in self.members.limits.level.next().0..=self.config.levels.highest.0 {
            self.requests.propose_change(Change::RaiseLevel { level: FeatureLevel(level) });
        }
        // The initialization itself runs at level 1, which refuses the settings of later levels.
        let at_newest = |limits| Limits { level: self.config.levels.highest, ..limits }.settings();
        let initial = self.config.limits.settings();
        let defaults = at_newest(Limits::DEFAULT);
        let mut settings = at_newest(self.config.limits);
        settings.retain(|setting| !initial.contains(setting) && !defaults.contains(setting));
        if !settings.is_empty() {
            self.requests.propose_initial_settings(settings);
        }
    }
}

fn initializes_cluster(entry: &eraftpb::Entry) -> bool {
    let proposals = Proposals::decode(entry.data.clone()).unwrap_or_default();
    matches!(proposals.first(), Some(Proposal::Admin { change: Change::Initialize { .. }, .. }))
}
