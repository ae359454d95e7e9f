//! Searching within a page.
//!
//! A search spends most of its time on the items before its target, so a tight loop first skips
//! those, reading little more than their sizes. It stops at anything unusual, such as corruption or
//! the last bytes of the page, and a fully checked loop takes over from there.

use std::{cmp::Ordering, ops::Range};

use super::{FORM_LENGTH, Fault, HEADER_BYTES, HEIGHT_BYTES, Item, LEN_BYTES, Node, items_at};

/// Number of a key's first bytes that are compared as one number.
const PREFIX_BYTES: usize = size_of::<u64>();
/// Size of a child's value: the number of its page, and that of its entries.
const CHILD_BYTES: usize = size_of::<u32>() + LEN_BYTES;

/// A place in a tree.
#[derive(Debug, Clone, Copy)]
pub(in crate::data::collection) enum At<'k> {
    /// The entry with this key, or the gap for it. The key must be one that can't repeat.
    Key(&'k [u8]),
    /// The entry at this position, from 0.
    Entry(u64),
    /// The gap before the entry at this position, for a new entry with this key.
    Gap(u64, &'k [u8]),
    /// The gap after all entries whose keys, without their first `skip` bytes, are below `key`.
    Bound { skip: usize, key: &'k [u8] },
}

/// The parts of an item that the skip loops read.
#[derive(Clone, Copy)]
struct RawItem<'p> {
    bytes: &'p [u8],
    key_len: usize,
    /// The key's first bytes. A short key is padded with arbitrary bytes.
    prefix: u64,
}

impl Node {
    /// Searches this node's inner page. Returns the child that contains a place, and the range of
    /// its item.
    pub(in crate::data::collection) fn descend(
        self,
        page: &[u8],
        at: At,
    ) -> Result<(Node, Range<usize>), Fault> {
        let (offset, mut position) = match at {
            At::Key(key) | At::Bound { skip: 0, key } => skip_children(page, self.start, has_lower_key(key)),
            At::Entry(wanted) | At::Gap(wanted, _) => skip_children(page, self.start, |_, at| at < wanted),
            At::Bound { .. } => (HEIGHT_BYTES, self.start),
        };
        let mut found = None;
        for item in items_at(page, offset) {
            let item = item?;
            if found.is_some() && at.compare(item.key, position).is_gt() {
                break;
            }
            let child = self.child(&item, position)?;
            found = Some((child, item.range));
            position = child.end();
        }
        let fits = |(child, range): &(Node, Range<usize>)| match range.end == page.len() {
            true => child.end() == self.end(),
            false => child.end() < self.end(),
        };
        found.filter(fits).ok_or(Fault::Misdescribed)
    }

    /// Searches this node's leaf. Returns the position of a place, and its entry. For a gap,
    /// returns its offset instead. In a leaf that isn't sorted, a new key belongs at the end.
    pub(in crate::data::collection) fn find<'p>(
        self,
        page: &'p [u8],
        at: At,
        is_sorted: bool,
    ) -> Result<(u64, Result<Item<'p>, usize>), Fault> {
        let (offset, mut position) = match at {
            At::Key(key) if !is_sorted => {
                skip_entries(page, self.start, |item, _| compare(item.key(), key).is_ne())
            }
            At::Key(key) | At::Bound { skip: 0, key } => skip_entries(page, self.start, has_lower_key(key)),
            At::Entry(wanted) | At::Gap(wanted, _) => skip_entries(page, self.start, |_, at| at < wanted),
            At::Bound { .. } => (HEIGHT_BYTES, self.start),
        };
        for item in items_at(page, offset) {
            let item = item?;
            match at.compare(item.key, position) {
                _ if position >= self.end() => return Err(Fault::Misdescribed),
                Ordering::Equal => return Ok((position, Ok(item))),
                Ordering::Greater if is_sorted => return Ok((position, Err(item.range.start))),
                _ => position += 1,
            }
        }
        if position == self.end() { Ok((position, Err(page.len()))) } else { Err(Fault::Misdescribed) }
    }

    /// Checks that this node's leaf has as many entries as its parent says, after [`Node::find`]
    /// has counted those before the item at `offset`, whose position is `position`.
    pub(in crate::data::collection) fn check_rest(
        self,
        page: &[u8],
        offset: usize,
        position: u64,
    ) -> Result<(), Fault> {
        if position + count_entries(&page[offset..])? == self.end() {
            Ok(())
        } else {
            Err(Fault::Misdescribed)
        }
    }

    /// Iterates over the items of this node's page from a place on, each with the position of its
    /// first entry. The caller must stop at an error.
    #[inline]
    pub(in crate::data::collection) fn items_from<'p>(
        self,
        page: &'p [u8],
        at: At,
    ) -> Result<impl Iterator<Item = Result<(Item<'p>, u64), Fault>> + use<'p>, Fault> {
        let (offset, mut next) = if self.height > 0 {
            let (child, item) = self.descend(page, at)?;
            (item.start, child.start)
        } else {
            let (position, found) = self.find(page, at, true)?;
            (found.map_or_else(|gap| gap, |item| item.range.start), position)
        };
        Ok(items_at(page, offset).map(move |item| {
            let item = item?;
            let start = next;
            next += item.len(self.height)?;
            Ok((item, start))
        }))
    }
}

