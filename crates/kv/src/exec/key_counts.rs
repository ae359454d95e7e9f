//! Per-database key counts for `INFO keyspace`.

use std::fmt;

use crate::{ClusterTime, Database, Limits, ReadContext, Reader, StoreError, data::counts::Counts};

/// Key counts of a database that isn't empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keyspace {
    /// The database that the counts describe.
    pub database: Database,
    /// Number of keys, including expired keys that haven't been removed yet.
    pub keys: u64,
    /// Keys with a time to live.
    pub expires: u64,
    /// Average remaining time to live in milliseconds, of keys that have a time to live.
    pub average_ttl_ms: u64,
    /// Hashes in which a field has a time to live.
    pub expiring_hashes: u64,
    /// Total size of the keys: the sum of their `MEMORY USAGE`, plus the size of their indexes.
    pub bytes: u64,
    /// A lower bound on the total size of the keys without a time to live.
    pub persistent_bytes: u64,
}

impl Keyspace {
    /// Whether writes that would grow the database get `-OOM` under these limits.
    pub fn is_full(&self, limits: &Limits) -> bool {
        let Keyspace { database, expires, bytes, persistent_bytes, .. } = *self;
        Counts { expires, bytes, persistent_bytes, ..Counts::default() }.is_full(database, limits, false)
    }
}

impl fmt::Display for Keyspace {
    /// Writes the database's `INFO keyspace` line, including the trailing CRLF.
    ///
    /// The line has only the fields of Redis, because monitoring agents reject additional ones.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Keyspace { database, keys, expires, average_ttl_ms, expiring_hashes, .. } = self;
        write!(
            f,
            "db{database}:keys={keys},expires={expires},avg_ttl={average_ttl_ms},subexpiry={expiring_hashes}\r\n"
        )
    }
}

/// Reads the key counts of all databases: one record for each. An expired key counts until the
/// reaper has removed it.
///
/// # Errors
///
/// Returns an error if the reader fails or abandons the read, or a record is malformed.
pub fn keyspaces(reader: &dyn Reader, context: &ReadContext) -> Result<Vec<Keyspace>, StoreError> {
    keyspaces_at(|database| Counts::load(reader, database), context.now)
}

pub(crate) fn keyspaces_at(
    counts: impl Fn(Database) -> Result<Counts, StoreError>,
    now: ClusterTime,
) -> Result<Vec<Keyspace>, StoreError> {
    let mut keyspaces = Vec::new();
    for database in Database::all() {
        let counts @ Counts { keys, expires, expiries_ms, expiring_hashes, bytes, .. } = counts(database)?;
        let average_ttl_ms = ((expiries_ms / u128::from(expires.max(1))) as u64).saturating_sub(now.0);
        keyspaces.extend((keys > 0).then_some(Keyspace {
            database,
            keys,
            expires,
            average_ttl_ms,
            expiring_hashes,
            bytes,
            persistent_bytes: counts.unevictable_bytes(),
        }));
    }
    Ok(keyspaces)
}
