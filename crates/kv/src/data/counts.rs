//! The number and size of the keys in each database. As in Redis, an expired key counts until it is
//! removed.

use bytes::BufMut;

use crate::{
    Database, DecodeError, EvictionPolicy, Limits, Reader, StoreError,
    codec::{Decoder, Encoding, put_varint},
    data::record::{Head, Stored, Value},
    store::layout::{COUNTS, SYSTEM, corrupt},
};

/// Counts of the head records that were written since their database was last emptied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Counts {
    pub(crate) keys: u64,
    /// Keys with an expiry.
    pub(crate) expires: u64,
    /// Sum of all expiries, for their average.
    pub(crate) expiries_ms: u128,
    /// Hashes in which a field has an expiry.
    pub(crate) expiring_hashes: u64,
    /// Total [size](key_bytes) of the keys, plus the size of their indexes.
    pub(crate) bytes: u64,
    /// Total size of the keys without an expiry. Level 1 keeps this at 0, so in an upgraded
    /// database it's a lower bound.
    pub(crate) persistent_bytes: u64,
}

impl Counts {
    pub(crate) fn key(database: Database) -> [u8; 3] {
        [SYSTEM, COUNTS, database.number()]
    }

    pub(crate) fn load(reader: &dyn Reader, database: Database) -> Result<Counts, StoreError> {
        let Some(record) = reader.get(&Counts::key(database))? else { return Ok(Counts::default()) };
        Counts::decode(record).map_err(|error| corrupt("the count of keys", error))
    }

    /// Adds a key to the counts if `sign` is 1, or subtracts it if `sign` is -1. The counts
    /// saturate, because a corrupt head record may have lost its expiry times.
    pub(crate) fn add(&mut self, sign: i64, key: &[u8], head: &Head) {
        self.grow(sign.saturating_mul(key_bytes(key, &head.value) as i64), head);
        if head.value.field_expiries().is_some() {
            self.expiring_hashes = self.expiring_hashes.saturating_add_signed(sign);
        }
        self.keys = self.keys.saturating_add_signed(sign);
        if let Some(expiry) = head.expiry {
            self.expires = self.expires.saturating_add_signed(sign);
            self.expiries_ms =
                self.expiries_ms.saturating_add_signed(i128::from(sign) * i128::from(expiry.0));
        }
    }

    /// Counts a change in the size of a key.
    pub(crate) fn grow(&mut self, bytes: i64, head: &Head) {
        self.bytes = self.bytes.saturating_add_signed(bytes);
        if head.expiry.is_none() {
            self.persistent_bytes = self.persistent_bytes.saturating_add_signed(bytes);
        }
    }

    /// A lower bound on the size of the data that a `volatile` database can't evict.
    pub(crate) fn unevictable_bytes(&self) -> u64 {
        if self.expires == 0 { self.bytes } else { self.persistent_bytes }
    }

    /// Whether the database refuses a request that would grow it. A request that `drains` a queue
    /// gets some headroom, and so does eviction, unless it has no chance of making room.
    pub(crate) fn is_full(&self, database: Database, limits: &Limits, drains: bool) -> bool {
        let quota = limits.quotas.of(database);
        let cannot_evict = quota.policy == EvictionPolicy::Volatile
            && (1..=self.unevictable_bytes()).contains(&quota.bytes_max);
        self.bytes >= quota.full_bytes(drains)
            || cannot_evict && !drains && limits.level.rules().counts_unevictable_bytes
    }

    pub(crate) fn subtract(&mut self, other: Counts) {
        self.persistent_bytes = self.persistent_bytes.saturating_sub(other.persistent_bytes);
        self.bytes = self.bytes.saturating_sub(other.bytes);
        self.keys = self.keys.saturating_sub(other.keys);
        self.expires = self.expires.saturating_sub(other.expires);
        self.expiries_ms = self.expiries_ms.saturating_sub(other.expiries_ms);
        self.expiring_hashes = self.expiring_hashes.saturating_sub(other.expiring_hashes);
    }
}

/// The size of a key, as `MEMORY USAGE` reports it and as it counts toward its database's limit.
#[inline]
pub(crate) fn key_bytes(key: &[u8], value: &Value) -> u64 {
    /// Stands for the key's header and its entries in the store's indexes.
    const OVERHEAD_BYTES: u64 = 64;
    let value_bytes = match value {
        Value::String(Stored::Sparse(bitmap)) => bitmap.bytes(),
        Value::String(value) => value.len(),
        Value::Collection(collection) => collection.bytes(),
    };
    value_bytes.saturating_add(key.len() as u64 + OVERHEAD_BYTES)
}

impl Encoding for Counts {
    const NAME: &'static str = "count of keys";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.reserve(48);
        put_varint(out, self.keys);
        put_varint(out, self.expires);
        out.put_u128_le(self.expiries_ms);
        put_varint(out, self.expiring_hashes);
        put_varint(out, self.bytes);
        if self.persistent_bytes > 0 {
            put_varint(out, self.persistent_bytes);
        }
    }

    fn read(from: &mut Decoder) -> Result<Counts, DecodeError> {
        let keys = from.varint()?;
        let expires = from.varint()?;
        let expiries_ms = u128::from_le_bytes(from.array()?);
        let expiring_hashes = from.varint()?;
        let bytes = from.varint()?;
        let persistent_bytes = match (from.remaining() > 0).then(|| from.varint()).transpose()? {
            Some(0) => return Err(DecodeError::Invalid("a persistent size of 0 must be omitted")),
            bytes => bytes.unwrap_or(0),
        };
        Ok(Counts { keys, expires, expiries_ms, expiring_hashes, bytes, persistent_bytes })
    }
}
