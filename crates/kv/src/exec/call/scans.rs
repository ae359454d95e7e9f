//! Counts and lists the keys of a database, within the slots of the shard.

use bytes::Bytes;

use super::Call;
use crate::{
    Database, Failure, Keyspace,
    data::{databases::scan_heads, record::Head},
    exec::key_counts::keyspaces_at,
    redis::slot::ScanPosition,
    store::layout::{position_of, user_key},
};

/// Steps of each record that a scan visits.
pub(super) const RECORD_STEPS: u64 = 2;
/// Steps that a scan of a database costs, in addition to those of its records. This covers removed
/// records, of which the store may have to skip many. Their real number can't be counted, because
/// it differs between replicas.
pub(super) const SCAN_STEPS: u64 = 1 << 12;
/// Base cost of a scan that resumes the previous one, and so skips no tombstone twice.
const CONTINUED_SCAN_STEPS: u64 = 8;

impl Call<'_, '_> {
    /// Number of keys in the command's database, including expired ones that still have records.
    pub(crate) fn count_keys(&mut self) -> Result<u64, Failure> {
        self.spend(1)?;
        Ok(self.counts(self.database())?.keys)
    }

    /// The key counts of the databases that aren't empty.
    pub(crate) fn keyspaces(&mut self) -> Result<Vec<Keyspace>, Failure> {
        self.spend(Database::COUNT.into())?;
        Ok(keyspaces_at(|database| self.counts(database), self.now())?)
    }

    /// Visits the keys of a database in scan order until `visit` returns false.
    pub(crate) fn scan(
        &mut self,
        database: Database,
        from: ScanPosition,
        visit: &mut dyn FnMut(ScanPosition, Bytes, Head) -> bool,
    ) -> Result<(), Failure> {
        self.scan_records(database, from, &mut |position, key| {
            key.is_none_or(|(key, head)| visit(position, key, head))
        })
    }

    /// Visits the head records of a database like [`Call::scan`]. `visit` gets `None` for a key
    /// that no longer exists, but whose record the reaper hasn't removed yet. There can be millions
    /// of such records.
    pub(crate) fn scan_records(
        &mut self,
        database: Database,
        from: ScanPosition,
        visit: &mut dyn FnMut(ScanPosition, Option<(Bytes, Head)>) -> bool,
    ) -> Result<(), Failure> {
        let goes_on = self.budget.scanned.is_some_and(|(last, end)| last == database && end <= from);
        let mut steps = if goes_on { CONTINUED_SCAN_STEPS } else { SCAN_STEPS };
        let steps_left = self.steps_left();
        let mut stopped = None;
        let mut is_undecided = false;
        let own = self.placement().positions(database);
        scan_heads(
            self.reader(),
            database,
            from.clamp(own.start, own.end)..own.end,
            &mut |store_key, record| {
                steps += RECORD_STEPS;
                if steps > steps_left {
                    return false;
                }
                let (head, tail) = Head::of_scan(&store_key, record);
                let Ok(exists) = self.exists(database, &head) else {
                    is_undecided = true;
                    return false;
                };
                let key = exists.then(|| (user_key(&store_key, &tail), head));
                let position = position_of(&store_key);
                stopped = (!visit(position, key)).then_some((database, position));
                stopped.is_none()
            },
        )?;
        if is_undecided {
            return Err(Failure::Undecided);
        }
        self.budget.scanned = stopped;
        self.spend(steps)
    }
}
