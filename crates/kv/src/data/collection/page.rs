//! B+ tree pages. The format is described under "Keys of the state store" in
//! `docs/internals/formats.md`.
//!
//! A page is a height byte followed by items, and is searched linearly in its encoded form. Every
//! item access is bounds-checked, so a corrupt page can't cause a panic.

mod search;

use std::{iter, ops::Range};

use bytes::{BufMut, Bytes};

use self::search::count;
pub(super) use self::search::{At, compare};
use super::member::LONG_BYTES;
use crate::{
    ClusterTime, Failure, StoreError,
    store::layout::{TREE_PAGE_BYTES_MAX, corrupt},
};

/// Maximum size of a page's items: a larger page is split. A page below a quarter of this size is
/// merged with its right neighbor, if both together have at most three quarters of it.
pub(super) const PAGE_BYTES: usize = TREE_PAGE_BYTES_MAX - HEIGHT_BYTES;
/// Maximum length of a key that has a value. Only keys of this length, and the empty keys of a
/// list, may repeat.
pub(super) const KEY_BYTES_MAX: usize = 248;
/// Maximum length of a value in a leaf. Longer values are stored in pages of their own.
pub(super) const SHORT_BYTES_MAX: usize = 256;
/// Size of the height, which begins a page.
pub(super) const HEIGHT_BYTES: usize = 1;
/// Size of the number of entries, which ends the item of a child.
pub(super) const LEN_BYTES: usize = 6;
/// Size of the key's length and the value's form, which begin an item.
const HEADER_BYTES: usize = 3;
// A change adds one item to a page. If no item exceeds half of a page, one split is enough.
const _: () = assert!(2 * (HEADER_BYTES + KEY_BYTES_MAX + SHORT_BYTES_MAX) <= PAGE_BYTES);

/// [`PAGE_BYTES`] and [`SHORT_BYTES_MAX`] for the leaves of a *wide* tree. Documents are often read
/// or replaced whole, so they should have no more records than a string of the same length.
pub(super) const WIDE_PAGE_BYTES: usize = 4095;
pub(super) const WIDE_SHORT_BYTES_MAX: usize = 1792;
const _: () = assert!(2 * (HEADER_BYTES + KEY_BYTES_MAX + WIDE_SHORT_BYTES_MAX) <= WIDE_PAGE_BYTES);

/// Size of the hash at the start of a key. Only some trees have such keys, for example the trees of
/// hashes and sets.
pub(super) const HASH_BYTES: usize = 4;
/// Size of an expiry, which ends the item of a field that has one.
pub(super) const EXPIRY_BYTES: usize = 8;
const _: () =
    assert!(2 * (HEADER_BYTES + HASH_BYTES + LONG_BYTES + SHORT_BYTES_MAX + EXPIRY_BYTES) <= PAGE_BYTES);

/// Maximum length of the members and values of a *compact* hash or set. Redis keeps such a
/// collection in a single array, and applications rely on its order and on a scan in one call.
pub(super) const COMPACT_BYTES_MAX: usize = 64;
/// Maximum number of compact entries that stay in the root, and so in the order of insertion.
const COMPACT_ENTRIES_MAX: usize = 128;

pub(super) const EMPTY_LEAF: &[u8] = &[0];
/// Maximum height of a page. It bounds all recursion. Higher first bytes are other kinds of pages.
const HEIGHT_MAX: u8 = 127;

/// Bits of an item's form that contain the length of its value. The others are flags.
const FORM_LENGTH: u16 = 0x0fff;
/// Flag of an entry whose value is in pages of its own.
const FORM_LONG: u16 = 0x8000;
/// Flag of an entry with an expiry.
const FORM_EXPIRY: u16 = 0x4000;

/// Entry of a tree, such as an element of a collection. In a list, keys are empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(super) key: Bytes,
    pub(super) value: Value,
    /// Cluster time at which the field of a hash expires.
    pub(crate) expiry: Option<ClusterTime>,
}

/// An [`Entry`] without its key, for a caller that knows the key.
#[derive(Debug)]
pub(super) struct Contents {
    pub(super) value: Value,
    pub(super) expiry: Option<ClusterTime>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Value {
    /// Stored in the leaf.
    Short(Bytes),
    /// Stored in a linked list of its own pages, which begins with `page`.
    Long { len: u32, page: u32 },
}

/// A page, as its parent describes it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Node {
    /// Number of the page, or [`Node::ROOT`].
    pub(super) number: u32,
    /// Number of levels below the page: 0 for a leaf.
    pub(super) height: u8,
    /// Position in the whole tree of the first entry at or below the page.
    pub(super) start: u64,
    /// Number of entries at or below the page.
    pub(super) len: u64,
}

