//! Counted B+ tree: entries in order, found by key or by position.
//!
//! Each inner page contains the number of entries below each of its children. So finding a position
//! takes as many steps as finding a key. The division into pages depends only on the previous pages
//! and the change, so all replicas have the same pages.

use std::{mem, ops::Range};

use bytes::Bytes;

use super::{
    Records,
    items::{Items, SPAN_BYTES},
    page::{Child, Edge, Entry, PAGE_BYTES, Page},
    pages::Pages,
};
use crate::{Failure, codec::DecodeError, store::layout::damaged};

/// Size of the hash at the start of a key. Only some trees have such keys, for example the trees of
/// hashes and sets.
const HASH_BYTES: usize = 4;
/// Work of searching the root page, as a number of elements. Other pages count as records.
const SEARCH_ELEMENTS: u64 = 4;
/// Work of changing the root page, as a number of elements.
const CHANGE_ELEMENTS: u64 = 16;

#[derive(Debug, Clone, Copy)]
pub(super) enum At<'k> {
    /// The entry with this key, or the place for it.
    Key(&'k [u8]),
    /// The entry at this position, from 0.
    Entry(u64),
    /// The gap before the entry at this position, for a new entry.
    Gap(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Forward,
    Backward,
}

/// Callback for each entry. Returns false to stop.
pub(crate) type Visit<'v, R> = &'v mut dyn FnMut(&mut R, &Entry) -> Result<bool, Failure>;

/// Entries in order. The caller must pass the [`Pages`] of the collection to all methods.
#[derive(Debug)]
pub(super) struct Tree {
    root: Page,
    /// Whether the root is sorted even while it's the only page. If not, a single page keeps the
    /// order of insertion, as small hashes do in Redis.
    sorts_root: bool,
}

impl Tree {
    pub(super) fn decode(root: &Bytes, sorts_root: bool) -> Result<Tree, Failure> {
        let root = Page::decode(root.clone());
        Ok(Tree { root: root.map_err(|error: DecodeError| damaged("a root page", error))?, sorts_root })
    }

    pub(super) fn empty(sorts_root: bool) -> Tree {
        Tree { root: Page::default(), sorts_root }
    }

    /// Creates a tree from all of its entries at once, so that each page is written only once.
    /// Returns `None` if two entries have the same key.
    pub(super) fn build(
        records: &mut impl Records,
        pages: &mut Pages,
        pairs: Vec<(Bytes, Bytes)>,
        sorts_root: bool,
    ) -> Result<Option<Tree>, Failure> {
        let mut entries = Vec::with_capacity(pairs.len());
        for (key, value) in pairs {
            entries.push(Entry { key, value: pages.make_value(records, &value)? });
        }
        let as_given = Items::new(&entries);
        let in_order = sort(entries);
        // Elements of lists have empty keys, which may repeat.
        if in_order.windows(2).any(|pair| pair[0].key == pair[1].key && !pair[0].key.is_empty()) {
            return Ok(None);
        }
        let is_sorted = sorts_root || as_given.bytes() > PAGE_BYTES;
        let mut root = Page::Leaf(if is_sorted { Items::new(&in_order) } else { as_given });
        while root.bytes() > PAGE_BYTES {
            root = Page::Inner(Items::new(&pages.store_all(records, &root.into_full_pages())?));
        }
        Ok(Some(Tree { root, sorts_root }))
    }

    pub(super) fn encode(&self) -> Bytes {
        self.root.encode()
    }

    pub(super) fn len(&self) -> u64 {
        self.root.len()
    }

    /// Approximate memory of the decoded root, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let items = match &self.root {
            Page::Leaf(entries) => entries.len(),
            Page::Inner(children) => children.len(),
        };
        items * SPAN_BYTES
    }

    /// Whether the root is the only page.
    pub(super) fn is_single(&self) -> bool {
        matches!(self.root, Page::Leaf(_))
    }

    pub(super) fn get(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        at: At,
    ) -> Result<Option<Entry>, Failure> {
        records.spend_on_elements(SEARCH_ELEMENTS)?;
        let (mut at, mut below) = (at, None);
        loop {
            let page = below.as_ref().unwrap_or(&self.root);
            match page {
                Page::Leaf(entries) => {
                    let found = find(entries, at, self.sorts_root || below.is_some());
                    return Ok(found.ok().map(|at| entries.get(at)));
                }
                Page::Inner(children) => {
                    let (child, inside) = descend(children, at);
                    at = inside;
                    below = Some(pages.load(records, &children.get(child))?);
                }
            }
        }
    }

    /// Returns the entry at a position, which must be below the length. A missing entry is an
    /// error: either pages are damaged, or a write has changed them during this read. In the second
    /// case, the server repeats the read.
    pub(super) fn nth(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        number: u64,
    ) -> Result<Entry, Failure> {
        let entry = self.get(records, pages, At::Entry(number))?;
        Ok(entry.ok_or_else(|| damaged("a collection", format_args!("element {number} is missing")))?)
    }

    /// Number of entries before a key. The tree must be sorted.
    pub(super) fn rank(&self, records: &mut impl Records, pages: &Pages, key: &[u8]) -> Result<u64, Failure> {
        self.rank_behind(records, pages, 0, key)
    }

    /// Number of entries whose keys, without their first `prefix_bytes`, are below `key`. The tree
    /// must be sorted by this part of the keys.
    pub(super) fn rank_behind(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        prefix_bytes: usize,
        key: &[u8],
    ) -> Result<u64, Failure> {
        records.spend_on_elements(SEARCH_ELEMENTS)?;
        let is_before = |other: &[u8]| other.get(prefix_bytes..).unwrap_or_default() < key;
        let (mut before, mut below) = (0, None);
        loop {
            let page = below.as_ref().unwrap_or(&self.root);
            match page {
                Page::Leaf(entries) => {
                    return Ok(before + entries.partition_point(is_before) as u64);
                }
                Page::Inner(children) => {
                    let child = children.partition_point(is_before).saturating_sub(1);
                    before += children.lengths().take(child).sum::<u64>();
                    below = Some(pages.load(records, &children.get(child))?);
                }
            }
        }
    }

    /// Skips the first `skip` entries in a direction, and visits the others until `visit` returns
    /// false.
    pub(super) fn visit<R: Records>(
        &self,
        records: &mut R,
        pages: &Pages,
        mut skip: u64,
        direction: Direction,
        visit: Visit<R>,
    ) -> Result<(), Failure> {
        records.spend_on_elements(SEARCH_ELEMENTS)?;
        walk(records, pages, &self.root, &mut skip, direction, visit).map(drop)
    }

    /// Visits about `count` entries from a cursor on. Returns the next cursor, or 0 at the end. The
    /// keys must begin with hashes.
    ///
    /// A cursor is a hash, so it stays valid while entries come and go. Entries with the same hash
    /// are visited together.
    pub(super) fn scan<R: Records>(
        &self,
        records: &mut R,
        pages: &Pages,
        cursor: u64,
        count: u64,
        visit: Visit<R>,
    ) -> Result<u64, Failure> {
        let Ok(from) = u32::try_from(cursor) else { return Ok(0) };
        let skip = self.rank(records, pages, &from.to_be_bytes())?;
        let (mut seen, mut last, mut next) = (0, None, 0);
        self.visit(records, pages, skip, Direction::Forward, &mut |records, entry| {
            let hash = entry.key.first_chunk::<HASH_BYTES>().map(|hash| u32::from_be_bytes(*hash));
            if seen >= count && last != hash {
                next = hash.map_or(0, u64::from);
                return Ok(false);
            }
            (seen, last) = (seen + 1, hash);
            visit(records, entry)
        })?;
        Ok(next)
    }

    /// Replaces the entry at this place, or inserts one. Returns whether an entry was replaced.
    pub(super) fn put(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        at: At,
        key: Bytes,
        value: &Bytes,
    ) -> Result<bool, Failure> {
        let value = pages.make_value(records, value)?;
        let old = self.edit(records, pages, at, Some(Entry { key, value }))?;
        if let Some(old) = &old {
            pages.take_value(records, &old.value)?;
        }
        Ok(old.is_some())
    }

    /// Removes the entry at this place. Returns its key and its value.
    pub(super) fn remove(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        at: At,
    ) -> Result<Option<(Bytes, Bytes)>, Failure> {
        let Some(old) = self.edit(records, pages, at, None)? else { return Ok(None) };
        Ok(Some((old.key, pages.take_value(records, &old.value)?)))
    }

    /// Removes the entries at these positions. The work grows with the number of their pages.
    pub(super) fn cut(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        range: Range<u64>,
    ) -> Result<(), Failure> {
        cut(records, pages, &mut self.root, range)?;
        // Even a removal can enlarge the root: the new first key of a child may be longer.
        self.fit_root(records, pages, Edge::Inside)
    }

    /// Replaces or inserts the entry at this place, or removes it if `new` is `None`. Returns the
    /// old entry, whose value the caller must free.
    fn edit(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        at: At,
        mut new: Option<Entry>,
    ) -> Result<Option<Entry>, Failure> {
        records.spend_on_elements(CHANGE_ELEMENTS)?;
        let (old, edge) = change(records, pages, &mut self.root, at, &mut new, self.sorts_root)?;
        self.fit_root(records, pages, edge)?;
        Ok(old)
    }

    /// Adds or removes levels after a change, until the root fits into a page and has no single
    /// child. So the next edit finds nothing to mend, and writes no page unless it changes an
    /// entry.
    fn fit_root(
        &mut self,
        records: &mut impl Records,
        pages: &mut Pages,
        mut edge: Edge,
    ) -> Result<(), Failure> {
        let mut root = mem::take(&mut self.root);
        while root.bytes() > PAGE_BYTES {
            if let Page::Leaf(entries) = &mut root
                && !self.sorts_root
            {
                *entries = Items::new(&sort(entries.iter().collect()));
                edge = Edge::Inside;
            }
            let mut parts = root.split(edge);
            parts.insert(0, root);
            root = Page::Inner(Items::new(&pages.store_all(records, &parts)?));
        }
        self.root = lower(records, pages, root)?;
        Ok(())
    }
}

