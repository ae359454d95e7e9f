//! Reads of a generation: memtables and cached records first, then the tree.

use std::ops::Bound;

use bytes::Bytes;
use lsm_tree::{AbstractTree, Guard, SeqNo, Slice};
use pontoon_kv::StoreError;

use super::{Generation, ReadPoint};
use crate::{
    AFTER_DAMAGE,
    state::{
        keys::{self, POSITION_KEY, is_key},
        memtable::Range,
        records::{Pair, Record},
    },
};

/// Maximum length of a record that is cached after a read. Longer records are only in the tree's
/// block cache. All chunks fit, and so do all values without chunks.
const CACHED_BYTES_MAX: usize = 8 << 10;

/// Number of records that a scan first takes from each memtable. Most scans end after a few
/// records.
const GATHERED_MIN: usize = 64;

/// Sequence number for reads of the newest records. No compaction removes those during a read.
const NEWEST: SeqNo = SeqNo::MAX;

/// A callback that gets each key and its value. It returns false to end the scan.
type Visit<'a> = &'a mut dyn FnMut(Bytes, Bytes) -> bool;

impl Generation {
    /// Reads the newest record of a key. If a batch is being written, its record may already be
    /// visible.
    pub(in crate::state) fn get_latest(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if let Some(record) = self.records.get(key) {
            return Ok(record.map(Bytes::from_owner));
        }
        let flushed = self.records.flushed();
        match self.get_flushed(key, NEWEST)? {
            Some(record) if record.len() > CACHED_BYTES_MAX => Ok(Some(into_bytes(record))),
            record => {
                let record = record.map(|record| Record::from(&*record));
                self.records.insert_clean(key, record.clone(), flushed);
                Ok(record.map(Bytes::from_owner))
            }
        }
    }

    pub(in crate::state) fn get(&self, key: &[u8], view: &ReadPoint) -> Result<Option<Bytes>, StoreError> {
        match view.memtables.get(&self.records, key) {
            Some(record) => Ok(record.map(Bytes::from_owner)),
            None => Ok(self.get_flushed(key, view.seqno)?.map(into_bytes)),
        }
    }

    fn get_flushed(&self, key: &[u8], seqno: SeqNo) -> Result<Option<Slice>, StoreError> {
        if !is_key(key) {
            return Ok(None);
        }
        self.disk.read(|| self.tree.get(key, seqno)).map_err(|error| self.read_error(&error))
    }

    /// Visits the newest pairs in key order. If another thread writes a batch in the meantime, only
    /// some pairs may include its changes.
    pub(in crate::state) fn scan_latest(
        &self,
        from: &[u8],
        to: &[u8],
        visit: Visit<'_>,
    ) -> Result<(), StoreError> {
        let Some((mut from, to)) = range(from, to) else { return Ok(()) };
        let mut start: Slice;
        let mut gathered_max = GATHERED_MIN;
        loop {
            let (newest, end) = self.memtables.lock().range(&self.records, (from, to), gathered_max);
            let part = (from, end.as_deref().map_or(to, Bound::Excluded));
            let go_on = self.scan_merged(newest.iter(), part, NEWEST, visit)?;
            let Some(end) = end.filter(|_| go_on) else { return Ok(()) };
            start = end;
            from = Bound::Included(&start);
            gathered_max *= 4;
        }
    }

    /// Visits pairs of a view in key order.
    pub(in crate::state) fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        view: &ReadPoint,
        visit: Visit<'_>,
    ) -> Result<(), StoreError> {
        let Some(range) = range(from, to) else { return Ok(()) };
        self.scan_merged(view.memtables.range(&self.records, range), range, view.seqno, visit).map(drop)
    }

    /// Visits unflushed records and the tree's records, together in key order. Returns the last
    /// result of `visit`.
    fn scan_merged<'a>(
        &self,
        newest: impl Iterator<Item = &'a Pair>,
        range: Range<'_>,
        seqno: SeqNo,
        visit: Visit<'_>,
    ) -> Result<bool, StoreError> {
        let visit_newer = |(key, record): &Pair, visit: Visit<'_>| match record {
            Some(record) => visit(Bytes::copy_from_slice(key), Bytes::from_owner(record.clone())),
            None => true,
        };
        let mut newest = newest.peekable();
        for pair in self.tree.range::<&[u8], _>(range, seqno, None) {
            let (key, value) = pair.into_inner().map_err(|error| self.read_error(&error))?;
            let mut is_old = false;
            while let Some(newer) = newest.next_if(|(newer, _)| *newer <= key) {
                is_old = newer.0 == key;
                if !visit_newer(newer, visit) {
                    return Ok(false);
                }
            }
            if !is_old && !visit(into_bytes(key), into_bytes(value)) {
                return Ok(false);
            }
        }
        Ok(newest.all(|newer| visit_newer(newer, visit)))
    }

    fn read_error(&self, error: &lsm_tree::Error) -> StoreError {
        StoreError::Failed(format!(
            "{} is damaged or cannot be read: {error}. {AFTER_DAMAGE}",
            self.path.display()
        ))
    }
}

/// Converts a range of keys to bounds for the tree. An empty `to` means no upper bound. Returns
/// `None` for an empty range.
fn range<'a>(from: &'a [u8], to: &'a [u8]) -> Option<Range<'a>> {
    let to = if to.is_empty() { POSITION_KEY } else { to.min(POSITION_KEY) };
    (from < to).then(|| (keys::lower_bound(from), keys::upper_bound(to)))
}

/// Shares the memory of long values with the tree's block cache, and copies short ones.
fn into_bytes(slice: Slice) -> Bytes {
    if slice.len() <= 256 { Bytes::copy_from_slice(&slice) } else { Bytes::from_owner(slice) }
}