/// Entry of a leaf, or child of an inner page.
///
/// The key of a child is a bound: no entry below the child has a lower key, and no entry before it
/// has a higher one. The key of a page's first child has no meaning.
#[derive(Debug, Clone)]
pub(super) struct Item<'p> {
    /// Place of the item in its page.
    pub(super) range: Range<usize>,
    pub(super) key: &'p [u8],
    flags: u16,
    value: &'p [u8],
}

/// Place of a new entry: at an end of the whole tree, or anywhere else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Edge {
    First,
    Last,
    Inside,
}

/// Contents for a new page, and the key and the number of entries for its parent.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) key: Vec<u8>,
    pub(super) page: Vec<u8>,
    pub(super) len: u64,
}

/// A page corruption error. Unlike [`StoreError`], it is cheap enough for the hot item loops.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    Malformed,
    /// The page's height or entry count doesn't match its parent.
    Misdescribed,
}

impl Node {
    /// Number that stands for the root page, which is in the head record.
    pub(super) const ROOT: u32 = 0;

    /// Describes a root page, and checks the bounds of its items.
    pub(super) fn of_root(page: &[u8]) -> Result<Node, Fault> {
        let height = *page.first().filter(|height| **height <= HEIGHT_MAX).ok_or(Fault::Malformed)?;
        Ok(Node { number: Node::ROOT, height, start: 0, len: count(page)? })
    }

    /// Position after the last entry at or below the page.
    pub(super) fn end(self) -> u64 {
        self.start + self.len
    }

    /// Checks the page's height byte. Heights strictly decrease along a path, so corruption can't
    /// send a search into a cycle.
    pub(super) fn check_height(self, page: &[u8]) -> Result<(), Fault> {
        if page.first() == Some(&self.height) { Ok(()) } else { Err(Fault::Misdescribed) }
    }

    /// Checks that this node's page has as many entries as its parent says.
    pub(super) fn check_len(self, page: &[u8]) -> Result<(), Fault> {
        if count(page)? == self.len { Ok(()) } else { Err(Fault::Misdescribed) }
    }

    /// Returns all items of this node's page, each with the position of its first entry.
    pub(super) fn items(self, page: &[u8]) -> Result<Vec<(Item<'_>, u64)>, Fault> {
        self.check_len(page)?;
        let mut all = Vec::with_capacity(page.len() / 12);
        let mut next = self.start;
        for item in items(page) {
            let item = item?;
            let start = next;
            next += item.len(self.height)?;
            all.push((item, start));
        }
        Ok(all)
    }

    /// Describes a child of this inner node. `start` is the position of the child's first entry.
    pub(super) fn child(self, item: &Item, start: u64) -> Result<Node, Fault> {
        let (number, len) = item.child()?;
        Ok(Node { number, height: self.height - 1, start, len })
    }
}

impl Value {
    /// Length in bytes.
    pub(super) fn len(&self) -> usize {
        match self {
            Value::Short(bytes) => bytes.len(),
            Value::Long { len, .. } => *len as usize,
        }
    }
}

impl Entry {
    /// Whether the entry of a hash or set is compact: see [`COMPACT_BYTES_MAX`].
    pub(super) fn is_compact(&self) -> bool {
        matches!(&self.value, Value::Short(value) if is_compact(&self.key, value))
    }
}

fn is_compact(key: &[u8], value: &[u8]) -> bool {
    key.len() <= HASH_BYTES + COMPACT_BYTES_MAX && value.len() <= COMPACT_BYTES_MAX
}

