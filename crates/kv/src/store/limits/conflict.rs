//! Combinations of settings that a cluster can't have, although each value is valid.

use pontoon_resp::cluster::Pins;

use crate::{ClusterMode, Database, EvictionPolicy, Limits};

/// An unmet requirement of a database's `dbN-record-expired`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SettingConflict {
    /// The database has no size limit.
    #[error(
        "db{0}-record-expired requires a size limit, so that an unread stream can't fill the disks: give \
         the database a db{0}-bytes-max, or leave db{0}-record-expired off"
    )]
    Unlimited(Database),
    /// The database has an eviction policy.
    #[error(
        "db{0}-record-expired requires db{0}-eviction noeviction, because evicted keys and entries would be \
         lost: use that policy, or leave db{0}-record-expired off"
    )]
    Evicting(Database),
    /// The database's keys may end up in other shards than its stream.
    #[error(
        "in cluster-mode strict, db{0}-record-expired requires a pinned database, because its stream can't \
         span shards: run `pontoon pin {0}:SLOT` before the first split, or leave db{0}-record-expired off"
    )]
    Spread(Database),
    /// The name of the stream belongs to a key of another type.
    #[error(
        "db{0}-record-expired needs the key __expired__ for its stream, but it has another type: rename or \
         delete that key first"
    )]
    NameTaken(Database),
}

impl Limits {
    /// Checks that these settings are consistent with each other and with the cluster's pins.
    ///
    /// # Errors
    ///
    /// Returns the first conflict.
    pub fn check_conflicts(&self, pins: &Pins) -> Result<(), SettingConflict> {
        for database in Database::all().filter(|database| self.records_expired(*database)) {
            let quota = self.quotas.of(database);
            if quota.bytes_max == 0 {
                return Err(SettingConflict::Unlimited(database));
            }
            if quota.policy != EvictionPolicy::NoEviction {
                return Err(SettingConflict::Evicting(database));
            }
            if self.cluster_mode == ClusterMode::Strict && pins.get(database.number()).is_none() {
                return Err(SettingConflict::Spread(database));
            }
        }
        Ok(())
    }
}
