//! Collections: hashes, lists, sets, sorted sets, streams, JSON documents and Bloom filters.
//!
//! The elements of a collection are the entries of a counted B+ tree. The root page is in the key's
//! head record, so a small collection is a single record. The other pages are records of their own.
//! `docs/internals/formats.md` describes their bytes under "Keys of the state store".
//!
//! | type | module | entries |
//! | --- | --- | --- |
//! | hash | [`hash`] | field and value, by the hash of the field |
//! | set | [`table`] | member, by its hash |
//! | list | [`list`] | element, by position |
//! | sorted set | [`sorted_set`] | member, by score |
//! | stream | [`stream`] | fields and values, by id |
//! | JSON | [`document`] | element or member, by position |
//! | Bloom filter | [`bloom`] | block of bits, by number |
//!
//! If a sorted set has more than one page, a second tree maps each member to its score. A stream
//! always has a second tree, with its consumer groups and idempotent ids. A hash has one while any
//! of its fields has an expiry. A sparse string is a tree, too, but no collection: [`bitmap`].

mod bitmap;
mod bloom;
mod check;
mod document;
mod hash;
mod list;
mod member;
mod page;
mod paged;
mod pages;
mod postings;
mod records;
mod sorted_set;
mod stream;
mod table;
mod tree;
mod walk_ahead;

use bytes::{BufMut, Bytes};

pub(crate) use self::{
    bitmap::{Bitmap, VisitPart},
    bloom::BloomFilter,
    document::{Detail, Document, Layout, Selection, Style},
    hash::{FieldExpiries, Hash, HashBuilder},
    list::{List, ListBuilder},
    page::Entry,
    paged::Paged,
    pages::Pages,
    postings::PostingList,
    records::{GROWTH_BYTES, Record, Records, copy_to_splice, fetch_page, splice},
    sorted_set::SortedSet,
    stream::{
        Consumer, Group, History, Idempotence, IdempotentId, Pending, Stream, StreamBuilder, StreamId,
        next_count,
    },
    table::{Table, TableBuilder},
    tree::{Cursor, Direction},
};
use self::{
    check::{Check, Order},
    paged::Copier,
};
use crate::{
    Failure, Reader, StoreError, ValueType,
    codec::{DecodeError, Decoder, put_bytes, varint_len},
    store::layout::corrupt,
};

/// Member and value lengths, in bytes, at which the storage representation changes. Randomized
/// tests pick lengths near these boundaries.
pub const SIZE_THRESHOLDS: [usize; 9] = [
    page::COMPACT_BYTES_MAX,
    member::LONG_BYTES - member::DIGEST_BYTES,
    member::LONG_BYTES,
    page::SHORT_BYTES_MAX,
    page::PAGE_BYTES / 8,
    page::PAGE_BYTES / 2,
    page::PAGE_BYTES,
    pages::LONG_PAGE_BYTES,
    crate::store::layout::CHUNK_BYTES,
];

/// Type of a collection. Head records contain these numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Hash = 3,
    List,
    Set,
    SortedSet,
    Stream,
    /// Tag 8 is taken by sparse strings.
    Json = 9,
    Bloom,
}

impl Kind {
    pub(crate) const ALL: [Kind; 7] =
        [Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet, Kind::Stream, Kind::Json, Kind::Bloom];

    pub(crate) fn value_type(self) -> ValueType {
        match self {
            Kind::Hash => ValueType::Hash,
            Kind::List => ValueType::List,
            Kind::Set => ValueType::Set,
            Kind::SortedSet => ValueType::SortedSet,
            Kind::Stream => ValueType::Stream,
            Kind::Json => ValueType::Json,
            Kind::Bloom => ValueType::Bloom,
        }
    }
}

/// A collection, as stored in the head record of its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Collection {
    pub(crate) kind: Kind,
    pub(crate) pages: Pages,
    /// Root page of the tree.
    pub(crate) root: Bytes,
    /// Type-specific data. For a sorted set, the root of its second tree, if any. For a stream, its
    /// history and second root. For a hash with expiring fields, [`FieldExpiries`] and the second
    /// root. For a document, its text or form. For a Bloom filter, its header. Otherwise empty.
    pub(crate) rest: Bytes,
}