impl Item<'_> {
    /// Converts an item of a leaf. `own` copies or shares a part of the page.
    pub(super) fn entry(&self, own: impl Fn(&[u8]) -> Bytes) -> Result<Entry, Fault> {
        let Contents { value, expiry } = self.contents(&own)?;
        Ok(Entry { key: own(self.key), value, expiry })
    }

    /// Like [`Item::entry`], without the key.
    pub(super) fn contents(&self, own: impl Fn(&[u8]) -> Bytes) -> Result<Contents, Fault> {
        let (value, expiry) = self.value_and_expiry()?;
        let value = match (self.flags & !FORM_EXPIRY, value.as_chunks()) {
            (0, _) => Value::Short(own(value)),
            (FORM_LONG, (&[len, page], [])) => {
                Value::Long { len: u32::from_le_bytes(len), page: u32::from_le_bytes(page) }
            }
            _ => return Err(Fault::Malformed),
        };
        Ok(Contents { value, expiry })
    }

    /// Whether an entry's value is in pages of its own.
    #[inline]
    pub(super) fn is_long(&self) -> bool {
        self.flags & FORM_LONG != 0
    }

    /// The value of an entry that is neither long nor expiring.
    #[inline]
    pub(super) fn short_value(&self) -> Result<&[u8], Fault> {
        if self.flags == 0 { Ok(self.value) } else { Err(Fault::Malformed) }
    }

    /// Length of an entry's value in bytes.
    #[inline]
    pub(super) fn value_len(&self) -> Result<usize, Fault> {
        if self.flags == 0 {
            Ok(self.value.len())
        } else {
            Ok(self.contents(Bytes::copy_from_slice)?.value.len())
        }
    }

    #[inline]
    fn value_and_expiry(&self) -> Result<(&[u8], Option<ClusterTime>), Fault> {
        if self.flags & FORM_EXPIRY == 0 {
            return Ok((self.value, None));
        }
        let (value, expiry) = self.value.split_last_chunk().ok_or(Fault::Malformed)?;
        Ok((value, Some(ClusterTime(u64::from_le_bytes(*expiry)))))
    }

    /// Number of a child's page, and of the entries below it.
    #[inline]
    pub(super) fn child(&self) -> Result<(u32, u64), Fault> {
        let &[a, b, c, d, e, f, g, h, i, j] = self.value else { return Err(Fault::Malformed) };
        match u64::from_le_bytes([e, f, g, h, i, j, 0, 0]) {
            len @ 1.. if self.flags == 0 => Ok((u32::from_le_bytes([a, b, c, d]), len)),
            _ => Err(Fault::Malformed),
        }
    }

    /// Number of entries for which an item in a page of this height stands.
    #[inline]
    fn len(&self, height: u8) -> Result<u64, Fault> {
        if height == 0 { Ok(1) } else { Ok(self.child()?.1) }
    }
}

/// Iterates over the items of a page. The caller must stop at the first error.
pub(super) fn items(page: &[u8]) -> impl Iterator<Item = Result<Item<'_>, Fault>> {
    items_at(page, HEIGHT_BYTES)
}

/// Like [`items`], from the item at an offset on.
fn items_at(page: &[u8], mut next: usize) -> impl Iterator<Item = Result<Item<'_>, Fault>> {
    iter::from_fn(move || {
        (next < page.len()).then(|| item_at(page, next).inspect(|item| next = item.range.end))
    })
}

/// Returns the item that begins at an offset of a page.
#[inline]
pub(super) fn item_at(page: &[u8], start: usize) -> Result<Item<'_>, Fault> {
    let Some([key_len, low, high, rest @ ..]) = page.get(start..) else { return Err(Fault::Malformed) };
    let key_len = usize::from(*key_len);
    let form = u16::from_le_bytes([*low, *high]);
    let len = key_len + usize::from(form & FORM_LENGTH);
    let (key, value) = rest.get(..len).ok_or(Fault::Malformed)?.split_at(key_len);
    Ok(Item { range: start..start + HEADER_BYTES + len, key, flags: form & !FORM_LENGTH, value })
}

/// Returns an empty buffer with room for the item of an entry.
pub(super) fn item_buffer(key: &[u8], value_len: usize) -> Vec<u8> {
    Vec::with_capacity(HEADER_BYTES + key.len() + value_len.min(SHORT_BYTES_MAX) + EXPIRY_BYTES)
}

/// Appends the item of an entry whose value is in the leaf.
pub(super) fn put_short(out: &mut Vec<u8>, key: &[u8], value: &[u8], expiry: Option<ClusterTime>) {
    put_item(out, key, 0, value, expiry);
}

/// Appends the item of an entry whose value is already stored.
pub(super) fn put_stored(out: &mut Vec<u8>, key: &[u8], value: &Value, expiry: Option<ClusterTime>) {
    match *value {
        Value::Short(ref value) => put_item(out, key, 0, value, expiry),
        Value::Long { len, page } => {
            put_item(out, key, FORM_LONG, [len, page].map(u32::to_le_bytes).as_flattened(), expiry);
        }
    }
}

/// Appends the item of a child with `len` entries.
pub(super) fn put_child(out: &mut Vec<u8>, key: &[u8], page: u32, len: u64) {
    put_item(out, key, 0, &(u128::from(len) << 32 | u128::from(page)).to_le_bytes()[..4 + LEN_BYTES], None);
}

fn put_item(out: &mut Vec<u8>, key: &[u8], flags: u16, value: &[u8], expiry: Option<ClusterTime>) {
    let (flags, len) = match expiry {
        None => (flags, value.len()),
        Some(_) => (flags | FORM_EXPIRY, value.len() + EXPIRY_BYTES),
    };
    out.reserve(HEADER_BYTES + key.len() + len);
    let [low, high] = (flags | len as u16).to_le_bytes();
    out.extend([u8::try_from(key.len()).expect("long members are shortened in keys"), low, high]);
    out.extend_from_slice(key);
    out.extend_from_slice(value);
    if let Some(expiry) = expiry {
        out.put_u64_le(expiry.0);
    }
}