/// Returns the part of a key after its hash.
pub(super) fn without_hash(key: &Bytes) -> Result<Bytes, Failure> {
    if key.len() < HASH_BYTES {
        return Err(damaged("a member", "its hash is missing").into());
    }
    Ok(key.slice(HASH_BYTES..))
}

fn sort(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.sort_by(|one, other| one.key.cmp(&other.key));
    entries
}

/// Replaces a root that has a single child with the child, and an inner root without children with
/// an empty leaf.
fn lower(records: &mut impl Records, pages: &mut Pages, mut root: Page) -> Result<Page, Failure> {
    loop {
        match &root {
            Page::Inner(_) if root.is_empty() => root = Page::default(),
            Page::Inner(children) if children.len() == 1 => {
                let child = children.get(0);
                root = pages.load(records, &child)?;
                pages.release(records, child.page)?;
            }
            _ => return Ok(root),
        }
    }
}

/// Finds an entry in a leaf, and returns its index. `Err` contains the index for inserting a
/// missing entry.
fn find(entries: &Items<Entry>, at: At, is_sorted: bool) -> Result<usize, usize> {
    match at {
        At::Key(key) if is_sorted => match entries.partition_point(|other| other < key) {
            index if index < entries.len() && entries.key(index) == key => Ok(index),
            index => Err(index),
        },
        At::Key(key) => (0..entries.len()).find(|&index| entries.key(index) == key).ok_or(entries.len()),
        At::Entry(number) if number < entries.len() as u64 => Ok(number as usize),
        At::Entry(_) => Err(entries.len()),
        At::Gap(number) => Err((number as usize).min(entries.len())),
    }
}