impl Collection {
    pub(crate) fn empty(kind: Kind) -> Collection {
        match kind {
            Kind::Stream => Stream::new().close(),
            Kind::Hash | Kind::List | Kind::Set | Kind::SortedSet | Kind::Json | Kind::Bloom => Collection {
                kind,
                pages: Pages::default(),
                root: page::EMPTY_LEAF.into(),
                rest: Bytes::new(),
            },
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.root == page::EMPTY_LEAF
    }

    /// Whether the key survives with this value. Streams, documents and filters may be empty.
    pub(crate) fn may_stay(&self) -> bool {
        match self.kind {
            Kind::Stream | Kind::Json | Kind::Bloom => true,
            Kind::Hash | Kind::List | Kind::Set | Kind::SortedSet => !self.is_empty(),
        }
    }

    /// The expiries of a hash's fields. `None`: no field has one.
    pub(crate) fn field_expiries(&self) -> Option<FieldExpiries> {
        FieldExpiries::read(&self.rest).filter(|_| self.kind == Kind::Hash).map(|(expiries, _)| expiries)
    }

    /// Whether this is a stream with keys of removed groups, consumers or idempotent ids.
    pub(crate) fn has_leftovers(&self) -> bool {
        self.kind == Kind::Stream && stream::Rest::read(&self.rest).is_ok_and(|rest| rest.has_leftovers)
    }

    /// Total length of the roots and of the pages in use.
    pub(crate) fn bytes(&self) -> u64 {
        self.pages.bytes().saturating_add((self.root.len() + self.rest.len()) as u64)
    }

    /// Encoding that Redis would choose for a collection of this size.
    pub(crate) fn encoding(&self) -> &'static str {
        let is_small = self.pages.owned().is_none();
        match self.kind {
            Kind::Hash if is_small && !self.rest.is_empty() => "listpackex",
            Kind::Hash | Kind::List | Kind::Set | Kind::SortedSet if is_small => "listpack",
            Kind::List => "quicklist",
            Kind::SortedSet => "skiplist",
            Kind::Hash | Kind::Set => "hashtable",
            Kind::Json | Kind::Bloom => "raw",
            Kind::Stream => "stream",
        }
    }

    /// Number of bytes that [`Collection::write`] appends.
    pub(crate) fn encoded_bytes(&self) -> usize {
        self.pages.encoded_bytes() + varint_len(self.root.len() as u64) + self.root.len() + self.rest.len()
    }

    pub(crate) fn write(&self, out: &mut impl BufMut) {
        self.pages.write(out);
        put_bytes(out, &self.root);
        out.put_slice(&self.rest);
    }

    /// Reads a collection from the rest of a head record.
    pub(crate) fn read(kind: Kind, from: &mut Decoder) -> Result<Collection, DecodeError> {
        let pages = Pages::read(from)?;
        let root = from.bytes()?;
        let rest = from.slice(from.remaining())?;
        let has_rest = match kind {
            Kind::Bloom if rest.is_empty() => {
                return Err(DecodeError::Invalid("a Bloom filter has no header"));
            }
            Kind::SortedSet | Kind::Stream | Kind::Json | Kind::Bloom => true,
            Kind::Hash => FieldExpiries::read(&rest).is_some(),
            Kind::List | Kind::Set => false,
        };
        if !rest.is_empty() && !has_rest {
            return Err(DecodeError::Invalid("bytes follow a collection's only tree"));
        }
        Ok(Collection { kind, pages, root, rest })
    }

    /// Checks that each page is either free or used exactly once, that entries are in order, and
    /// that all counts are right.
    pub(crate) fn verify(&self, reader: &dyn Reader) -> Result<(), StoreError> {
        let mut check = Check::new(reader, &self.pages);
        let order = match self.kind {
            Kind::Hash | Kind::Set => Order::KeysOrInsertion,
            Kind::List => Order::Positions,
            Kind::Json => return document::verify(&mut check, self).and_then(|()| check.finish()),
            Kind::Bloom => return bloom::verify(reader, self),
            Kind::SortedSet => Order::KeysAndValues,
            Kind::Stream => Order::Keys,
        };
        let len = check.tree(&self.root, order, &mut |_| ())?;
        if !self.may_stay() {
            return Err(corrupt("a collection", "it is empty"));
        }
        match self.kind {
            Kind::Stream => stream::verify(&mut check, &self.rest)?,
            Kind::Hash => hash::verify(&mut check, &self.rest, len)?,
            Kind::SortedSet => {
                if !self.rest.is_empty() && check.tree(&self.rest, Order::Keys, &mut |_| ())? != len {
                    return Err(corrupt("a sorted set", "its trees have different lengths"));
                }
            }
            Kind::List | Kind::Set | Kind::Json | Kind::Bloom => {}
        }
        check.finish()
    }
}

impl Paged for Collection {
    fn pages(&self) -> Pages {
        self.pages
    }

    fn copy(&self, records: &mut impl Records) -> Result<Collection, Failure> {
        let second_root = match self.kind {
            Kind::Stream => Some(stream::Rest::read(&self.rest)?.second_root),
            Kind::Json => return document::copy(records, self),
            Kind::Bloom => None,
            Kind::Hash => FieldExpiries::read(&self.rest).map(|(_, root)| self.rest.slice_ref(root)),
            Kind::List | Kind::Set | Kind::SortedSet => {
                Some(self.rest.clone()).filter(|root| !root.is_empty())
            }
        };
        let mut copier = Copier::new(self.pages);
        let root = copier.tree(records, &self.root)?;
        let mut rest = self.rest.to_vec();
        if let Some(second_root) = second_root {
            rest.truncate(rest.len() - second_root.len());
            rest.extend(copier.tree(records, &second_root)?);
        }
        Ok(Collection { kind: self.kind, pages: copier.finish(), root, rest: rest.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tools would mistake a type that is missing from [`ValueType::ALL`] for a foreign one.
    #[test]
    fn the_type_of_every_collection_is_recognized_by_its_name() {
        for value_type in Kind::ALL.map(Kind::value_type) {
            assert_eq!(ValueType::from_name(value_type.name()), Some(value_type));
        }
    }
}
