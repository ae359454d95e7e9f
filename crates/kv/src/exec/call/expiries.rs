//! Expiry checks for keys and fields, and their effect on revisions.

use std::ops::RangeInclusive;

use super::{Call, State};
use crate::{
    ClusterTime, Database, Failure,
    data::{
        collection::Hash,
        record::{Head, Revision, Value},
        removals::Removal,
    },
    mutants::{self, Mutant, planted},
    store::layout::head_key,
};

impl Call<'_, '_> {
    /// Returns a number that grows with each change of a key, its removal included: twice its
    /// revision, plus 1 if it's missing. A missing key has the revision of its [`Removal`] group.
    pub(crate) fn revision(&mut self, key: &[u8]) -> Result<u64, Failure> {
        if let Some(head) = self.peek(key)? {
            if let Value::Collection(hash) = &head.value
                && head.has_expired_fields(self.expired_until())
            {
                // Fails if a field may have just expired.
                Hash::open(hash)?.len(self)?;
            }
            return Ok(self.revision_of(&head).0.saturating_mul(2));
        }
        self.spend(1)?;
        let reader = self.reader();
        let store_key = head_key(self.database(), key);
        // The number must stay the same when the reaper removes the record of an expired key.
        let gone = Head::load_at(reader, &store_key, key)?.map(|head| self.revision_of(&head));
        Ok(Removal::load(reader, &store_key)?.0.max(gone.unwrap_or_default()).0.saturating_mul(2) | 1)
    }

    /// Returns a key's effective revision. Field expiry writes no record, so a hash with unreaped
    /// expired fields counts as just changed. Otherwise a transaction could act on an expired
    /// lease.
    fn revision_of(&self, head: &Head) -> Revision {
        let (applied, current) = match &self.state {
            State::Log(state) => (state.expired_until(), state.entry.current_revision()),
            State::View(_, context) | State::Record(_, context) => {
                (context.applied, Revision::last_of(context.index))
            }
        };
        if head.has_expired_fields(applied) { current } else { head.revision }
    }

    /// Whether the key of this head record still exists. If not, the key or its last field has
    /// expired, or its database was emptied.
    pub(super) fn exists(&self, database: Database, head: &Head) -> Result<bool, Failure> {
        let emptied = match &self.state {
            State::Log(state) => state.databases[database].at,
            State::View(_, context) | State::Record(_, context) => context.emptied(database),
        };
        Ok(head.revision >= emptied && !head.end().map_or(Ok(false), |end| self.has_passed(end))?)
    }

    /// The latest expiry time that may have passed: [`Call::now`], except during an import.
    pub(crate) fn expired_until(&self) -> ClusterTime {
        match &self.state {
            State::Log(state) => state.expired_until(),
            State::View(_, context) | State::Record(_, context) => context.now,
        }
    }

    /// The times, in milliseconds, that have passed by this server's clock but not the log's.
    pub(super) fn undecided_times(&self) -> Option<RangeInclusive<u64>> {
        match &self.state {
            State::Log(_) => None,
            State::View(_, context) | State::Record(_, context) => {
                (context.applied < context.now).then(|| context.applied.0 + 1..=context.now.0)
            }
        }
    }

    /// Whether an expiry time has passed. Fails if it has by this server's clock but not the log's.
    pub(crate) fn has_passed(&self, expiry: ClusterTime) -> Result<bool, Failure> {
        let (applied, now) = match &self.state {
            State::Log(state) => {
                let ahead_ms =
                    if planted(Mutant::OwnClockExpiresKeys) { mutants::clock_ahead_ms() } else { 0 };
                let now = ClusterTime(state.expired_until().0 + ahead_ms);
                (now, now)
            }
            State::View(_, context) | State::Record(_, context) => (context.applied, context.now),
        };
        match () {
            () if expiry <= applied => Ok(true),
            () if expiry > now => Ok(false),
            () => Err(Failure::Undecided),
        }
    }
}
