//! Posting lists: the trees of a search index, which map `(order, document id)` to a number.
//!
//! Numbers are stored big-endian without leading zeros. In a key, each follows its length, so
//! keys sort numerically. The dictionary is such a tree too, but has list names as its keys.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use pontoon_search::{ListEntry, list};

use super::{
    Paged, Pages, Records,
    check::{Check, Order},
    page::{At, EMPTY_LEAF, KEY_BYTES_MAX},
    paged::Copier,
    tree::Tree,
};
use crate::{
    DecodeError, Failure, Reader, StoreError,
    codec::{Decoder, Encoding},
    store::layout::corrupt,
};

const _: () = assert!(list::NAME_BYTES_MAX <= KEY_BYTES_MAX, "a name must fit into the dictionary");

/// A posting list, as stored in its own record.
#[derive(Debug)]
pub(crate) struct PostingList {
    pages: Pages,
    root: Bytes,
}

impl Default for PostingList {
    fn default() -> PostingList {
        PostingList { pages: Pages::default(), root: EMPTY_LEAF.into() }
    }
}

impl PostingList {
    pub(crate) fn is_empty(&self) -> bool {
        self.root == EMPTY_LEAF
    }

    pub(crate) fn len(&self) -> Result<u64, Failure> {
        Ok(Tree::open(&self.root, true)?.len())
    }

    /// Sets the value of a posting, or removes the posting. Returns whether it existed.
    pub(crate) fn set(
        &mut self,
        records: &mut impl Records,
        place: (u64, u64),
        value: Option<u64>,
    ) -> Result<bool, Failure> {
        self.set_key(records, &encode_key(place), value)
    }

    /// Adds a name to the dictionary, or removes it. Returns whether it existed.
    pub(crate) fn set_name(
        &mut self,
        records: &mut impl Records,
        name: &[u8],
        exists: bool,
    ) -> Result<bool, Failure> {
        self.set_key(records, name, exists.then_some(0))
    }

    fn set_key(
        &mut self,
        records: &mut impl Records,
        key: &[u8],
        value: Option<u64>,
    ) -> Result<bool, Failure> {
        let mut tree = Tree::open(&self.root, true)?;
        let existed = match value.map(u64::to_be_bytes) {
            Some(value) => tree.put(records, &mut self.pages, At::Key(key), key, trim(&value))?,
            None => tree.remove(records, &mut self.pages, At::Key(key))?.is_some(),
        };
        self.root = tree.close();
        Ok(existed)
    }

    /// Counts the postings whose order is in a range.
    pub(crate) fn count(
        &self,
        records: &mut impl Records,
        orders: RangeInclusive<u64>,
    ) -> Result<u64, Failure> {
        let tree = Tree::open(&self.root, true)?;
        if orders == (0..=u64::MAX) {
            return Ok(tree.len());
        }
        let start = tree.rank(records, &self.pages, &encode_key((*orders.start(), 0)))?;
        let end = tree.rank(records, &self.pages, &encode_key((*orders.end(), u64::MAX)))?;
        Ok(end.saturating_sub(start))
    }

    /// Visits the postings from `(order, id)` on, until `visit` returns false.
    pub(crate) fn visit(
        &self,
        records: &mut impl Records,
        from: (u64, u64),
        visit: &mut impl FnMut(ListEntry) -> bool,
    ) -> Result<(), Failure> {
        self.visit_at(records, At::Bound { skip: 0, key: &encode_key(from) }, from, visit)
    }

    /// Returns the postings at these positions, of which there must be at least one.
    pub(crate) fn slice(
        &self,
        records: &mut impl Records,
        positions: Range<u64>,
    ) -> Result<Vec<ListEntry>, Failure> {
        let count = (positions.end - positions.start) as usize;
        let mut postings = Vec::with_capacity(count);
        self.visit_at(records, At::Entry(positions.start), (0, 0), &mut |posting| {
            postings.push(posting);
            postings.len() < count
        })?;
        Ok(postings)
    }

