//! A counted B+ tree, which supports lookups by key and by position.
//!
//! Inner pages store the entry count of each child, so both kinds of lookup cost the same. Page
//! splits and merges are deterministic, so all replicas have identical pages.

mod build;
mod compare;
mod cursor;
mod edit;
mod leaves;

use std::ops::{Deref, Range};

use bytes::Bytes;

pub(crate) use self::cursor::Cursor;
pub(super) use self::{
    build::{Builder, SORT_ELEMENTS, Sorter},
    edit::Patch,
};
use super::{
    Record, Records,
    page::{At, Contents, EMPTY_LEAF, Entry, HASH_BYTES, Item, Node, Value, items},
    pages::Pages,
    walk_ahead::WalkAhead,
};
use crate::{Failure, StoreError, store::layout::corrupt};

/// Work of searching the root page, as a number of elements. Other pages count as records.
const SEARCH_ELEMENTS: u64 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Forward,
    Backward,
}

/// Callback for each entry. Returns false to stop.
pub(crate) type Visit<'v, R> = &'v mut dyn FnMut(&mut R, &Entry) -> Result<bool, Failure>;

/// Like [`Visit`], for the item of an entry and its position. Also gets the leaf, if entries may be
/// slices of it.
type VisitItem<'v, R> = &'v mut dyn FnMut(&mut R, &Item, u64, Option<&Bytes>) -> Result<bool, Failure>;

/// The entries that a walk visits.
#[derive(Debug, Clone, Copy)]
enum Walk<'k> {
    /// Forward from this place.
    From(At<'k>),
    /// Backward from the entry before this position.
    Before(u64),
}

/// Entries in order. The caller must pass the [`Pages`] of the collection to all methods.
///
/// Even if pages are corrupt, no method returns a position above the length, and none misses an
/// entry at a lower position without an error.
#[derive(Debug, Clone)]
pub(super) struct Tree {
    /// The root page. It's never empty.
    root: Root,
    len: u64,
    /// Whether the root is sorted even while it's the only page. If not, a single page keeps the
    /// order of insertion, as small hashes do in Redis, and may be larger if it's compact.
    sorts_root: bool,
    /// Whether leaves may grow to [`WIDE_PAGE_BYTES`](super::page::WIDE_PAGE_BYTES).
    is_wide: bool,
}

#[derive(Debug, Clone)]
enum Root {
    /// A slice of the head record. No entry may share it, because a reply would then keep the
    /// memory of a whole batch in use.
    Stored(Bytes),
    /// A copy, which further changes splice in place.
    Changed(Vec<u8>),
}

/// An entry's value and the location of its end. Any change to the tree invalidates the location.
#[derive(Debug)]
pub(super) struct Located {
    pub(super) value: Value,
    leaf: Node,
    end: usize,
}

impl Tree {
    pub(super) fn open(root: &Bytes, sorts_root: bool) -> Result<Tree, Failure> {
        Ok(Tree {
            len: Node::of_root(root)?.len,
            root: Root::Stored(root.clone()),
            sorts_root,
            is_wide: false,
        })
    }

    /// Opens a tree whose root is sorted. Any such tree can become wide, but not the reverse.
    pub(super) fn open_sorted(root: &Bytes, is_wide: bool) -> Result<Tree, StoreError> {
        Ok(Tree {
            len: Node::of_root(root)?.len,
            root: Root::Stored(root.clone()),
            sorts_root: true,
            is_wide,
        })
    }

    pub(super) fn empty(sorts_root: bool) -> Tree {
        Tree { root: Root::EMPTY, len: 0, sorts_root, is_wide: false }
    }

