//! Integrity check of all pages of a collection.

use std::collections::BTreeSet;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    hash::index_key,
    page::{self, Item, KEY_BYTES_MAX, Node},
    pages::{Pages, next_free, read_value},
};
use crate::{
    Reader, StoreError,
    store::layout::{chunk_key, corrupt},
};

/// Order of a tree's entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// Any order. Keys are empty.
    Positions,
    Keys,
    /// By key, unless the root is the only page.
    KeysOrInsertion,
    /// By key, and by value among the longest keys.
    KeysAndValues,
}

/// Checks the pages of a collection.
pub(super) struct Check<'a> {
    reader: &'a dyn Reader,
    pages: &'a Pages,
    seen: BTreeSet<u32>,
    seen_bytes: u64,
    /// XOR of the hashes of the expiry index keys expected for the fields seen so far.
    pub(super) expiries: u64,
}

/// Callback for the key and the value of each entry, which may check further trees.
type Visit<'v> = &'v mut dyn FnMut(&mut Check, &[u8], &Bytes) -> Result<(), StoreError>;

/// Progress through the entries of one tree.
struct Walk<'v> {
    order: Order,
    /// Key of the last entry, and its value if that's part of the order.
    last: Option<(Bytes, Bytes)>,
    /// Keys of the children that have begun since the last entry.
    bounds: Vec<Bytes>,
    is_wide: bool,
    visit: Visit<'v>,
}

impl<'a> Check<'a> {
    pub(super) fn new(reader: &'a dyn Reader, pages: &'a Pages) -> Check<'a> {
        Check { reader, pages, seen: BTreeSet::new(), seen_bytes: 0, expiries: 0 }
    }

    /// Checks a tree, visits its keys, and returns the number of its entries.
    pub(super) fn tree(
        &mut self,
        root: &Bytes,
        order: Order,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<u64, StoreError> {
        self.entries(root, order, false, &mut |_, key, _| {
            visit(key);
            Ok(())
        })
    }

    /// Like [`Check::tree`], but also visits the values, and accepts a wide tree.
    pub(super) fn entries(
        &mut self,
        root: &Bytes,
        order: Order,
        is_wide: bool,
        visit: Visit,
    ) -> Result<u64, StoreError> {
        let node = Node::of_root(root)?;
        let is_unsorted = order == Order::KeysOrInsertion && node.height == 0;
        let root = if is_unsorted { page::sorted(root)?.into() } else { root.clone() };
        self.page(&root, node, &mut Walk { order, last: None, bounds: Vec::new(), is_wide, visit })?;
        Ok(node.len)
    }

    /// Checks that each page is either in use or in the list of free pages, and that all expiries
    /// were found in both trees.
    pub(super) fn finish(mut self) -> Result<(), StoreError> {
        if self.expiries != 0 {
            return Err(corrupt("a collection", "its trees have different expiry times"));
        }
        if self.seen_bytes != self.pages.bytes() {
            return Err(corrupt("a collection", "its recorded size is wrong"));
        }
        let (mut next, free_len) = self.pages.free_list();
        let in_use = self.seen.len();
        while next > 0 {
            next = next_free(&self.record(next)?)?;
        }
        let free = self.seen.len() - in_use;
        let all = self.seen.len();
        if free != free_len as usize || all != self.pages.len() as usize {
            return Err(corrupt("a collection", "a page is neither used nor free"));
        }
        Ok(())
    }

    fn page(&mut self, page: &Bytes, node: Node, walk: &mut Walk) -> Result<(), StoreError> {
        node.check_height(page)?;
        let items = node.items(page)?;
        let may_be_large = node.number == Node::ROOT && walk.order == Order::KeysOrInsertion;
        let is_too_large = page::overflows_in(walk.is_wide, node.height, page.len())
            && !(may_be_large && page::is_compact_leaf(page));
        if is_too_large || items.is_empty() && node.height > 0 {
            return Err(corrupt("a page", "its size is wrong"));
        }
        for (item, start) in items {
            if node.height == 0 {
                self.entry(page, &item, walk)?;
                continue;
            }
            if start > node.start {
                walk.bounds.push(page.slice_ref(item.key));
            }
            let child = node.child(&item, start)?;
            let below = self.record(child.number)?;
            self.page(&below, child, walk)?;
        }
        Ok(())
    }

    fn entry(&mut self, page: &Bytes, item: &Item, walk: &mut Walk) -> Result<(), StoreError> {
        let entry = item.entry(|part| page.slice_ref(part))?;
        self.expiries ^= entry.expiry.map_or(0, |expiry| xxh3_64(&index_key(expiry, item.key)));
        let value = read_value(entry.value, |number| self.record(number))?;
        (walk.visit)(self, item.key, &value)?;
        let may_repeat = |key: &[u8]| match walk.order {
            Order::Positions => key.is_empty(),
            Order::KeysAndValues => key.len() == KEY_BYTES_MAX,
            Order::Keys | Order::KeysOrInsertion => false,
        };
        let next = (entry.key, if may_repeat(item.key) { value } else { Bytes::new() });
        let is_in_order = match (walk.order, &walk.last) {
            (Order::Positions, _) => item.key.is_empty(),
            (_, last) => last.as_ref().is_none_or(|last| *last < next),
        };
        let is_bound = |bound: Bytes| {
            let follows = |(last, _): &(Bytes, _)| *last < bound || *last == bound && may_repeat(last);
            walk.last.as_ref().is_some_and(follows) && bound <= next.0
        };
        if !is_in_order || !walk.bounds.drain(..).all(is_bound) {
            return Err(corrupt("a page", "its entries are not in order"));
        }
        walk.last = Some(next);
        Ok(())
    }

    fn record(&mut self, number: u32) -> Result<Bytes, StoreError> {
        if !self.seen.insert(number) {
            return Err(corrupt("a collection", format_args!("page {number} is used twice")));
        }
        let record = self.reader.get(&chunk_key(self.pages.id()?, number))?;
        self.seen_bytes += record.as_ref().map_or(0, |record| record.len() as u64);
        record.ok_or_else(|| corrupt("a collection", format_args!("page {number} is missing")))
    }
}
