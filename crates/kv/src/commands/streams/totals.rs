//! `MAXCOUNT` and `MAXSIZE`, which limit a read across all of its streams.

use crate::Reply;

/// The limits of a read, and how much of them its reply has used.
///
/// As in Redis, the entry that reaches `MAXSIZE` is still returned, and so is the first entry.
/// Sizes are those of RESP2, because the log doesn't record the client's protocol.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) count_max: Option<u64>,
    pub(super) bytes_max: Option<u64>,
    count: u64,
    /// The size of the streams that are complete.
    earlier_bytes: u64,
    /// The size of the current stream so far.
    stream_bytes: u64,
}

impl Totals {
    pub(super) fn is_reached(&self) -> bool {
        let bytes = self.earlier_bytes + self.stream_bytes;
        self.count_left() == 0 || self.count > 0 && self.bytes_max.is_some_and(|max| bytes >= max)
    }

    pub(super) fn count_left(&self) -> u64 {
        self.count_max.map_or(u64::MAX, |max| max - self.count)
    }

    /// An upper bound for the number of entries, which limits the search for pending ones.
    pub(super) fn entries_max(&self) -> u64 {
        const ENTRY_BYTES_MIN: u64 = b"*2\r\n$3\r\n0-1\r\n*-1\r\n".len() as u64;
        self.count_left().min(self.bytes_max.map_or(u64::MAX, |max| max.div_ceil(ENTRY_BYTES_MIN)))
    }

    /// Counts a stream's key until the next stream begins. Returns whether an entry may follow.
    pub(super) fn begin_stream(&mut self, key: &[u8]) -> bool {
        self.stream_bytes = line_bytes(2) + string_bytes(key);
        !self.is_reached()
    }

    pub(super) fn add(&mut self, entry: &Reply) {
        self.count += 1;
        if self.bytes_max.is_some() {
            self.stream_bytes += encoded_bytes(entry);
        }
    }

    /// Records that the current stream is a part of the reply, with this many entries.
    pub(super) fn end_stream(&mut self, entries: usize) {
        self.earlier_bytes += std::mem::take(&mut self.stream_bytes) + line_bytes(entries as u64);
    }
}

fn encoded_bytes(part: &Reply) -> u64 {
    match part {
        Reply::Array(parts) => line_bytes(parts.len() as u64) + parts.iter().map(encoded_bytes).sum::<u64>(),
        Reply::Bytes(text) => string_bytes(text),
        Reply::Integer(number) => line_bytes(number.unsigned_abs()),
        // The fields of a deleted entry.
        _ => b"*-1\r\n".len() as u64,
    }
}

fn string_bytes(text: &[u8]) -> u64 {
    line_bytes(text.len() as u64) + text.len() as u64 + 2
}

/// The size of a type byte, a number and a line break.
fn line_bytes(number: u64) -> u64 {
    u64::from(number.max(1).ilog10()) + 4
}
