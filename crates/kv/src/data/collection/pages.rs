//! Records of a collection other than its head record: the pages of its trees, and long values.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};

use super::{
    Records,
    items::Items,
    page::{Child, Edge, PAGE_BYTES, Page, Value},
};
use crate::{
    Failure, Reader, StoreError,
    codec::{DecodeError, Decoder, put_varint},
    store::layout::{ValueId, chunk_key, damaged},
};

/// Maximum length of a value in a leaf. Longer values are stored in pages of their own.
pub(super) const SHORT_BYTES_MAX: usize = 256;
/// Maximum number of a long value's bytes in one page.
pub(super) const LONG_PAGE_BYTES: usize = 4090;

/// First byte of a page with a part of a long value. [`super::page`] defines more kinds of pages.
const LONG: u8 = 3;
const FREE: u8 = 4;

/// Maximum number of pages that a single `HSCAN`, `SSCAN` or `ZSCAN` may read to return a whole
/// collection. A larger collection is returned in parts.
pub(super) const PAGES_SCANNED_AT_ONCE: u32 = 256;

/// Allocator for the pages of a collection.
///
/// The pages have the numbers 1 to `used`. Free pages form a linked list: `free` is the page that
/// was freed last, and each free page contains the number of the page that was freed before it.
/// When all pages are free, the collection gives up its value id, and the reaper removes the pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Pages {
    id: Option<ValueId>,
    used: u32,
    free: u32,
    free_len: u32,
}