/// Finds the child that contains a place. Returns the child's index, and the place within the
/// child.
fn descend<'k>(children: &Items<Child>, at: At<'k>) -> (usize, At<'k>) {
    let last = children.len() - 1;
    let (mut number, is_gap) = match at {
        At::Key(key) => {
            let after = children.partition_point(|first_key| first_key <= key);
            return (after.saturating_sub(1), at);
        }
        At::Entry(number) => (number, false),
        At::Gap(number) => (number, true),
    };
    let place = |number| if is_gap { At::Gap(number) } else { At::Entry(number) };
    for (index, len) in children.lengths().enumerate() {
        if number < len || is_gap && number == len || index == last {
            return (index, place(number));
        }
        number -= len;
    }
    unreachable!("the last child has all places that are left")
}

fn change(
    records: &mut impl Records,
    pages: &mut Pages,
    page: &mut Page,
    at: At,
    new: &mut Option<Entry>,
    is_sorted: bool,
) -> Result<(Option<Entry>, Edge), Failure> {
    match page {
        Page::Leaf(entries) => Ok(match (find(entries, at, is_sorted), new.take()) {
            (Ok(at), new) => {
                let old = entries.get(at);
                entries.splice(at..at + 1, new.as_slice());
                (Some(old), Edge::Inside)
            }
            (Err(at), Some(new)) => {
                let edge = match at {
                    _ if at == entries.len() => Edge::Last,
                    0 => Edge::First,
                    _ => Edge::Inside,
                };
                entries.insert(at, &new);
                (None, edge)
            }
            (Err(_), None) => (None, Edge::Inside),
        }),
        Page::Inner(children) => {
            let (index, inside) = descend(children, at);
            let mut child = pages.load(records, &children.get(index))?;
            let removes = new.is_none();
            let (old, edge) = change(records, pages, &mut child, inside, new, true)?;
            if removes && old.is_none() {
                return Ok((None, edge));
            }
            let edge = match edge {
                Edge::First if index > 0 => Edge::Inside,
                Edge::Last if index + 1 < children.len() => Edge::Inside,
                edge => edge,
            };
            pages.update(records, children, index, child, edge)?;
            Ok((old, edge))
        }
    }
}