impl At<'_> {
    /// Order of an item, which has this key and this position, relative to the place.
    #[inline(always)]
    fn compare(self, item: &[u8], position: u64) -> Ordering {
        match self {
            At::Key(key) => compare(item, key),
            At::Entry(wanted) => position.cmp(&wanted),
            // A gap between two children belongs to the one whose bounds allow the key.
            At::Gap(wanted, key) => {
                position.cmp(&wanted).then_with(|| compare(item, key)).then(Ordering::Greater)
            }
            At::Bound { skip, key } => {
                compare(item.get(skip..).unwrap_or_default(), key).then(Ordering::Greater)
            }
        }
    }
}

impl<'p> RawItem<'p> {
    /// Splits the first item off the rest of a page.
    #[inline(always)]
    fn split(rest: &'p [u8]) -> Option<(RawItem<'p>, &'p [u8])> {
        let [key_len, low, high, prefix @ ..] = rest.first_chunk::<{ HEADER_BYTES + PREFIX_BYTES }>()?;
        let key_len = usize::from(*key_len);
        let form = u16::from_le_bytes([*low, *high]);
        let (bytes, rest) =
            rest.split_at_checked(HEADER_BYTES + key_len + usize::from(form & FORM_LENGTH))?;
        Some((RawItem { bytes, key_len, prefix: u64::from_be_bytes(*prefix) }, rest))
    }

    /// Like [`RawItem::split`] for an inner page, whose values all have one size. Also returns the
    /// number of entries below the child.
    #[inline(always)]
    fn split_child(rest: &'p [u8]) -> Option<(RawItem<'p>, u64, &'p [u8])> {
        let [key_len, low, high, prefix @ ..] = rest.first_chunk::<{ HEADER_BYTES + PREFIX_BYTES }>()?;
        let key_len = usize::from(*key_len);
        let form = u16::from_le_bytes([*low, *high]);
        let (bytes, rest) = rest.split_at_checked(HEADER_BYTES + key_len + CHILD_BYTES)?;
        let len = u64::from_le_bytes(*bytes.last_chunk()?) >> (64 - 8 * LEN_BYTES);
        let item = RawItem { bytes, key_len, prefix: u64::from_be_bytes(*prefix) };
        (usize::from(form) == CHILD_BYTES && len > 0).then_some((item, len, rest))
    }

    #[inline(always)]
    fn key(self) -> &'p [u8] {
        &self.bytes[HEADER_BYTES..][..self.key_len]
    }
}

/// Returns a test for the items whose keys are below `key`.
#[inline(always)]
fn has_lower_key(key: &[u8]) -> impl Fn(RawItem, u64) -> bool {
    let prefix = match key.first_chunk() {
        Some(prefix) => u64::from_be_bytes(*prefix),
        None => key.iter().rev().fold(0, |later, byte| u64::from(*byte) << 56 | later >> 8),
    };
    // The bytes after an item's short key can only raise its prefix, and zeros fill that of `key`.
    move |item, _| item.prefix < prefix || compare(item.key(), key).is_lt()
}

/// Skips entries of a leaf while `is_before` is true for them and their positions. Returns the
/// offset and the position of the next entry.
#[inline(always)]
fn skip_entries(page: &[u8], mut position: u64, is_before: impl Fn(RawItem, u64) -> bool) -> (usize, u64) {
    let mut rest = &page[HEIGHT_BYTES..];
    while let Some((item, next)) = RawItem::split(rest)
        && is_before(item, position)
    {
        rest = next;
        position += 1;
    }
    (page.len() - rest.len(), position)
}

/// Like [`skip_entries`] for an inner page, but stops at the last child for which `is_before` is
/// true, because the place may be below that child. The first child always counts as such.
#[inline(always)]
fn skip_children(page: &[u8], start: u64, is_before: impl Fn(RawItem, u64) -> bool) -> (usize, u64) {
    let Some((_, len, mut rest)) = RawItem::split_child(&page[HEIGHT_BYTES..]) else {
        return (HEIGHT_BYTES, start);
    };
    let mut last = (page.len() - HEIGHT_BYTES, start);
    let mut position = start + len;
    while let Some((item, len, next)) = RawItem::split_child(rest)
        && is_before(item, position)
    {
        last = (rest.len(), position);
        rest = next;
        position += len;
    }
    (page.len() - last.0, last.1)
}

