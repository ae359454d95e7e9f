//! Follows the members, settings and users of a state through the log, without its data. That is
//! much quicker than a replay, and needs no disk space.

use bytes::Bytes;

use super::{Machine, entry_applier::unreadable};
use crate::{
    Applied, Entry, Levels, MemStore, Proposal, Proposals, Reader, StoreError,
    store::layout::{
        CLUSTER, CONSISTENCY, FORMER_MEMBERS, IMPORT, LATEST_CALLS, LINEAGE, MEMBER, METADATA, SETTING,
        SHARD, SLOTS, SPLIT, SYSTEM, USER,
    },
};

/// The system records that administrative changes depend on.
const KINDS: [u8; 13] = [
    FORMER_MEMBERS,
    MEMBER,
    USER,
    SETTING,
    CLUSTER,
    IMPORT,
    SLOTS,
    SPLIT,
    SHARD,
    METADATA,
    LATEST_CALLS,
    CONSISTENCY,
    LINEAGE,
];

/// The administrative part of a state.
pub struct AdminState(Machine<MemStore>);

impl AdminState {
    /// Whether [`AdminState::open`] reads the record with this store key.
    pub fn includes(key: &[u8]) -> bool {
        matches!(key, [SYSTEM, kind, ..] if KINDS.contains(kind))
    }

    /// Copies the administrative records of a state. `known` has the feature levels that the caller
    /// supports.
    ///
    /// # Errors
    ///
    /// Returns an error if the state can't be read, or [`Machine::open`] fails.
    pub fn open(known: Levels, state: &dyn Reader, applied: &Applied) -> Result<AdminState, StoreError> {
        let mut records = Vec::new();
        for kind in KINDS {
            state.scan(&[SYSTEM, kind], &[SYSTEM, kind + 1], &mut |key, record| {
                records.push((key, record));
                true
            })?;
        }
        Machine::open_with_levels(known, MemStore::from_pairs(records)?, applied.clone()).map(AdminState)
    }

    /// Applies the administrative changes in the next entries, and leaves out all other requests.
    ///
    /// # Errors
    ///
    /// Returns an error if an entry is unreadable, or [`Machine::apply`] fails.
    pub fn apply(&mut self, entries: &[Entry]) -> Result<(), StoreError> {
        for entry in entries {
            let mut entry = entry.clone();
            if !entry.is_membership() && !entry.data.is_empty() {
                let (proposer, mut proposals) = Proposals::decode_with_proposer(entry.data.clone())
                    .map_err(|error| unreadable(&entry, error))?;
                proposals.retain(|proposal| matches!(proposal, Proposal::Admin { .. }));
                entry.data = if proposals.is_empty() {
                    Bytes::new()
                } else {
                    Proposals::encode_with_proposer(proposer, &proposals)
                };
            }
            self.0.apply(&[entry])?;
        }
        Ok(())
    }

    /// The state machine, which has no keys, sessions or scripts.
    pub fn machine(&self) -> &Machine<MemStore> {
        &self.0
    }
}