/// Visits the entries below a page. Returns false if `visit` has stopped.
fn walk<R: Records>(
    records: &mut R,
    pages: &Pages,
    page: &Page,
    skip: &mut u64,
    direction: Direction,
    visit: Visit<R>,
) -> Result<bool, Failure> {
    let turn = |index: usize, len: usize| match direction {
        Direction::Forward => index,
        Direction::Backward => len - 1 - index,
    };
    match page {
        Page::Leaf(entries) => {
            for index in *skip as usize..entries.len() {
                records.spend_on_elements(1)?;
                if !visit(records, &entries.get(turn(index, entries.len())))? {
                    return Ok(false);
                }
            }
            *skip = 0;
        }
        Page::Inner(children) => {
            for index in 0..children.len() {
                let child = children.get(turn(index, children.len()));
                if *skip >= child.len {
                    *skip -= child.len;
                    continue;
                }
                let below = pages.load(records, &child)?;
                if !walk(records, pages, &below, skip, direction, visit)? {
                    return Ok(false);
                }
            }
        }
    }
    Ok(true)
}

fn cut(
    records: &mut impl Records,
    pages: &mut Pages,
    page: &mut Page,
    range: Range<u64>,
) -> Result<(), Failure> {
    let mut end = page.len();
    match page {
        Page::Leaf(entries) => {
            let range = range.start as usize..range.end as usize;
            for index in range.clone() {
                pages.free_value(records, &entries.get(index).value)?;
            }
            entries.splice(range, &[]);
        }
        Page::Inner(children) => {
            // The loop runs backward, because `update` may remove this child, or merge it with its
            // right neighbor.
            for index in (0..children.len()).rev() {
                let child = children.get(index);
                let start = end - child.len;
                let inside = range.start.max(start)..range.end.min(end);
                if !inside.is_empty() {
                    let mut below = pages.load(records, &child)?;
                    cut(records, pages, &mut below, inside.start - start..inside.end - start)?;
                    pages.update(records, children, index, below, Edge::Inside)?;
                }
                end = start;
            }
        }
    }
    Ok(())
}
