//! Order of keys within a database: key slot first, then hash.
//!
//! A `SCAN` cursor is a position in this order, so any server can continue a scan, even after a
//! restart. The slot is that of Redis Cluster, so keys with the same `{tag}` are next to each
//! other.

use crc::{CRC_16_XMODEM, Crc, Table};
use xxhash_rust::xxh3::xxh3_64;

static CRC16: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

/// Position of a key: 14 bits of key slot, and 32 bits of hash. Several keys can share a position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ScanPosition(pub(crate) u64);

impl ScanPosition {
    /// The position after all keys.
    pub(crate) const END: ScanPosition = ScanPosition(1 << 46);

    pub(crate) fn of(key: &[u8]) -> ScanPosition {
        ScanPosition(u64::from(key_slot(key)) << 32 | xxh3_64(key) & 0xffff_ffff)
    }

    pub(crate) fn slot(self) -> u64 {
        self.0 >> 32
    }

    /// The position with the same hash in another slot.
    pub(crate) fn with_id(self, slot: u64) -> ScanPosition {
        ScanPosition(slot << 32 | self.0 & 0xffff_ffff)
    }
}

/// Number of the key slot: CRC16 of the key, or of its `{tag}`, modulo 16,384.
pub fn key_slot(key: &[u8]) -> u16 {
    CRC16.checksum(tag(key).unwrap_or(key)) % 16_384
}

/// Text between the first `{` and the next `}`, unless it is empty.
fn tag(key: &[u8]) -> Option<&[u8]> {
    let start = key.iter().position(|byte| *byte == b'{')? + 1;
    let len = key[start..].iter().position(|byte| *byte == b'}')?;
    (len > 0).then(|| &key[start..start + len])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_slots_are_those_of_redis_cluster() {
        for (key, slot) in [("foo", 12182), ("{user1000}.following", 3443), ("{}foo", 9500)] {
            assert_eq!(key_slot(key.as_bytes()), slot, "{key}");
        }
        assert_eq!(key_slot(b"{user1000}.followers"), key_slot(b"user1000"));
    }
}
