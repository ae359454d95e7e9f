//! Order of keys within a database: key slot first, then hash.
//!
//! A `SCAN` cursor is a position in this order, so any server can continue a scan, even after a
//! restart. The slot is that of Redis Cluster, so keys with the same `{tag}` are next to each
//! other.

use std::ops::Range;

use pontoon_resp::cluster::{Slot, SlotRange};
use xxhash_rust::xxh3::xxh3_64;

/// Position of a key: 14 bits of key slot, and 32 bits of hash. Several keys can share a position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ScanPosition(pub(crate) u64);

impl ScanPosition {
    /// The position after all keys.
    pub(crate) const END: ScanPosition = ScanPosition(1 << 46);

    pub(crate) fn of(key: &[u8]) -> ScanPosition {
        ScanPosition(Slot::of(key).first_cursor() | xxh3_64(key) & 0xffff_ffff)
    }

    /// The positions of the keys in these slots.
    pub(crate) fn range(slots: SlotRange) -> Range<ScanPosition> {
        ScanPosition(slots.first.first_cursor())..ScanPosition(slots.last.first_cursor() + (1 << 32))
    }

    /// Maps all positions evenly into a range, or to the start of an empty one.
    pub(crate) fn wrapped_into(self, Range { start, end }: Range<ScanPosition>) -> ScanPosition {
        ScanPosition(start.0 + self.0.checked_rem(end.0 - start.0).unwrap_or(0))
    }

    pub(crate) fn slot(self) -> u64 {
        self.0 >> 32
    }

    /// The position with the same hash in another slot.
    pub(crate) fn with_id(self, slot: u64) -> ScanPosition {
        ScanPosition(slot << 32 | self.0 & 0xffff_ffff)
    }
}