    fn visit_at(
        &self,
        records: &mut impl Records,
        at: At,
        mut lowest: (u64, u64),
        visit: &mut impl FnMut(ListEntry) -> bool,
    ) -> Result<(), Failure> {
        Tree::open(&self.root, true)?.visit_short(records, &self.pages, at, &mut |key, value| {
            // Queries rely on the order to make progress.
            let entry = decode_entry(key, value).filter(|entry| (entry.order, entry.id) >= lowest);
            let entry = entry.ok_or_else(|| corrupt("a posting", "it is malformed or out of order"))?;
            lowest = (entry.order, entry.id + 1);
            Ok(visit(entry))
        })
    }

    /// Visits the dictionary's names from this one on, until `visit` returns false.
    pub(crate) fn visit_names(
        &self,
        records: &mut impl Records,
        from: &[u8],
        visit: &mut impl FnMut(&[u8]) -> bool,
    ) -> Result<(), Failure> {
        let at = At::Bound { skip: 0, key: from };
        Tree::open(&self.root, true)?.visit_short(records, &self.pages, at, &mut |name, _| {
            if name < from {
                return Err(corrupt("the dictionary", "it is out of order").into());
            }
            Ok(visit(name))
        })
    }

    /// Checks the structure of the tree and its pages.
    pub(crate) fn verify(&self, reader: &dyn Reader) -> Result<(), StoreError> {
        let mut check = Check::new(reader, &self.pages);
        if check.tree(&self.root, Order::Keys, &mut |_| ())? == 0 {
            return Err(corrupt("a posting list", "it is empty"));
        }
        check.finish()
    }
}

impl Paged for PostingList {
    fn pages(&self) -> Pages {
        self.pages
    }

    fn copy(&self, records: &mut impl Records) -> Result<PostingList, Failure> {
        let mut copier = Copier::new(self.pages);
        let root = copier.tree(records, &self.root)?;
        Ok(PostingList { pages: copier.finish(), root })
    }
}

impl Encoding for PostingList {
    const NAME: &'static str = "posting list";
    const VERSION: u8 = 1;

    fn write(&self, out: &mut Vec<u8>) {
        out.reserve_exact(self.pages.encoded_bytes() + self.root.len());
        self.pages.write(out);
        out.extend_from_slice(&self.root);
    }

    fn read(from: &mut Decoder) -> Result<PostingList, DecodeError> {
        Ok(PostingList { pages: Pages::read(from)?, root: from.slice(from.remaining())? })
    }
}

fn trim(number: &[u8; 8]) -> &[u8] {
    &number[u64::from_be_bytes(*number).leading_zeros() as usize / 8..]
}

fn encode_key((order, id): (u64, u64)) -> Vec<u8> {
    let mut key = Vec::with_capacity(18);
    for number in [order, id].map(u64::to_be_bytes) {
        key.push(trim(&number).len() as u8);
        key.extend_from_slice(trim(&number));
    }
    key
}

#[inline(always)]
fn decode_entry(key: &[u8], value: &[u8]) -> Option<ListEntry> {
    let (order_len, rest) = key.split_first()?;
    let (order, rest) = rest.split_at_checked(usize::from(*order_len))?;
    let (id_len, id) = rest.split_first()?;
    let is_valid = id.len() == usize::from(*id_len) && id.len() < 8;
    is_valid.then_some(ListEntry { order: untrim(order)?, id: untrim(id)?, value: untrim(value)? })
}

/// The inverse of [`trim`]. A loop over the bytes would take a third of a list's reading time.
#[inline(always)]
fn untrim(bytes: &[u8]) -> Option<u64> {
    let word = |bytes: [u8; 4]| u64::from(u32::from_be_bytes(bytes));
    Some(match *bytes {
        [] => 0,
        [a] => a.into(),
        [a, b] => word([0, 0, a, b]),
        [a, b, c] => word([0, a, b, c]),
        _ if bytes.len() > 8 => return None,
        // The two words may overlap.
        _ => word(*bytes.first_chunk()?) << (8 * (bytes.len() - 4)) | word(*bytes.last_chunk()?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_every_length_survive_trimming() {
        for number in (0..=64).map(|bits| 0xf1e2_d3c4_b5a6_9788_u64.unbounded_shr(bits)) {
            assert_eq!(untrim(trim(&number.to_be_bytes())), Some(number));
        }
        assert_eq!(untrim(&[1; 9]), None);
    }
}