/// Number of entries at or below a page.
pub(super) fn count(page: &[u8]) -> Result<u64, Fault> {
    if page[0] == 0 {
        return count_entries(&page[HEIGHT_BYTES..]);
    }
    let (offset, before) = skip_children(page, 0, |_, _| true);
    items_at(page, offset).try_fold(before, |sum, item| Ok(sum + item?.child()?.1))
}

/// Number of items in the rest of a leaf.
fn count_entries(mut rest: &[u8]) -> Result<u64, Fault> {
    let mut count = 0;
    while let [key_len, low, high, bytes @ ..] = rest {
        let len = usize::from(*key_len) + usize::from(u16::from_le_bytes([*low, *high]) & FORM_LENGTH);
        rest = bytes.get(len..).ok_or(Fault::Malformed)?;
        count += 1;
    }
    if rest.is_empty() { Ok(count) } else { Err(Fault::Malformed) }
}

/// Compares keys like `Ord`. Most keys differ so early that a call of `memcmp` would cost more.
#[inline]
pub(in crate::data::collection) fn compare(mut one: &[u8], mut other: &[u8]) -> Ordering {
    while let (Some((a, a_rest)), Some((b, b_rest))) = (one.split_first_chunk(), other.split_first_chunk()) {
        match u64::from_be_bytes(*a).cmp(&u64::from_be_bytes(*b)) {
            Ordering::Equal => (one, other) = (a_rest, b_rest),
            order => return order,
        }
    }
    one.iter().cmp(other)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pontoon_random::{Rng, for_seeds};

    use super::{
        super::{put_child, put_short},
        *,
    };

    /// Byte strings of roughly the prefix length, which often share a prefix.
    fn random_bytes(rng: &mut Rng) -> Vec<u8> {
        let byte = |rng: &mut Rng| if rng.one_in(4) { *rng.pick(&[1, 0xff]) } else { 0 };
        (0..rng.index(2 * PREFIX_BYTES + 2)).map(|_| byte(rng)).collect()
    }

    fn random_keys(rng: &mut Rng) -> Vec<Vec<u8>> {
        let keys: BTreeSet<_> = (0..=rng.below(40)).map(|_| random_bytes(rng)).collect();
        keys.into_iter().collect()
    }

    #[test]
    fn a_leaf_search_finds_keys_of_any_length() {
        for_seeds(0..500, |seed| {
            let rng = &mut Rng::new(seed);
            let mut keys = random_keys(rng);
            let is_sorted = rng.one_in(2);
            let mut page = vec![0];
            if !is_sorted {
                rng.shuffle(&mut keys);
            }
            for key in &keys {
                put_short(&mut page, key, &random_bytes(rng), None);
            }
            let node = Node::of_root(&page).unwrap();
            assert_eq!(node.len, keys.len() as u64);
            for key in keys.iter().chain(&random_keys(rng)) {
                let found = keys.iter().position(|other| other == key);
                let gap = if is_sorted { keys.partition_point(|other| other < key) } else { keys.len() };
                let (position, item) = node.find(&page, At::Key(key), is_sorted).unwrap();
                assert_eq!(
                    (position as usize, item.is_ok()),
                    (found.unwrap_or(gap), found.is_some()),
                    "{key:?}"
                );
            }
        });
    }

    #[test]
    fn an_inner_page_search_finds_keys_and_positions() {
        for_seeds(0..500, |seed| {
            let rng = &mut Rng::new(seed);
            let keys = random_keys(rng);
            let mut page = vec![1];
            for key in &keys {
                put_child(&mut page, key, rng.next() as u32, 2);
            }
            let node = Node::of_root(&page).unwrap();
            assert_eq!(node.len, 2 * keys.len() as u64);
            let child_at = |at| node.descend(&page, at).unwrap().0.start as usize / 2;
            let others = random_keys(rng);
            for key in keys.iter().chain(&others) {
                assert_eq!(
                    child_at(At::Key(key)),
                    keys[1..].partition_point(|other| other <= key),
                    "{key:?}"
                );
                assert_eq!(
                    child_at(At::Bound { skip: 0, key }),
                    keys[1..].partition_point(|other| other < key)
                );
            }
            for position in 0..node.len {
                assert_eq!(child_at(At::Entry(position)), position as usize / 2);
            }
        });
    }
}
