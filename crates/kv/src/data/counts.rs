//! Per-database key counts. As in Redis, an expired key is counted until it is removed.

use bytes::BufMut;

use crate::{
    ClusterTime, Database, DecodeError, Reader, StoreError,
    codec::{Decoder, Encoding, put_varint},
    data::record::Value,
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
    pub(crate) fn add(&mut self, sign: i64, expiry: Option<ClusterTime>, value: &Value) {
        if value.field_expiries().is_some() {
            self.expiring_hashes = self.expiring_hashes.saturating_add_signed(sign);
        }
        self.keys = self.keys.saturating_add_signed(sign);
        if let Some(expiry) = expiry {
            self.expires = self.expires.saturating_add_signed(sign);
            self.expiries_ms =
                self.expiries_ms.saturating_add_signed(i128::from(sign) * i128::from(expiry.0));
        }
    }

    pub(crate) fn subtract(&mut self, other: Counts) {
        self.keys = self.keys.saturating_sub(other.keys);
        self.expires = self.expires.saturating_sub(other.expires);
        self.expiries_ms = self.expiries_ms.saturating_sub(other.expiries_ms);
        self.expiring_hashes = self.expiring_hashes.saturating_sub(other.expiring_hashes);
    }
}

impl Encoding for Counts {
    const NAME: &'static str = "count of keys";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.reserve(32);
        put_varint(out, self.keys);
        put_varint(out, self.expires);
        out.put_u128_le(self.expiries_ms);
        put_varint(out, self.expiring_hashes);
    }

    fn read(from: &mut Decoder) -> Result<Counts, DecodeError> {
        let (keys, expires) = (from.varint()?, from.varint()?);
        let expiries_ms = u128::from_le_bytes(from.array()?);
        Ok(Counts { keys, expires, expiries_ms, expiring_hashes: from.varint()? })
    }
}