impl Pages {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.used.into());
        if let Some(id) = self.id {
            out.put_u64(id.0);
            put_varint(out, self.free.into());
            put_varint(out, self.free_len.into());
        }
    }

    pub(super) fn read(from: &mut Decoder) -> Result<Pages, DecodeError> {
        let used = from.varint_u32()?;
        if used == 0 {
            return Ok(Pages::default());
        }
        let id = Some(ValueId(u64::from_be_bytes(from.array()?)));
        let (free, free_len) = (from.varint_u32()?, from.varint_u32()?);
        if free > used || free_len >= used || (free == 0) != (free_len == 0) {
            return Err(DecodeError::Invalid("the numbers of a collection's pages disagree"));
        }
        Ok(Pages { id, used, free, free_len })
    }

    /// Number of pages, including free ones.
    pub(super) fn len(&self) -> u32 {
        self.used
    }

    /// Value id and number of the pages. `None`: the head record contains the whole collection.
    pub(crate) fn owned(&self) -> Option<(ValueId, u32)> {
        self.id.map(|id| (id, self.used))
    }

    /// Returns the allocator for a copy of these pages, which has another value id.
    pub(crate) fn with_id(self, id: ValueId) -> Pages {
        Pages { id: Some(id), ..self }
    }

    /// Gives up the value id if all pages are free. Returns the id and the number of pages, for the
    /// reaper.
    pub(crate) fn take_unused(&mut self) -> Option<(ValueId, u32)> {
        let is_unused = self.used == self.free_len;
        self.owned().filter(|_| is_unused).inspect(|_| *self = Pages::default())
    }

    /// Reads the page of a child. Fails unless it has as many entries as its parent says, so that
    /// callers can rely on positions even if the collection is damaged.
    pub(super) fn load(&self, records: &mut impl Records, child: &Child) -> Result<Page, Failure> {
        let page =
            Page::decode(self.record(records, child.page)?).map_err(|error| damaged("a page", error))?;
        let is_own_child =
            matches!(&page, Page::Inner(below) if below.len() == 1 && below.get(0).page == child.page);
        if page.len() != child.len || is_own_child {
            return Err(damaged("an inner page", "it describes a child wrongly").into());
        }
        Ok(page)
    }

    fn record(&self, records: &mut impl Records, number: u32) -> Result<Bytes, Failure> {
        let id = self.id.ok_or_else(|| damaged("a collection", "it refers to a page, but has none"))?;
        records.page(id, number)
    }

    /// Writes a page, which must not be empty. Returns the reference for its parent page.
    fn store(&mut self, records: &mut impl Records, number: u32, page: &Page) -> Result<Child, Failure> {
        self.write_record(records, number, page.encode())?;
        Ok(Child { page: number, len: page.len(), first_key: page.first_key() })
    }

    /// Writes new pages. Returns the references for their parent page.
    pub(super) fn store_all(
        &mut self,
        records: &mut impl Records,
        pages: &[Page],
    ) -> Result<Vec<Child>, Failure> {
        let store = |page| self.allocate(records).and_then(|number| self.store(records, number, page));
        pages.iter().map(store).collect()
    }

    /// Writes the changed page of the child at a position, and updates `children`. Splits, merges
    /// or removes the page if necessary.
    pub(super) fn update(
        &mut self,
        records: &mut impl Records,
        children: &mut Items<Child>,
        at: usize,
        mut page: Page,
        edge: Edge,
    ) -> Result<(), Failure> {
        let number = children.get(at).page;
        if page.is_empty() {
            children.remove(at);
            return self.release(records, number);
        }
        if page.bytes() > PAGE_BYTES {
            let parts = self.store_all(records, &page.split(edge))?;
            children.splice(at + 1..at + 1, &parts);
        } else if page.bytes() < PAGE_BYTES / 4 && at + 1 < children.len() {
            let neighbor = children.get(at + 1);
            let right = self.load(records, &neighbor)?;
            if page.bytes() + right.bytes() <= PAGE_BYTES / 4 * 3 {
                page.append(right)?;
                children.remove(at + 1);
                self.release(records, neighbor.page)?;
            }
        }
        children.set(at, &self.store(records, number, &page)?);
        Ok(())
    }

    fn allocate(&mut self, records: &mut impl Records) -> Result<u32, Failure> {
        if self.free == 0 {
            self.id.get_or_insert_with(|| records.new_value_id());
            records.count_new_page();
            self.used += 1;
            return Ok(self.used);
        }
        let number = self.free;
        let mut from = Decoder::new(self.record(records, number)?);
        let next = from.byte().and_then(|kind| match kind {
            FREE => from.varint_u32(),
            tag => Err(DecodeError::Tag { what: "free page", tag }),
        });
        self.free = next.map_err(|error| damaged("a free page", error))?;
        self.free_len -= 1;
        if self.free > self.used || (self.free == 0) != (self.free_len == 0) {
            return Err(damaged("a collection", "its list of free pages has a wrong length").into());
        }
        Ok(number)
    }

    pub(super) fn release(&mut self, records: &mut impl Records, number: u32) -> Result<(), Failure> {
        let mut record = vec![FREE];
        put_varint(&mut record, self.free.into());
        self.write_record(records, number, record.into())?;
        (self.free, self.free_len) = (number, self.free_len + 1);
        Ok(())
    }

    fn write_record(&self, records: &mut impl Records, number: u32, record: Bytes) -> Result<(), Failure> {
        let id = self.id.expect("a page is allocated before it is written");
        records.put_page(id, number, record)
    }

    /// Converts bytes to the value of an entry. Stores a long value in pages of its own.
    pub(super) fn make_value(&mut self, records: &mut impl Records, value: &Bytes) -> Result<Value, Failure> {
        if value.len() <= SHORT_BYTES_MAX {
            return Ok(Value::Short(value.clone()));
        }
        let mut next = 0;
        // Each page names the next one, so the last one is written first.
        for start in (0..value.len()).step_by(LONG_PAGE_BYTES).rev() {
            let part = &value[start..value.len().min(start + LONG_PAGE_BYTES)];
            let mut record = vec![LONG];
            put_varint(&mut record, next.into());
            record.extend_from_slice(part);
            next = self.allocate(records)?;
            self.write_record(records, next, record.into())?;
        }
        Ok(Value::Long { len: value.len() as u64, page: next })
    }

    pub(super) fn read_value(&self, records: &mut impl Records, value: &Value) -> Result<Bytes, Failure> {
        let &Value::Long { len, page } = value else {
            let Value::Short(value) = value else { unreachable!("a value is short or long") };
            return Ok(value.clone());
        };
        let mut bytes = Vec::new();
        let mut next = page;
        while next > 0 {
            let part;
            (next, part) = parse_long(self.record(records, next)?)?;
            bytes.extend_from_slice(&part);
            if bytes.len() as u64 > len {
                break;
            }
        }
        if bytes.len() as u64 != len {
            return Err(damaged("a long value", "its length is wrong").into());
        }
        Ok(bytes.into())
    }

    /// Returns the value of a removed entry, and frees its pages.
    pub(super) fn take_value(&mut self, records: &mut impl Records, value: &Value) -> Result<Bytes, Failure> {
        let bytes = self.read_value(records, value)?;
        self.free_value(records, value)?;
        Ok(bytes)
    }

    pub(super) fn free_value(&mut self, records: &mut impl Records, value: &Value) -> Result<(), Failure> {
        if let Value::Long { mut page, .. } = *value {
            while page > 0 {
                let (next, _) = parse_long(self.record(records, page)?)?;
                self.release(records, page)?;
                page = next;
            }
        }
        Ok(())
    }
}

