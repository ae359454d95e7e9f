//! Revisions of deleted keys, which let `WATCH` detect a key that was created and deleted again.
//!
//! Per-key tombstones would accumulate forever, so each database hashes its keys into 16,384 groups
//! and stores the highest deleted revision per group. A transaction that watches a missing key can
//! therefore abort spuriously when another key in the group is deleted. This is rare, and
//! applications retry aborted transactions anyway.

use super::record::Revision;
use crate::{
    DecodeError, Reader, StoreError,
    codec::{Decoder, Encoding, put_varint},
    store::layout::{REMOVAL, SYSTEM, corrupt, database_of, position_of},
};

/// The highest revision of the removed keys of a group.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Removal(pub(crate) Revision);

impl Removal {
    /// Store key of the record for the key with this head record. The key slot would be a bad
    /// group, because all keys of a job queue may have the same `{tag}`.
    pub(crate) fn key(head_key: &[u8]) -> [u8; 5] {
        let [high, low] = (position_of(head_key).0 as u16 % 16_384).to_be_bytes();
        [SYSTEM, REMOVAL, database_of(head_key).number(), high, low]
    }

    pub(crate) fn load(reader: &dyn Reader, head_key: &[u8]) -> Result<Removal, StoreError> {
        let Some(record) = reader.get(&Removal::key(head_key))? else { return Ok(Removal::default()) };
        Removal::decode(record).map_err(|error| corrupt("a removal record", error))
    }
}

impl Encoding for Removal {
    const NAME: &'static str = "removal record";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.0);
    }

    fn read(from: &mut Decoder) -> Result<Removal, DecodeError> {
        Ok(Removal(Revision(from.varint()?)))
    }
}
