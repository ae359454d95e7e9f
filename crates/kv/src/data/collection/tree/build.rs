//! Bulk loading of a tree from a stream of entries, writing each page only once.
//!
//! A request can hold millions of tiny elements, so entries are buffered in encoded form instead of
//! being allocated individually. For entries that are already in memory, use [`Tree::build`], which
//! numbers the pages differently.

use std::mem;

use super::{Root, Tree};
use crate::{
    ClusterTime, Failure,
    data::collection::{
        Records,
        page::{self, EMPTY_LEAF, Item, Part, Value},
        pages::Pages,
    },
};

/// Work of sorting an entry, as a number of elements.
pub(in crate::data::collection) const SORT_ELEMENTS: u64 = 4;
/// Work of adding an entry to a [`Sorter`], as a number of elements.
const PUSH_ELEMENTS: u64 = 5;
/// A [`Sorter`] counts its memory in pieces of this size.
const COUNTED_BYTES: usize = 4096;

/// Takes entries in their final order, and holds only the last leaf.
#[derive(Debug)]
pub(in crate::data::collection) struct Builder {
    leaf: Part,
    /// Offset of the last item in the leaf.
    last: usize,
    /// An inner page of any size, with the leaves that are stored.
    parent: Vec<u8>,
    len: u64,
    is_wide: bool,
}

/// Buffers and sorts entries with distinct keys.
#[derive(Debug)]
pub(in crate::data::collection) struct Sorter {
    /// A leaf of any size.
    leaf: Vec<u8>,
    len: u64,
    counted_bytes: usize,
}

impl Default for Builder {
    fn default() -> Builder {
        Builder::new(false)
    }
}

impl Builder {
    pub(in crate::data::collection) fn new(is_wide: bool) -> Builder {
        let leaf = Part { key: Vec::new(), page: EMPTY_LEAF.to_vec(), len: 0 };
        Builder { leaf, last: 0, parent: Vec::new(), len: 0, is_wide }
    }

    pub(in crate::data::collection) fn push(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Failure> {
        let start = self.leaf.page.len();
        if self.is_wide && value.len() <= page::WIDE_SHORT_BYTES_MAX {
            page::put_short(&mut self.leaf.page, key, value, None);
        } else {
            pages.put_entry(records, &mut self.leaf.page, key, value)?;
        }
        self.on_item(records, pages, start)
    }

    /// Like [`Builder::push`], for a value from another tree with the same pages.
    pub(in crate::data::collection) fn push_stored(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        key: &[u8],
        value: &Value,
    ) -> Result<(), Failure> {
        let start = self.leaf.page.len();
        page::put_stored(&mut self.leaf.page, key, value, None);
        self.on_item(records, pages, start)
    }

    pub(in crate::data::collection) fn finish(
        mut self,
        records: &mut impl Records,
        pages: &mut Pages,
    ) -> Result<Tree, Failure> {
        let Builder { len, is_wide, .. } = self;
        if self.parent.is_empty() {
            return Ok(Tree { root: Root::Changed(self.leaf.page), len, sorts_root: true, is_wide });
        }
        self.leaf.page.shrink_to_fit();
        let root = pages.store_all(records, self.parent, [self.leaf])?;
        Ok(Tree { is_wide, ..Tree::of_page(records, pages, root, len, true)? })
    }

    /// Counts the item that was appended at `start`. If it doesn't fit, it begins the next leaf.
    fn on_item(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        start: usize,
    ) -> Result<(), Failure> {
        let page = &mut self.leaf.page;
        if page::overflows_in(self.is_wide, 0, page.len()) {
            if self.parent.is_empty() {
                self.parent = page::parent_of(page)?;
            }
            let key =
                page::bound(page::item_at(page, self.last)?.key, page::item_at(page, start)?.key).to_vec();
            let full = Part {
                key: mem::replace(&mut self.leaf.key, key),
                page: page[..start].to_vec(),
                len: mem::take(&mut self.leaf.len),
            };
            page.drain(EMPTY_LEAF.len()..start);
            self.parent = pages.store_all(records, mem::take(&mut self.parent), [full])?;
            self.last = EMPTY_LEAF.len();
        } else {
            self.last = start;
        }
        self.leaf.len += 1;
        self.len += 1;
        Ok(())
    }
}

impl Default for Sorter {
    fn default() -> Sorter {
        Sorter { leaf: EMPTY_LEAF.to_vec(), len: 0, counted_bytes: 0 }
    }
}

impl Sorter {
    pub(in crate::data::collection) fn push(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        key: &[u8],
        value: &[u8],
        expiry: Option<ClusterTime>,
    ) -> Result<(), Failure> {
        records.spend_on_elements(PUSH_ELEMENTS)?;
        pages.put_expiring(records, &mut self.leaf, key, value, expiry)?;
        self.len += 1;
        if self.leaf.len() >= self.counted_bytes + COUNTED_BYTES {
            self.counted_bytes += COUNTED_BYTES;
            records.hold(COUNTED_BYTES)?;
        }
        Ok(())
    }