/// Parses a page of a long value. Returns the number of the next page (0: none), and the bytes in
/// this page.
fn parse_long(record: Bytes) -> Result<(u32, Bytes), StoreError> {
    let mut from = Decoder::new(record);
    let parse = |from: &mut Decoder| match from.byte()? {
        LONG => Ok((from.varint_u32()?, from.slice(from.remaining())?)),
        tag => Err(DecodeError::Tag { what: "page of a long value", tag }),
    };
    parse(&mut from).map_err(|error| damaged("a long value", error))
}

/// Checks the pages of a collection.
pub(super) struct Check<'a> {
    reader: &'a dyn Reader,
    pages: &'a Pages,
    seen: BTreeSet<u32>,
}

impl<'a> Check<'a> {
    pub(super) fn new(reader: &'a dyn Reader, pages: &'a Pages) -> Check<'a> {
        Check { reader, pages, seen: BTreeSet::new() }
    }

    /// Checks a tree, visits its keys, and returns the number of its entries. `root_is_sorted` says
    /// whether entries are in order even while the root is the only page.
    pub(super) fn tree(
        &mut self,
        root: &Bytes,
        root_is_sorted: bool,
        has_keys: bool,
        visit: &mut dyn FnMut(&Bytes),
    ) -> Result<u64, StoreError> {
        let root = Page::decode(root.clone()).map_err(|error| damaged("a root page", error))?;
        let is_sorted = has_keys && (root_is_sorted || matches!(root, Page::Inner(_)));
        let mut last = None;
        self.page(&root, &mut |key| {
            visit(key);
            let in_order = !is_sorted || last.as_ref().is_none_or(|last| last < key);
            last = Some(key.clone());
            in_order
        })
    }

    fn page(&mut self, page: &Page, in_order: &mut dyn FnMut(&Bytes) -> bool) -> Result<u64, StoreError> {
        if page.bytes() > PAGE_BYTES {
            return Err(damaged("a page", "it is too large"));
        }
        match page {
            Page::Leaf(entries) => {
                for entry in entries.iter() {
                    if !in_order(&entry.key) {
                        return Err(damaged("a page", "its entries are not in order"));
                    }
                    let mut next = if let Value::Long { page, .. } = entry.value { page } else { 0 };
                    while next > 0 {
                        (next, _) = parse_long(self.record(next)?)?;
                    }
                }
            }
            Page::Inner(children) => {
                for child in children.iter() {
                    let record = self.record(child.page)?;
                    let below = Page::decode(record).map_err(|error| damaged("a page", error))?;
                    if below.is_empty()
                        || below.first_key() != child.first_key
                        || self.page(&below, in_order)? != child.len
                    {
                        return Err(damaged("an inner page", "it describes a child wrongly"));
                    }
                }
            }
        }
        Ok(page.len())
    }

    fn record(&mut self, number: u32) -> Result<Bytes, StoreError> {
        if !self.seen.insert(number) {
            return Err(damaged("a collection", format_args!("page {number} is used twice")));
        }
        let record =
            self.pages.id.and_then(|id| self.reader.get(&chunk_key(id, number)).transpose()).transpose()?;
        record.ok_or_else(|| damaged("a collection", format_args!("page {number} is missing")))
    }

    /// Checks that each page is either in use or in the list of free pages.
    pub(super) fn finish(mut self) -> Result<(), StoreError> {
        let mut next = self.pages.free;
        let in_use = self.seen.len();
        while next > 0 {
            let mut from = Decoder::new(self.record(next)?);
            next = match (from.byte(), from.varint_u32()) {
                (Ok(FREE), Ok(next)) => next,
                _ => return Err(damaged("a collection", "a free page is in use")),
            };
        }
        let (free, all) = (self.seen.len() - in_use, self.seen.len());
        if free != self.pages.free_len as usize || all != self.pages.used as usize {
            return Err(damaged("a collection", "a page is neither used nor free"));
        }
        Ok(())
    }
}