    /// Returns the root page, for the head record.
    pub(super) fn close(self) -> Bytes {
        match self.root {
            Root::Stored(page) => page,
            Root::Changed(page) => page.into(),
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Approximate memory of the open tree, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.root.len()
    }

    /// Whether the root is the only page.
    pub(super) fn is_single(&self) -> bool {
        self.root().height == 0
    }

    pub(super) fn get(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        at: At,
    ) -> Result<Option<Entry>, Failure> {
        let (_, entry) = self.search(records, pages, at, |_, item| item.entry(Bytes::copy_from_slice))?;
        Ok(entry.transpose()?)
    }

    /// Like [`Tree::get`], but doesn't copy the entry's key.
    pub(super) fn contents(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        at: At,
    ) -> Result<Option<Contents>, Failure> {
        let (_, found) = self.search(records, pages, at, |_, item| item.contents(Bytes::copy_from_slice))?;
        Ok(found.transpose()?)
    }

    /// Like [`Tree::get`], but returns only the entry's value.
    pub(super) fn value(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        at: At,
    ) -> Result<Option<Bytes>, Failure> {
        let found = self.locate(records, pages, at)?;
        found.map(|found| pages.read_value(records, found.value)).transpose()
    }

    /// Finds the value of an entry, for [`Tree::overwrite`].
    pub(super) fn locate(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        at: At,
    ) -> Result<Option<Located>, Failure> {
        let (_, found) = self.search(records, pages, at, |leaf, item| {
            let contents = item.contents(Bytes::copy_from_slice);
            contents.map(|contents| Located { value: contents.value, leaf, end: item.range.end })
        })?;
        Ok(found.transpose()?)
    }

    /// Returns the entry at a position, which must be below the length.
    pub(super) fn nth(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        number: u64,
    ) -> Result<Entry, Failure> {
        let entry = self.get(records, pages, At::Entry(number))?;
        Ok(entry.ok_or_else(|| corrupt("a collection", format_args!("element {number} is missing")))?)
    }

    /// Returns the position and the value of an entry that must exist.
    pub(super) fn expect(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        at: At,
    ) -> Result<(u64, Value), Failure> {
        let (position, found) =
            self.search(records, pages, at, |_, item| item.contents(Bytes::copy_from_slice))?;
        Ok((position, found.ok_or_else(|| corrupt("a collection", "an entry is missing"))??.value))
    }

    /// Number of entries before a key. The tree must be sorted.
    pub(super) fn rank(&self, records: &mut impl Records, pages: &Pages, key: &[u8]) -> Result<u64, Failure> {
        self.position(records, pages, At::Bound { skip: 0, key })
    }

    /// Returns the highest key below this one. The tree must be sorted.
    pub(super) fn key_before(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        key: &[u8],
    ) -> Result<Option<Bytes>, Failure> {
        let at = At::Bound { skip: 0, key };
        let node = self.leaf_of(records, pages, at)?;
        let leaf = self.read(records, pages, node)?;
        let Some(last) = node.find(&leaf, at, true)?.0.checked_sub(1) else { return Ok(None) };
        if let (_, Ok(item)) = node.find(&leaf, At::Entry(last), true)? {
            return Ok(Some(Bytes::copy_from_slice(item.key)));
        }
        // The entry ends the previous leaf.
        Ok(Some(self.nth(records, pages, last)?.key))
    }

    /// Number of entries before a place.
    pub(super) fn position(&self, records: &mut impl Records, pages: &Pages, at: At) -> Result<u64, Failure> {
        Ok(self.search(records, pages, at, |_, _| ())?.0)
    }

    /// Returns the position of a place. If it has an entry, also returns the result of `look` for
    /// the entry's leaf and item.
    fn search<T>(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        at: At,
        look: impl FnOnce(Node, Item) -> T,
    ) -> Result<(u64, Option<T>), Failure> {
        let node = self.leaf_of(records, pages, at)?;
        let leaf = self.read(records, pages, node)?;
        let (position, found) = node.find(&leaf, at, self.is_sorted())?;
        Ok((position, found.ok().map(|item| look(node, item))))
    }

    /// Descends to the leaf that contains a place, and counts the work of a search.
    #[inline(always)]
    fn leaf_of(&self, records: &mut impl Records, pages: &Pages, at: At) -> Result<Node, Failure> {
        records.spend_on_elements(SEARCH_ELEMENTS + self.unsorted_elements())?;
        let mut node = self.root();
        while node.height > 0 {
            (node, _) = node.descend(&self.read(records, pages, node)?, at)?;
        }
        Ok(node)
    }

    /// Returns the entries whose keys are wanted. The root must be the only page.
    pub(super) fn select(
        &self,
        records: &mut impl Records,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<Entry>, Failure> {
        records.spend_on_elements(SEARCH_ELEMENTS + self.len / 2)?;
        let wanted = items(&self.root).map_while(Result::ok).filter(|item| is_wanted(item.key));
        Ok(wanted.map(|item| item.entry(Bytes::copy_from_slice)).collect::<Result<_, _>>()?)
    }

    /// Skips the first `skip` entries in a direction, and visits the others until `visit` returns
    /// false.
    pub(super) fn visit<R: Records>(
        &self,
        records: &mut R,
        pages: &Pages,
        skip: u64,
        direction: Direction,
        visit: Visit<R>,
    ) -> Result<(), Failure> {
        let walk = match direction {
            Direction::Forward => Walk::From(At::Entry(skip)),
            Direction::Backward => Walk::Before(self.len.saturating_sub(skip)),
        };
        self.visit_entries(records, pages, walk, visit).map(drop)
    }

    /// Visits the entries from a key on until `visit` returns false. Returns the [`Tree::rank`] of
    /// the key. The tree must be sorted.
    pub(super) fn visit_from<R: Records>(
        &self,
        records: &mut R,
        pages: &Pages,
        key: &[u8],
        visit: Visit<R>,
    ) -> Result<u64, Failure> {
        let first = self.visit_entries(records, pages, Walk::From(At::Bound { skip: 0, key }), visit)?;
        Ok(first.unwrap_or(self.len))
    }

    /// Visits the entries from a place on, and lends out keys and values, which must all be short.
    pub(super) fn visit_short(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        at: At,
        visit: &mut impl FnMut(&[u8], &[u8]) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        records.spend_on_elements(SEARCH_ELEMENTS)?;
        let ahead = &mut WalkAhead::new(records, pages, Direction::Forward);
        self.walk_short(records, pages, self.root(), at, ahead, visit).map(drop)
    }

    /// Like [`Tree::walk`], but inlines `visit` and charges once per page, because searches spend
    /// most of their time in this loop.
    fn walk_short(
        &self,
        records: &mut impl Records,
        pages: &Pages,
        node: Node,
        at: At,
        ahead: &mut WalkAhead,
        visit: &mut impl FnMut(&[u8], &[u8]) -> Result<bool, Failure>,
    ) -> Result<bool, Failure> {
        let page = Bytes::from(self.read(records, pages, node)?);
        node.check_len(&page)?;
        let mut items = node.items_from(&page, at)?;
        let mut visited = 0;
        let mut goes_on = true;
        while goes_on && let Some(item) = items.next() {
            let (item, position) = item?;
            visited += 1;
            if node.height == 0 {
                goes_on = visit(item.key, item.short_value()?)?;
                continue;
            }
            let child = node.child(&item, position)?;
            goes_on = self.walk_short(records, pages, child, at, ahead, visit)?;
            if goes_on {
                ahead.after_child(records, node, &page, child);
            }
        }
        records.spend_on_elements(visited).map(|()| goes_on)
    }

    /// Returns the lengths of the values at these positions, in bytes. Reads no long value.
    pub(super) fn value_lens<R: Records>(
        &self,
        records: &mut R,
        pages: &Pages,
        positions: Range<u64>,
    ) -> Result<Vec<u64>, Failure> {
        let mut lens =
            Vec::with_capacity(positions.end.min(self.len).saturating_sub(positions.start) as usize);
        if !positions.is_empty() {
            records.spend_on_elements(SEARCH_ELEMENTS)?;
            let visit: VisitItem<R> = &mut |_, item, position, _| {
                lens.push(item.value_len()? as u64);
                Ok(position + 1 < positions.end)
            };
            let ahead = &mut WalkAhead::new(records, pages, Direction::Forward).over(positions.clone());
            self.walk(records, pages, self.root(), Walk::From(At::Entry(positions.start)), ahead, visit)?;
        }
        Ok(lens)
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
        let mut seen = 0;
        let mut last = None;
        let mut next = 0;
        self.visit_from(records, pages, &from.to_be_bytes(), &mut |records, entry| {
            let hash = entry.key.first_chunk::<HASH_BYTES>().map(|hash| u32::from_be_bytes(*hash));
            if seen >= count && last != hash {
                next = hash.map_or(0, u64::from);
                return Ok(false);
            }
            seen += 1;
            last = hash;
            visit(records, entry)
        })?;
        Ok(next)
    }

    /// Returns the position of the first entry that was visited.
    fn visit_entries<R: Records>(
        &self,
        records: &mut R,
        pages: &Pages,
        walk: Walk,
        visit: Visit<R>,
    ) -> Result<Option<u64>, Failure> {
        records.spend_on_elements(SEARCH_ELEMENTS)?;
        let mut first = None;
        let visit: VisitItem<R> = &mut |records, item, position, shared| {
            first.get_or_insert(position);
            let own = |part: &[u8]| {
                shared.map_or_else(|| Bytes::copy_from_slice(part), |page| page.slice_ref(part))
            };
            visit(records, &item.entry(own)?)
        };
        let direction = if matches!(walk, Walk::From(_)) { Direction::Forward } else { Direction::Backward };
        let ahead = &mut WalkAhead::new(records, pages, direction);
        self.walk(records, pages, self.root(), walk, ahead, visit)?;
        Ok(first)
    }

    /// Visits the entries at or below a page. Returns false if `visit` has stopped.
    fn walk<R: Records>(
        &self,
        records: &mut R,
        pages: &Pages,
        node: Node,
        walk: Walk,
        ahead: &mut WalkAhead,
        visit: VisitItem<R>,
    ) -> Result<bool, Failure> {
        let page = Bytes::from(self.read(records, pages, node)?);
        let shared = records.may_share(page.len()).then_some(&page);
        let mut goes_on = |item: &Item, position: u64| -> Result<bool, Failure> {
            if node.height > 0 {
                let child = node.child(item, position)?;
                let goes_on = self.walk(records, pages, child, walk, ahead, visit)?;
                if goes_on {
                    ahead.after_child(records, node, &page, child);
                }
                return Ok(goes_on);
            }
            records.spend_on_elements(1)?;
            if item.is_long() {
                return ahead.long_value(records, node, &page, position, |records| {
                    visit(records, item, position, shared)
                });
            }
            visit(records, item, position, shared)
        };
        match walk {
            Walk::From(at) => {
                node.check_len(&page)?;
                for item in node.items_from(&page, at)? {
                    let (item, position) = item?;
                    if !goes_on(&item, position)? {
                        return Ok(false);
                    }
                }
            }
            Walk::Before(end) => {
                for (item, position) in node.items(&page)?.iter().rev() {
                    if *position < end && !goes_on(item, *position)? {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    fn root(&self) -> Node {
        Node { number: Node::ROOT, height: self.root[0], start: 0, len: self.len }
    }

    /// Additional work of a search in a root that isn't sorted, in elements. Such a root may have
    /// more entries than other pages, and a search for a missing key reads all of them.
    fn unsorted_elements(&self) -> u64 {
        if self.is_sorted() { 0 } else { self.len / 8 }
    }

    fn is_sorted(&self) -> bool {
        self.sorts_root || !self.is_single()
    }

    fn read<'r>(
        &'r self,
        records: &'r mut impl Records,
        pages: &Pages,
        node: Node,
    ) -> Result<Record<'r>, Failure> {
        let page = match node.number {
            Node::ROOT => Record::Borrowed(&self.root),
            number => pages.read_page(records, number)?,
        };
        node.check_height(&page)?;
        Ok(page)
    }
}

impl Root {
    const EMPTY: Root = Root::Stored(Bytes::from_static(EMPTY_LEAF));
}

impl Deref for Root {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Root::Stored(page) => page,
            Root::Changed(page) => page,
        }
    }
}

/// Returns the part of a key after its hash.
pub(super) fn without_hash(key: &Bytes) -> Result<Bytes, Failure> {
    if key.len() < HASH_BYTES {
        return Err(corrupt("a member", "its hash is missing").into());
    }
    Ok(key.slice(HASH_BYTES..))
}