/// Whether a page is too large, and must be split.
pub(super) fn overflows(page_bytes: usize) -> bool {
    page_bytes > HEIGHT_BYTES + PAGE_BYTES
}

/// Like [`overflows`], for a page of this height in a tree that may be wide.
#[inline]
pub(super) fn overflows_in(is_wide: bool, height: u8, page_bytes: usize) -> bool {
    overflows(page_bytes) && (!is_wide || height > 0 || page_bytes > HEIGHT_BYTES + WIDE_PAGE_BYTES)
}

/// Whether a leaf may be the root of a hash or set, however many bytes it has.
pub(super) fn is_compact_leaf(page: &[u8]) -> bool {
    let fits = |item: Item| {
        let is_short = item.flags & FORM_LONG == 0;
        is_short && item.value_and_expiry().is_ok_and(|(value, _)| is_compact(item.key, value))
    };
    let mut items = items(page);
    page[0] == 0
        && items.by_ref().take(COMPACT_ENTRIES_MAX).all(|item| item.is_ok_and(fits))
        && items.next().is_none()
}

/// Returns an inner page without children, for the level above this page.
pub(super) fn parent_of(page: &[u8]) -> Result<Vec<u8>, Fault> {
    if page[0] < HEIGHT_MAX { Ok(vec![page[0] + 1]) } else { Err(Fault::Malformed) }
}

/// Returns a leaf with the same entries, in the order of their keys.
pub(super) fn sorted(leaf: &[u8]) -> Result<Vec<u8>, Fault> {
    let mut all = items(leaf).collect::<Result<Vec<_>, _>>()?;
    all.sort_by(|one, other| compare(one.key, other.key));
    let mut sorted = EMPTY_LEAF.to_vec();
    all.into_iter().for_each(|item| sorted.extend_from_slice(&leaf[item.range]));
    Ok(sorted)
}

/// Splits a page that has just overflowed in two.
///
/// A new entry at an end of the tree gets a page of its own. So repeated pushes at one end leave
/// full pages behind.
pub(super) fn split(page: &[u8], edge: Edge, is_wide: bool) -> Result<[Part; 2], Fault> {
    let overflows = |bytes| overflows_in(is_wide, page[0], bytes);
    let best = match edge {
        Edge::First => 0,
        Edge::Last => page.len(),
        Edge::Inside => page.len() / 2,
    };
    let starts = items(page).map_while(Result::ok).map(|item| item.range.start);
    let fits = |start: &usize| !overflows(*start) && !overflows(HEIGHT_BYTES + page.len() - start);
    let cut = starts.filter(fits).min_by_key(|start| start.abs_diff(best));
    parts(page, |_, item| Some(item.range.start) == cut)?.try_into().map_err(|_| Fault::Malformed)
}

/// Splits a page of any size into pages that are as full as possible.
pub(super) fn fill(page: &[u8]) -> Result<Vec<Part>, Fault> {
    parts(page, |part, item| overflows(part.page.len() + item.range.len()))
}

/// Returns the shortest separator key between two leaves, which increases the parent's fanout.
pub(super) fn bound<'k>(last: &[u8], first: &'k [u8]) -> &'k [u8] {
    let common = iter::zip(last, first).take_while(|(one, other)| one == other).count();
    first.get(..=common).unwrap_or(first)
}

/// Divides the items of a page. A new part begins with each item for which `ends` is true.
fn parts(page: &[u8], ends: impl Fn(&Part, &Item) -> bool) -> Result<Vec<Part>, Fault> {
    let height = page[0];
    let mut parts = Vec::<Part>::new();
    let mut previous = &[][..];
    for item in items(page) {
        let item = item?;
        if parts.last().is_none_or(|part| ends(part, &item)) {
            let key = if height == 0 { bound(previous, item.key) } else { item.key };
            parts.push(Part { key: key.to_vec(), page: vec![height], len: 0 });
        }
        let part = parts.last_mut().expect("the first item has begun a part");
        part.len += item.len(height)?;
        previous = item.key;
        part.page.extend_from_slice(&page[item.range]);
    }
    Ok(parts)
}

impl From<Fault> for StoreError {
    #[cold]
    fn from(fault: Fault) -> StoreError {
        match fault {
            Fault::Malformed => corrupt("a page", "its items are malformed"),
            Fault::Misdescribed => corrupt("an inner page", "it does not match a child page"),
        }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Failure {
        StoreError::from(fault).into()
    }
}
