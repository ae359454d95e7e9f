//! What a machine tells its server about the work that it has done. None of this is replicated, so
//! no result may depend on it.

use pontoon_resp::cluster::Pins;

use super::deferred_writes::DeferredWrites;
use crate::{Command, CostlyFailure, Database, Limit, Lookups, Outcome, WriteCost, exec::call::Budget};

/// Counters since the machine was opened, which outlast the installation of a snapshot.
#[derive(Debug, Default)]
pub(super) struct Totals {
    pub(super) expired_keys: u64,
    pub(super) unrecorded_keys: u64,
    pub(super) evicted_keys: [u64; Database::COUNT as usize],
    pub(super) steps: u64,
}

/// Reports on this server's own requests. The lists cover the latest batch.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// Accumulates until the server takes it.
    pub(super) lookups: Lookups,
    pub(super) cross_slot_writes: Vec<(&'static str, Database)>,
    pub(super) refusals: Vec<Limit>,
    pub(super) costly_failures: Vec<CostlyFailure>,
    pub(super) write_costs: Vec<WriteCost>,
    /// Covers the requests of all servers.
    pub(super) deferred_writes: DeferredWrites,
}

impl Reports {
    pub(super) fn begin_batch(&mut self) {
        self.cross_slot_writes.clear();
        self.refusals.clear();
        self.costly_failures.clear();
        self.write_costs.clear();
        self.deferred_writes.begin_batch();
    }

    /// Records what one of this server's writes has noted in its budget.
    #[inline]
    pub(super) fn on_write(&mut self, command: &Command, outcome: &Outcome, budget: &Budget, pins: &Pins) {
        if matches!(outcome, Outcome::Reply(_)) {
            self.lookups += budget.lookups;
            if let Some(limit) = budget.refused_by {
                self.refusals.push(limit);
            }
        }
        if let Some(blamed) = budget.slots.unnamed_in(command, pins) {
            self.cross_slot_writes.push(blamed);
        }
    }
}
