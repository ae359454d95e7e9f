//! Database sizes, and the space that a request needs.

use super::{Call, OpenKey, State};
use crate::{
    CommandError, Database, Failure, Limits, StoreError,
    data::{
        counts::{Counts, key_bytes},
        record::{Revision, Stored},
    },
    exec::spec::{CONSUMES, CROSSES_DATABASES, Spec},
};

/// The kinds of commands that a request has executed, including those of its scripts.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SpaceUse {
    pub(crate) needs_disk: bool,
    pub(crate) needs_quota: bool,
    /// Whether a command has really taken a queue element. Popping an empty queue doesn't count.
    pub(crate) has_consumed: bool,
    /// Number of keys that were set to the value that they already had, with a new expiry.
    pub(super) renewals: u64,
}

impl SpaceUse {
    pub(crate) fn add(&mut self, spec: &Spec, has_changed_keys: bool) {
        self.needs_disk |= spec.stores_data();
        self.needs_quota |= spec.stores_data() || spec.has(CROSSES_DATABASES);
        self.has_consumed |= has_changed_keys && spec.has(CONSUMES);
    }
}

impl Call<'_, '_> {
    pub(crate) fn counts(&self, database: Database) -> Result<Counts, StoreError> {
        match &self.state {
            State::Log(state) => state.counts(database),
            State::View(..) | State::Record(..) => Counts::load(self.reader(), database),
        }
    }

    pub(crate) fn is_quota_suspended(&mut self) -> Result<bool, StoreError> {
        let database = self.database();
        self.log().is_quota_suspended(database)
    }

    /// Fails if the command's database is full. Only a command that makes the database grow after
    /// it has ended needs this, because all other growth is checked at the end of the request.
    pub(crate) fn check_quota(&mut self) -> Result<(), Failure> {
        let database = self.database();
        let is_full = self.counts(database)?.is_full(database, self.limits, false);
        if is_full && !self.is_quota_suspended()? {
            return Err(database_full(database, self.limits).into());
        }
        Ok(())
    }

    /// Evicts a key if the policy allows that, and the key still has the revision for which it was
    /// chosen. A key larger than the limit goes even if it has changed. Returns whether it did.
    pub(crate) fn evict(&mut self, key: &[u8], revision: Revision) -> Result<bool, Failure> {
        let database = self.database();
        let quota = self.limits.quotas.of(database);
        let state = self.log();
        let store_key = state.head_key(database, key);
        if !state.databases.owns(&store_key) {
            return Ok(false);
        }
        let first_change = state.indexes.changes.len();
        let opened = self.open_to_remove(database, key)?;
        let is_victim = opened.head.as_ref().is_some_and(|head| {
            quota.policy.covers(head.expiry.is_some())
                && (head.revision == revision || key_bytes(key, &head.value) > quota.bytes_max)
        });
        if is_victim {
            self.remove_as(opened, "evicted")?;
        }
        // The size must be exact before the next victim is considered.
        self.update_indexes(first_change)?;
        Ok(is_victim)
    }

    /// Whether the budget certainly covers another eviction. Only indexes can make one expensive.
    pub(crate) fn can_afford_eviction(&mut self) -> bool {
        self.log().indexes.is_empty()
            || self.spare_steps() > self.steps_max().0 / 2
                && self.buffer_bytes_max() > self.limits.write_memory_max / 8 * 3
    }

    /// Notes if a write with an expiry merely renews a lock, which stores no more than `EXPIRE`. A
    /// worker that can take a job while the disks are full must also be able to keep it.
    #[cold]
    pub(super) fn count_renewal(&mut self, opened: &OpenKey<'_>, value: &[u8]) {
        let is_same = matches!(opened.string(), Ok(Some(Stored::Inline(old))) if old == value);
        self.budget.space.renewals += u64::from(is_same);
    }

    /// A number that grows with each change of a key.
    pub(super) fn key_changes(&self) -> u64 {
        match &self.state {
            State::Log(state) => state.entry.key_changes(),
            State::View(..) | State::Record(..) => 0,
        }
    }
}

/// The error for a request that would make a full database grow.
pub(crate) fn database_full(database: Database, limits: &Limits) -> CommandError {
    let state =
        if limits.quotas.of(database).evicts() { "full, and eviction hasn't made room" } else { "full" };
    CommandError::from(format!(
        "OOM not executed: database {database} is {state}; delete keys, or raise db{database}-bytes-max"
    ))
}
