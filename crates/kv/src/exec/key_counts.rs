//! Number of keys in each database, for `INFO`.

use crate::{
    Database, ReadContext, Reader, StoreError,
    data::{databases::scan_heads, record::Head},
    redis::slot::ScanPosition,
    store::layout::position_of,
};

/// Maximum number of records that are examined in a database. In a larger database, the counts are
/// extrapolated from these records.
const COUNTED_MAX: u64 = 10_000;

/// Key counts of a database that isn't empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keyspace {
    pub database: Database,
    pub keys: u64,
    /// Keys with a time to live.
    pub expires: u64,
    /// Average remaining time to live in milliseconds, of keys that have a time to live.
    pub average_ttl_ms: u64,
}

/// Counts the keys of all databases. If the state changes meanwhile, recent changes may be missing.
pub fn keyspaces(reader: &dyn Reader, context: &ReadContext) -> Result<Vec<Keyspace>, StoreError> {
    let counted = Database::all().map(|database| count(reader, database, context));
    let counted: Result<Vec<Keyspace>, StoreError> = counted.collect();
    Ok(counted?.into_iter().filter(|keyspace| keyspace.keys > 0).collect())
}

fn count(reader: &dyn Reader, database: Database, context: &ReadContext) -> Result<Keyspace, StoreError> {
    let (mut keys, mut expires, mut ttl_ms_sum) = (0_u64, 0_u64, 0);
    let mut add = |record| {
        let (Head { revision, deadline, .. }, _) = Head::decode(record);
        let ttl_ms = deadline.map(|deadline| deadline.0.saturating_sub(context.now.0));
        if revision >= context.emptied(database) && ttl_ms != Some(0) {
            keys += 1;
            if let Some(ttl_ms) = ttl_ms {
                expires += 1;
                ttl_ms_sum += u128::from(ttl_ms);
            }
        }
    };
    let (mut seen, mut end) = (0, ScanPosition::END);
    scan_heads(reader, database, ScanPosition(0), &mut |store_key, record| {
        if seen == COUNTED_MAX {
            end = position_of(&store_key);
            return false;
        }
        seen += 1;
        add(record);
        true
    })?;
    Ok(Keyspace {
        database,
        keys: end.extrapolate(keys),
        expires: end.extrapolate(expires),
        average_ttl_ms: (ttl_ms_sum / u128::from(expires.max(1))) as u64,
    })
}
