//! The interface between a collection and the command that uses it.

use std::{
    hint::black_box,
    ops::{Deref, Range},
};

use bytes::Bytes;

use crate::{ClusterTime, CommandError, Failure, Prices, Reader, StoreError, store::layout::ValueId};

/// Room that a copy of a page has for growing, in bytes.
pub(crate) const GROWTH_BYTES: usize = 256;
/// Number of bytes that the CPU loads at once.
const CACHE_LINE_BYTES: usize = 64;

/// A record's bytes, either borrowed from the mutable batch or shared with the store.
pub(crate) enum Record<'a> {
    Borrowed(&'a [u8]),
    Shared(Bytes),
}

/// Metered access to the records of the state.
///
/// A method fails if the command exceeds its budget, or if the store fails. The implementor then
/// undoes all of the command's writes, so a collection needn't stay consistent after an error.
pub(crate) trait Records {
    /// Reads a page. A missing page is reported as corruption.
    fn page(&mut self, id: ValueId, number: u32) -> Result<Record<'_>, Failure>;

    /// Returns the state, to [read ahead](crate::data::read_ahead). Nothing else may use it,
    /// because its reads count no steps.
    fn unmetered(&self) -> &dyn Reader;

    /// Writes a page. The command must save the collection's head record before it ends.
    fn put_page(&mut self, id: ValueId, number: u32, page: Bytes) -> Result<(), Failure>;

    /// Replaces a part of a page in place, and returns the page's new size. The command must save
    /// the collection's head record before it ends.
    fn splice_page(
        &mut self,
        id: ValueId,
        number: u32,
        range: Range<usize>,
        bytes: &[u8],
    ) -> Result<usize, Failure>;

    /// Returns an id that no other value has.
    fn new_value_id(&mut self) -> ValueId;

    /// Counts a new page. The reaper frees one more page in this log entry for each new page, so
    /// that it keeps up.
    fn count_new_page(&mut self);

    /// Counts the work of looking at elements that are in memory.
    fn spend_on_elements(&mut self, elements: u64) -> Result<(), Failure>;

    /// What the work costs.
    fn prices(&self) -> &'static Prices {
        Prices::NEWEST
    }

    /// Counts the work of hashing a member.
    fn spend_on_hash(&mut self, hashed: &[u8]) -> Result<(), Failure>;

    /// Counts working memory that the command holds until it ends, and the work of filling it.
    fn hold(&mut self, bytes: usize) -> Result<(), Failure>;

    /// Whether entries may be slices of a page of this size. A slice needs no copy, but keeps the
    /// whole page in memory, however little of it the command needs.
    fn may_share(&mut self, _page_bytes: usize) -> bool {
        false
    }

    /// Refuses an element of this many bytes, if it's longer than a value may be.
    fn check_length(&self, len: u64) -> Result<(), CommandError>;

    /// Fails if the command has no room for a temporary buffer of this size.
    fn check_memory(&self, bytes: usize) -> Result<(), CommandError>;

    /// Current time of the cluster clock.
    fn now(&self) -> ClusterTime;

    /// The latest expiry that may have passed. That's [`Records::now`], except in an import.
    fn expired_until(&self) -> ClusterTime;

    /// Whether an expiry has passed. Fails with [`Failure::Undecided`] if only a log entry can
    /// tell.
    fn has_passed(&self, expiry: ClusterTime) -> Result<bool, Failure>;

    /// Counts the new expiry of a field. The reaper does more work in this log entry for each, so
    /// that it keeps up.
    fn count_expiry(&mut self);

    /// Sends a keyspace notification, unless the command is undone.
    fn notify_of(&mut self, key: &[u8], event: &'static str);
}

impl Deref for Record<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Record::Borrowed(bytes) => bytes,
            Record::Shared(bytes) => bytes,
        }
    }
}

impl From<Record<'_>> for Bytes {
    fn from(record: Record<'_>) -> Bytes {
        match record {
            Record::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
            Record::Shared(bytes) => bytes,
        }
    }
}

/// Reads a page and pulls all of it into the CPU cache. A search would otherwise miss on one cache
/// line after another, because each item's offset depends on the previous item.
pub(crate) fn fetch_page(reader: &dyn Reader, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
    let page = reader.get(key)?;
    if let Some(page) = &page {
        black_box(page.as_chunks::<CACHE_LINE_BYTES>().0.iter().fold(0, |all, line| all | line[0]));
    }
    Ok(page)
}

pub(crate) fn copy_to_splice(page: &[u8]) -> Vec<u8> {
    let mut copy = Vec::with_capacity(page.len() + GROWTH_BYTES);
    copy.extend_from_slice(page);
    copy
}

/// A faster `Vec::splice`. The standard version moves bytes one at a time.
pub(crate) fn splice(record: &mut Vec<u8>, range: Range<usize>, bytes: &[u8]) {
    let old_len = record.len();
    let end = range.start + bytes.len();
    if end != range.end {
        let new_len = old_len - range.end + end;
        record.resize(old_len.max(new_len), 0);
        record.copy_within(range.end..old_len, end);
        record.truncate(new_len);
    }
    record[range.start..end].copy_from_slice(bytes);
}