    /// Returns `None` if a key occurs twice. Unless `sorts_root` is set, a single page keeps the
    /// order of the entries.
    pub(in crate::data::collection) fn finish(
        self,
        records: &mut impl Records,
        pages: &mut Pages,
        sorts_root: bool,
    ) -> Result<Option<Tree>, Failure> {
        if !sorts_root && (!page::overflows(self.leaf.len()) || page::is_compact_leaf(&self.leaf)) {
            let is_unique = self.visit(records, |_, _| Ok(()))?;
            return Ok(is_unique.then(|| Tree {
                root: Root::Changed(self.leaf),
                len: self.len,
                sorts_root,
                is_wide: false,
            }));
        }
        let mut builder = Builder::default();
        if !self.append_to(records, pages, &mut builder)? {
            return Ok(None);
        }
        Ok(Some(Tree { sorts_root, ..builder.finish(records, pages)? }))
    }

    /// Appends the entries to a builder whose keys are all lower. Returns false on a duplicate key.
    pub(in crate::data::collection) fn append_to(
        self,
        records: &mut impl Records,
        pages: &mut Pages,
        builder: &mut Builder,
    ) -> Result<bool, Failure> {
        self.visit(records, |records, item| {
            let start = builder.leaf.page.len();
            builder.leaf.page.extend_from_slice(item);
            builder.on_item(records, pages, start)
        })
    }

    /// Visits the items in the order of their keys. Returns false if a key occurs twice.
    fn visit<R: Records>(
        &self,
        records: &mut R,
        mut visit: impl FnMut(&mut R, &[u8]) -> Result<(), Failure>,
    ) -> Result<bool, Failure> {
        let items = || page::items(&self.leaf).map_while(Result::ok);
        if items().is_sorted_by(|one, next| one.key < next.key) {
            return items().try_for_each(|item| visit(records, &self.leaf[item.range])).map(|()| true);
        }
        records.spend_on_elements(self.len * SORT_ELEMENTS)?;
        records.hold(self.len as usize * size_of::<[u64; 2]>())?;
        // The first bytes of the keys decide most comparisons, without a miss of the cache.
        let mut order = Vec::with_capacity(self.len as usize);
        order.extend(items().map(|item| (first_bytes(item.key), item.range.start)));
        let item = |start| page::item_at(&self.leaf, start).expect("an item begins there");
        order.sort_unstable_by(|one, other| {
            one.0.cmp(&other.0).then_with(|| item(one.1).key.cmp(item(other.1).key))
        });
        let mut previous = None;
        for Item { key, range, .. } in order.into_iter().map(|(_, start)| item(start)) {
            if previous.replace(key) == Some(key) {
                return Ok(false);
            }
            visit(records, &self.leaf[range])?;
        }
        Ok(true)
    }
}

/// Returns a key's first bytes as an integer, for fast comparisons.
fn first_bytes(key: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    let len = key.len().min(8);
    bytes[..len].copy_from_slice(&key[..len]);
    u64::from_be_bytes(bytes)
}
