//! Checks of the properties that must hold in every run, one per file.

mod arrival_order;
mod bounded_copies;
mod bounded_memory;
mod clock_rate;
mod cluster_clock;
mod durable_majority;
mod durable_membership;
mod durable_promises;
mod election_safety;
mod eviction_policy;
mod exactly_once;
mod feature_level;
mod fresh_cache;
mod fresh_reads;
mod job_delivery;
mod leader_completeness;
mod log_continues;
mod log_matching;
mod message_order;
mod one_owner;
mod program_order;
mod recorded_once;
mod safe_resends;
mod slot_order;
mod state_machine_safety;
mod subscriber;
mod time_to_live;

use std::{collections::BTreeMap, fmt};

use pontoon_kv::{ClusterTime, Entry, Index, NodeId};
use pontoon_replica::{Message, Role, Status};

use self::{
    bounded_copies::BoundedCopies, clock_rate::ClockRate, cluster_clock::ClusterClock,
    durable_majority::DurableMajority, election_safety::ElectionSafety,
    leader_completeness::LeaderCompleteness, log_matching::LogMatching,
    state_machine_safety::StateMachineSafety,
};
use crate::world::{Disk, DiskLog, Synced};

pub(crate) use arrival_order::ArrivalOrder;
pub use bounded_memory::{Leftovers, check_sessions};
pub(crate) use durable_membership::check_durable_membership;
pub(crate) use eviction_policy::{ProtectedKeys, VOLATILE_PREFIX};
pub use exactly_once::check_exactly_once;
pub(crate) use feature_level::{check_feature_level, check_message_level};
pub(crate) use fresh_cache::{CacheRequest, FreshCache};
pub(crate) use fresh_reads::FreshReads;
pub(crate) use job_delivery::{JobDelivery, Queue};
pub(crate) use log_continues::check_log_continues;
pub(crate) use message_order::MessageOrder;
pub(crate) use one_owner::{check_bootstrap, check_cluster_ids, check_new_server, check_ranges};
pub(crate) use program_order::ProgramOrder;
pub(crate) use recorded_once::check_recorded_once;
pub(crate) use safe_resends::SafeResends;
pub(crate) use slot_order::{CounterRequest, SlotOrder};
pub(crate) use subscriber::{Change, Subscriber};
pub use time_to_live::check_time_to_live;

/// A property that a run has violated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub property: &'static str,
    pub details: String,
}

impl Violation {
    pub fn new(property: &'static str, details: String) -> Violation {
        Violation { property, details }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.details)
    }
}

/// Returns a [`Violation`] from the enclosing function unless a condition holds.
macro_rules! ensure {
    ($condition:expr, $property:expr, $($details:tt)+) => {
        if !$condition {
            return Err($crate::check::Violation::new($property, format!($($details)+)));
        }
    };
}
pub(crate) use ensure;

impl std::error::Error for Violation {}

/// The checks of one Raft group.
#[derive(Debug)]
pub(crate) struct Checks {
    election_safety: ElectionSafety,
    log_matching: LogMatching,
    leader_completeness: LeaderCompleteness,
    state_machine_safety: StateMachineSafety,
    durable_majority: DurableMajority,
    cluster_clock: ClusterClock,
    pub(crate) clock_rate: ClockRate,
    pub(crate) bounded_copies: BoundedCopies,
    /// For each server: its term, and whether it was the leader, after the last iteration of its
    /// core loop.
    seen: BTreeMap<NodeId, (u64, bool)>,
}

impl Checks {
    pub(crate) fn new(initial_members: Vec<NodeId>) -> Checks {
        Checks {
            election_safety: ElectionSafety::default(),
            log_matching: LogMatching::default(),
            leader_completeness: LeaderCompleteness::default(),
            state_machine_safety: StateMachineSafety::default(),
            durable_majority: DurableMajority::new(initial_members, Index(0)),
            cluster_clock: ClusterClock::default(),
            clock_rate: ClockRate::default(),
            bounded_copies: BoundedCopies::default(),
            seen: BTreeMap::new(),
        }
    }

    /// Creates the checks of a child, whose log equals this group's up to the entry `cut`.
    pub(crate) fn for_child(&self, cut: Index, initial_members: Vec<NodeId>) -> Checks {
        Checks {
            election_safety: ElectionSafety::default(),
            log_matching: self.log_matching.until(cut),
            leader_completeness: self.leader_completeness.until(cut),
            state_machine_safety: self.state_machine_safety.until(cut),
            // Each initial member writes the entry after the cut by itself, and needs no majority
            // for it.
            durable_majority: DurableMajority::new(initial_members, Index(cut.0 + 1)),
            cluster_clock: self.cluster_clock.until(cut),
            clock_rate: self.clock_rate.until(cut),
            bounded_copies: BoundedCopies::default(),
            seen: BTreeMap::new(),
        }
    }

    /// The last entry that any server has committed.
    pub(crate) fn committed(&self) -> Index {
        self.durable_majority.checked()
    }

    /// Number of terms with a leader.
    pub(crate) fn elections(&self) -> u64 {
        self.election_safety.terms()
    }

    /// Checks a server after each iteration of its core loop. `log` returns its log, including
    /// entries that aren't on its disk yet.
    pub(crate) fn on_iteration(
        &mut self,
        node: NodeId,
        status: &Status,
        log: impl FnOnce() -> DiskLog,
    ) -> Result<(), Violation> {
        let seen = (status.term.0, status.role == Role::Leader);
        if self.seen.insert(node, seen) == Some(seen) || !seen.1 {
            return Ok(());
        }
        self.election_safety.on_leader(status.term, node)?;
        self.leader_completeness.on_leader(status.term, node, &log())
    }

    pub(crate) fn on_durable(&mut self, synced: &Synced) -> Result<(), Violation> {
        self.log_matching.on_durable(synced)
    }

    /// Checks entries before a server applies them. `disks` returns the disk of a member.
    pub(crate) fn on_apply<'a>(
        &mut self,
        status: &Status,
        entries: &[Entry],
        disks: &dyn Fn(NodeId) -> &'a Disk,
    ) -> Result<(), Violation> {
        for entry in entries {
            self.state_machine_safety.on_apply(entry)?;
            self.clock_rate.on_apply(entry)?;
            self.bounded_copies.on_apply(entry)?;
            self.leader_completeness.on_commit(entry, status.term);
            self.durable_majority.on_apply(entry, disks)?;
        }
        Ok(())
    }

    /// Checks the cluster clock after a server has applied a batch up to `index`.
    pub(crate) fn on_applied(
        &mut self,
        index: Index,
        clock: ClusterTime,
        limit_ms: u64,
    ) -> Result<(), Violation> {
        self.cluster_clock.on_applied(index, clock, limit_ms)
    }

    /// Checks the progress that the owner of `disk` reports to the other members.
    pub(crate) fn on_status(&self, status: &Status, disk: &Disk) -> Result<(), Violation> {
        durable_promises::on_status(status, disk)
    }

    /// Checks a message before its sender, the owner of `disk`, sends it.
    pub(crate) fn on_send(&self, message: &Message, disk: &Disk) -> Result<(), Violation> {
        durable_promises::on_send(message, disk)
    }
}
