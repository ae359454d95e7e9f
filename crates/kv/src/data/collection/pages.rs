//! Page allocation for a collection's trees and long values.

use std::ops::Range;

use bytes::{BufMut, Bytes};

use super::{
    Record, Records,
    page::{self, Part, SHORT_BYTES_MAX, Value},
};
use crate::{
    ClusterTime, Failure, StoreError,
    codec::{DecodeError, Decoder, put_varint, varint_len},
    store::layout::{LONG_PAGE, ValueId, corrupt},
};

/// Number of a long value's bytes in each of its pages, except for the last one.
pub(super) const LONG_PAGE_BYTES: usize = 4090;

/// First byte of a free page.
const FREE: u8 = 0x81;

/// Maximum number of pages that a single `ZSCAN` may read to return a whole sorted set. A larger
/// one is returned in parts.
pub(super) const PAGES_SCANNED_AT_ONCE: u32 = 256;

/// Allocator for the pages of a collection.
///
/// The pages have the numbers 1 to `used`. Free pages form a linked list: `free` is the page that
/// was freed last, and each free page contains the number of the page that was freed before it.
/// When most pages are free, the collection [moves](super::Paged::shrink) to a new value id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Pages {
    /// The value id of the pages, if `used` isn't 0. An `Option` would make every head larger.
    id: ValueId,
    used: u32,
    free: u32,
    free_len: u32,
    /// Total length of the pages in use.
    bytes: u64,
}

impl Pages {
    /// Number of bytes that [`Pages::write`] appends.
    pub(super) fn encoded_bytes(&self) -> usize {
        let of_list = || {
            size_of::<ValueId>()
                + varint_len(self.free.into())
                + varint_len(self.free_len.into())
                + varint_len(self.bytes)
        };
        varint_len(self.used.into()) + if self.used > 0 { of_list() } else { 0 }
    }

    pub(super) fn write(&self, out: &mut impl BufMut) {
        put_varint(out, self.used.into());
        if self.used > 0 {
            out.put_u64(self.id.0);
            put_varint(out, self.free.into());
            put_varint(out, self.free_len.into());
            put_varint(out, self.bytes);
        }
    }

    pub(super) fn read(from: &mut Decoder) -> Result<Pages, DecodeError> {
        let used = from.varint_u32()?;
        if used == 0 {
            return Ok(Pages::default());
        }
        let id = ValueId(u64::from_be_bytes(from.array()?));
        let free = from.varint_u32()?;
        let free_len = from.varint_u32()?;
        if free > used || free_len >= used || (free == 0) != (free_len == 0) {
            return Err(DecodeError::Invalid("a collection's page counts are inconsistent"));
        }
        Ok(Pages { id, used, free, free_len, bytes: from.varint()? })
    }

    /// Number of pages, including free ones.
    pub(super) fn len(&self) -> u32 {
        self.used
    }

    /// Number of pages that aren't free.
    pub(super) fn in_use(&self) -> u32 {
        self.used.saturating_sub(self.free_len)
    }

    /// Total length of the pages that aren't free.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Value id and number of the pages. `None`: the head record contains the whole collection.
    pub(crate) fn owned(&self) -> Option<(ValueId, u32)> {
        (self.used > 0).then_some((self.id, self.used))
    }

    pub(super) fn id(&self) -> Result<ValueId, StoreError> {
        (self.used > 0)
            .then_some(self.id)
            .ok_or_else(|| corrupt("a collection", "it refers to a page, but has none"))
    }

    /// The page that was freed last (0: none), and the number of free pages.
    pub(super) fn free_list(&self) -> (u32, u32) {
        (self.free, self.free_len)
    }

