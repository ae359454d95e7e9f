//! Tracks which log writes have reached the disk.

use std::collections::VecDeque;

use pontoon_kv::Index;

use crate::io::Persist;

/// Approximate memory of a pending write without the data of its entries, in bytes.
const WRITE_BYTES: u64 = 256;

/// Pending writes of the log.
///
/// - `pending` has the unfinished writes that need an fsync, in order. A trim needs no fsync and
///   may be delayed, so it isn't tracked.
/// - When a new write replaces entries, `written` and the `last` of earlier writes are lowered to
///   the last entry that stays.
#[derive(Default)]
pub(crate) struct DiskProgress {
    /// The last entry on the disk.
    written: Index,
    pending: VecDeque<PendingWrite>,
    pending_bytes: u64,
}

struct PendingWrite {
    number: u64,
    /// The last entry on the disk after this write.
    last: Index,
    bytes: u64,
}

impl DiskProgress {
    pub(crate) fn new(last: Index) -> DiskProgress {
        DiskProgress { written: last, ..DiskProgress::default() }
    }

    /// Adds a write that needs an fsync.
    pub(crate) fn begin(&mut self, persist: &Persist) {
        let Persist { number, reset_to, entries, .. } = persist;
        let kept = reset_to.map(|(index, _)| index).or(entries.first().map(|first| Index(first.index.0 - 1)));
        if let Some(kept) = kept {
            self.truncate(kept);
        }
        let before = self.pending.back().map_or(self.written, |write| write.last);
        let last = entries.last().map(|entry| entry.index).or(kept).unwrap_or(before);
        let bytes = WRITE_BYTES + entries.iter().map(|entry| entry.data.len() as u64).sum::<u64>();
        self.pending.push_back(PendingWrite { number: *number, last, bytes });
        self.pending_bytes += bytes;
    }

    /// Lowers all positions after `kept` to `kept`, because later entries are being replaced.
    fn truncate(&mut self, kept: Index) {
        self.written = self.written.min(kept);
        for write in self.pending.iter_mut().rev().take_while(|write| write.last > kept) {
            write.last = kept;
        }
    }

    /// Removes the writes up to this number, because they are durable now.
    pub(crate) fn finish(&mut self, number: u64) {
        while self.pending.front().is_some_and(|write| write.number <= number) {
            let write = self.pending.pop_front().expect("there is a front");
            self.written = write.last;
            self.pending_bytes -= write.bytes;
        }
    }

    pub(crate) fn written(&self) -> Index {
        self.written
    }

    /// The number of the oldest unfinished write.
    pub(crate) fn oldest_pending(&self) -> Option<u64> {
        self.pending.front().map(|write| write.number)
    }

    pub(crate) fn pending_bytes(&self) -> u64 {
        self.pending_bytes
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::{Entry, Term};

    use super::*;

    fn entries(indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
        indexes.map(|index| Entry { index: Index(index), ..Entry::default() }).collect()
    }

    fn append(number: u64, indexes: std::ops::RangeInclusive<u64>) -> Persist {
        Persist { number, sync: true, entries: entries(indexes), ..Persist::default() }
    }

    #[test]
    fn replaced_entries_do_not_count_as_written() {
        let mut disk = DiskProgress::new(Index(10));
        disk.begin(&append(1, 11..=20));
        disk.begin(&append(2, 8..=9));
        assert_eq!(disk.written(), Index(7));
        disk.finish(1);
        assert_eq!(disk.written(), Index(7), "the disk has 8 to 20 of another leader");
        disk.finish(2);
        assert_eq!((disk.written(), disk.pending_bytes()), (Index(9), 0));
    }

    #[test]
    fn a_reset_log_counts_as_written_up_to_its_snapshot() {
        let mut disk = DiskProgress::new(Index(200));
        let reset_to = Some((Index(150), Term(2)));
        disk.begin(&Persist { number: 1, sync: true, reset_to, ..Persist::default() });
        disk.begin(&append(2, 151..=160));
        assert_eq!(disk.written(), Index(150));
        disk.finish(2);
        assert_eq!(disk.written(), Index(160));
    }
}
