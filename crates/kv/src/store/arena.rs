//! Arena allocation for the keys and records of a batch.

use bytes::{Bytes, BytesMut};

/// Size of an arena's allocations. If a write batch needs several, the next batch reuses only the
/// last allocation.
const PIECE_BYTES: usize = 64 << 10;

/// Memory for the keys and records of a write batch, which contains the changes of some log
/// entries. Each batch reuses the memory of the previous batch, which is still in the CPU's
/// cache. A record that outlives its batch keeps a whole allocation in memory.
#[derive(Debug, Default)]
pub(crate) struct Arena(BytesMut);

impl Arena {
    /// Creates an arena for one record of up to this size, which is freed together with the record.
    pub(crate) fn for_record(bytes_max: usize) -> Arena {
        Arena(BytesMut::with_capacity(bytes_max))
    }

    /// Begins a batch. Reuses the memory of the previous batch, unless one of its records is still
    /// in use.
    pub(crate) fn begin(&mut self) {
        let _else_a_new_one = self.0.try_reclaim(PIECE_BYTES);
    }

    pub(crate) fn copy(&mut self, bytes: &[u8]) -> Bytes {
        self.make(bytes.len(), |out| out.extend_from_slice(bytes))
    }

    /// Returns the `len` bytes that `write` appends.
    pub(crate) fn make(&mut self, len: usize, write: impl FnOnce(&mut BytesMut)) -> Bytes {
        if self.0.capacity() < len {
            self.0.reserve(len.max(PIECE_BYTES));
        }
        write(&mut self.0);
        assert_eq!(self.0.len(), len, "what is made is as long as was said");
        self.0.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;

    use super::*;

    fn make(arena: &mut Arena, len: usize, byte: u8) -> Bytes {
        arena.make(len, |out| out.put_bytes(byte, len))
    }

    #[test]
    fn earlier_allocations_survive_later_ones() {
        let mut arena = Arena::default();
        let lens = [0, 1, 300, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 2];
        let made: Vec<_> = lens.iter().map(|len| make(&mut arena, *len, *len as u8)).collect();
        for (len, bytes) in lens.iter().zip(made) {
            assert_eq!(bytes, vec![*len as u8; *len]);
        }
    }

    #[test]
    fn a_batch_reuses_memory_that_the_previous_one_released() {
        let mut arena = Arena::default();
        let mut batch = |records| {
            arena.begin();
            (0..records).map(|_| make(&mut arena, 1000, 1)).collect::<Vec<_>>()
        };
        let first = batch(10);
        let start = first[0].as_ptr();
        drop(first);
        let second = batch(3);
        assert_eq!(second[0].as_ptr(), start);
        let kept = second[1].clone();
        drop(second);
        assert_ne!(batch(3)[0].as_ptr(), start);
        drop(kept);
        assert_eq!(batch(3)[0].as_ptr(), start);
    }
}