    pub(super) fn read_page<'r>(
        &self,
        records: &'r mut impl Records,
        number: u32,
    ) -> Result<Record<'r>, Failure> {
        records.page(self.id()?, number)
    }

    /// Replaces a part of a page, and returns the page's new size.
    pub(super) fn splice_page(
        &mut self,
        records: &mut impl Records,
        number: u32,
        range: Range<usize>,
        bytes: &[u8],
    ) -> Result<usize, Failure> {
        self.resize(range.len(), bytes.len());
        records.splice_page(self.id()?, number, range, bytes)
    }

    /// Writes new pages. Appends their items to `parent`, and returns it.
    pub(super) fn store_all(
        &mut self,
        records: &mut impl Records,
        mut parent: Vec<u8>,
        parts: impl IntoIterator<Item = Part>,
    ) -> Result<Vec<u8>, Failure> {
        for Part { key, page, len } in parts {
            page::put_child(&mut parent, &key, self.store(records, page)?, len);
        }
        Ok(parent)
    }

    /// Appends the item of an entry to `out`. Stores a long value in pages of its own.
    pub(super) fn put_entry(
        &mut self,
        records: &mut impl Records,
        out: &mut Vec<u8>,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Failure> {
        self.put_expiring(records, out, key, value, None)
    }

    /// Like [`Pages::put_entry`], for an entry that may have an expiry.
    pub(super) fn put_expiring(
        &mut self,
        records: &mut impl Records,
        out: &mut Vec<u8>,
        key: &[u8],
        value: &[u8],
        expiry: Option<ClusterTime>,
    ) -> Result<(), Failure> {
        if value.len() <= SHORT_BYTES_MAX {
            page::put_short(out, key, value, expiry);
        } else {
            page::put_stored(out, key, &self.store_long(records, value)?, expiry);
        }
        Ok(())
    }

    /// Prepares the value of an entry. Stores a long value in pages of its own.
    pub(super) fn store_value(&mut self, records: &mut impl Records, value: Bytes) -> Result<Value, Failure> {
        if value.len() <= SHORT_BYTES_MAX {
            Ok(Value::Short(value))
        } else {
            self.store_long(records, &value)
        }
    }

    fn store_long(&mut self, records: &mut impl Records, value: &[u8]) -> Result<Value, Failure> {
        let mut next = 0_u32;
        // Each page names the next one, so the last one is written first.
        for part in value.chunks(LONG_PAGE_BYTES).rev() {
            next = self.store(records, [&[LONG_PAGE][..], &next.to_le_bytes(), part].concat())?;
        }
        Ok(Value::Long { len: u32::try_from(value.len()).expect("no limit allows 4 GiB"), page: next })
    }

    pub(super) fn read_value(&self, records: &mut impl Records, value: Value) -> Result<Bytes, Failure> {
        read_value(value, |number| self.read_page(records, number).map(Bytes::from))
    }

    /// Returns the start of a value: its pages until `is_enough` accepts the bytes so far.
    pub(super) fn read_start(
        &self,
        records: &mut impl Records,
        value: &Value,
        is_enough: impl Fn(&[u8]) -> bool,
    ) -> Result<Bytes, Failure> {
        read_start(value.clone(), |number| self.read_page(records, number).map(Bytes::from), is_enough)
    }

    /// Returns the value of a removed entry, and frees its pages.
    pub(super) fn take_value(&mut self, records: &mut impl Records, value: Value) -> Result<Bytes, Failure> {
        read_value(value, |number| {
            let page = Bytes::from(self.read_page(records, number)?);
            self.release(records, number, page.len()).map(|()| page)
        })
    }

    /// Frees a page whose length is `bytes`.
    pub(super) fn release(
        &mut self,
        records: &mut impl Records,
        number: u32,
        bytes: usize,
    ) -> Result<(), Failure> {
        self.resize(bytes, 0);
        records.put_page(self.id()?, number, [&[FREE][..], &self.free.to_le_bytes()].concat().into())?;
        self.free = number;
        self.free_len += 1;
        Ok(())
    }

    /// Writes a new page, and returns its number.
    pub(super) fn store(&mut self, records: &mut impl Records, page: Vec<u8>) -> Result<u32, Failure> {
        let number = self.allocate(records)?;
        self.resize(0, page.len());
        records.put_page(self.id()?, number, page.into()).map(|()| number)
    }

    /// Updates the total length. It saturates, because a corrupt head record may hold any number.
    fn resize(&mut self, removed: usize, added: usize) {
        self.bytes = self.bytes.saturating_add(added as u64).saturating_sub(removed as u64);
    }

    fn allocate(&mut self, records: &mut impl Records) -> Result<u32, Failure> {
        if self.free == 0 {
            if self.used == 0 {
                self.id = records.new_value_id();
            }
            records.count_new_page();
            self.used += 1;
            return Ok(self.used);
        }
        let number = self.free;
        self.free = next_free(&self.read_page(records, number)?)?;
        self.free_len -= 1;
        if self.free > self.used || (self.free == 0) != (self.free_len == 0) {
            return Err(corrupt("a collection", "its list of free pages has a wrong length").into());
        }
        Ok(number)
    }
}

/// Returns the bytes of an entry's value. `read_page` supplies the pages of a long value.
pub(super) fn read_value<E: From<StoreError>>(
    value: Value,
    read_page: impl FnMut(u32) -> Result<Bytes, E>,
) -> Result<Bytes, E> {
    read_start(value, read_page, |_| false)
}

fn read_start<E: From<StoreError>>(
    value: Value,
    mut read_page: impl FnMut(u32) -> Result<Bytes, E>,
    is_enough: impl Fn(&[u8]) -> bool,
) -> Result<Bytes, E> {
    let (len, mut next) = match value {
        Value::Short(bytes) => return Ok(bytes),
        Value::Long { len, page } => (len as usize, page),
    };
    let mut bytes = Vec::new();
    while (next > 0 || bytes.len() < len) && !is_enough(&bytes) {
        let expected = (len - bytes.len()).min(LONG_PAGE_BYTES);
        match &read_page(next)?[..] {
            &[LONG_PAGE, a, b, c, d, ref part @ ..] if part.len() == expected && expected > 0 => {
                next = u32::from_le_bytes([a, b, c, d]);
                bytes.extend_from_slice(part);
            }
            _ => return Err(corrupt("a long value", "a page has the wrong kind or size").into()),
        }
    }
    Ok(bytes.into())
}

/// Parses a free page. Returns the number of the page that was freed before it, or 0.
pub(super) fn next_free(page: &[u8]) -> Result<u32, StoreError> {
    match *page {
        [FREE, a, b, c, d] => Ok(u32::from_le_bytes([a, b, c, d])),
        _ => Err(corrupt("a collection", "a free page is in use")),
    }
}
