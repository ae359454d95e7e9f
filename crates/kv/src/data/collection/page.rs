//! Pages of a B+ tree. `docs/formats.md` describes their bytes under "Keys of the state store".

use std::iter;

use bytes::{BufMut, Bytes};

use super::items::{Item, Items, Span};
use crate::{
    StoreError,
    codec::{DecodeError, Decoder, put_bytes, put_varint},
    store::layout::damaged,
};

/// Maximum size of a page's items: a larger page is split. A page below a quarter of this size is
/// merged with its right neighbor, if both together have at most three quarters of it.
pub(super) const PAGE_BYTES: usize = 1024;

/// First byte of a leaf page. [`super::pages`] defines more kinds of pages.
const LEAF: u8 = 1;
const INNER: u8 = 2;

#[derive(Debug)]
pub(super) enum Page {
    Leaf(Items<Entry>),
    Inner(Items<Child>),
}

/// Entry of a tree, such as an element of a collection. In a list, keys are empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(super) key: Bytes,
    pub(super) value: Value,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Value {
    /// Stored in the leaf.
    Short(Bytes),
    /// Stored in a linked list of its own pages, which begins with `page`.
    Long { len: u64, page: u32 },
}

/// Reference from an inner page to a page below it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Child {
    pub(super) page: u32,
    /// Number of entries in the leaves at or below this page.
    pub(super) len: u64,
    /// First key in the leaves at or below this page.
    pub(super) first_key: Bytes,
}

/// Place of a new entry: at an end of the whole tree, or anywhere else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Edge {
    First,
    Last,
    Inside,
}

impl Default for Page {
    fn default() -> Page {
        Page::Leaf(Items::empty())
    }
}

impl Page {
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Page::Leaf(entries) => entries.encode(),
            Page::Inner(children) => children.encode(),
        }
    }

    pub(super) fn decode(data: Bytes) -> Result<Page, DecodeError> {
        match *data.first().ok_or(DecodeError::Truncated)? {
            LEAF => Ok(Page::Leaf(Items::decode(data)?)),
            INNER if data.len() == 1 => Err(DecodeError::Invalid("an inner page is empty")),
            INNER => Ok(Page::Inner(Items::decode(data)?)),
            tag => Err(DecodeError::Tag { what: "page", tag }),
        }
    }

    /// Size of the encoded items.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Page::Leaf(entries) => entries.bytes(),
            Page::Inner(children) => children.bytes(),
        }
    }

    /// Number of entries in the leaves at or below this page.
    pub(super) fn len(&self) -> u64 {
        match self {
            Page::Leaf(entries) => entries.len() as u64,
            Page::Inner(children) => children.lengths().sum(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// First key of a page that isn't empty.
    pub(super) fn first_key(&self) -> Bytes {
        match self {
            Page::Leaf(entries) => entries.get(0).key,
            Page::Inner(children) => children.get(0).first_key,
        }
    }

    /// Splits a page until all parts fit. The page keeps the first part, and the others are
    /// returned in order. One split isn't always enough, because an item can fill half of a page.
    ///
    /// A new entry at an end of the tree gets a page of its own. So repeated pushes at one end
    /// leave full pages behind.
    pub(super) fn split(&mut self, edge: Edge) -> Vec<Page> {
        if self.bytes() <= PAGE_BYTES {
            return Vec::new();
        }
        let mut right = match self {
            Page::Leaf(entries) => Page::Leaf(split(entries, edge)),
            Page::Inner(children) => Page::Inner(split(children, edge)),
        };
        let (mut parts, last) = (self.split(Edge::Inside), right.split(Edge::Inside));
        parts.push(right);
        parts.extend(last);
        parts
    }

    /// Splits a page of any size into pages that are as full as possible.
    pub(super) fn into_full_pages(self) -> Vec<Page> {
        match self {
            Page::Leaf(entries) => fill(&entries).map(Page::Leaf).collect(),
            Page::Inner(children) => fill(&children).map(Page::Inner).collect(),
        }
    }

    /// Appends the items of the right neighbor.
    pub(super) fn append(&mut self, right: Page) -> Result<(), StoreError> {
        match (self, right) {
            (Page::Leaf(entries), Page::Leaf(right)) => entries.append(&right),
            (Page::Inner(children), Page::Inner(right)) => children.append(&right),
            _ => return Err(damaged("a page", "its neighbor is at another height")),
        }
        Ok(())
    }
}

fn split<T: Item>(items: &mut Items<T>, edge: Edge) -> Items<T> {
    let len = items.len();
    let at = match edge {
        Edge::First => 1,
        Edge::Last => len - 1,
        Edge::Inside => items.count_within(0, items.bytes() / 2).clamp(1, len - 1),
    };
    let right = items.part(at..len);
    *items = items.part(0..at);
    right
}

fn fill<T: Item>(items: &Items<T>) -> impl Iterator<Item = Items<T>> {
    let mut next = 0;
    iter::from_fn(move || {
        let first = Some(next).filter(|&first| first < items.len())?;
        next += items.count_within(first, PAGE_BYTES).max(1);
        Some(items.part(first..next))
    })
}

impl Items<Child> {
    /// Number of entries below each child.
    pub(super) fn lengths(&self) -> impl Iterator<Item = u64> {
        self.spans().iter().map(|span| span.len)
    }
}

impl Item for Entry {
    const PAGE_KIND: u8 = LEAF;

    fn write(&self, out: &mut Vec<u8>) {
        put_bytes(out, &self.key);
        match &self.value {
            Value::Short(value) => {
                put_varint(out, 2 * value.len() as u64);
                out.put_slice(value);
            }
            Value::Long { len, page } => {
                put_varint(out, 2 * len + 1);
                put_varint(out, (*page).into());
            }
        }
    }

    fn locate(from: &mut Decoder) -> Result<Span, DecodeError> {
        let key = from.skip_bytes()?;
        let tagged_len = from.varint()?;
        let len = tagged_len / 2;
        let page = match tagged_len % 2 {
            0 => from.skip(len as usize).map(|_| None)?,
            _ => Some(from.varint_u32()?),
        };
        Ok(Span { key, end: from.position(), page, len })
    }

    fn at(data: &Bytes, span: &Span) -> Entry {
        let value = match span.page {
            None => Value::Short(data.slice(span.end - span.len as usize..span.end)),
            Some(page) => Value::Long { len: span.len, page },
        };
        Entry { key: data.slice(span.key.clone()), value }
    }
}

impl Item for Child {
    const PAGE_KIND: u8 = INNER;

    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.page.into());
        put_varint(out, self.len);
        put_bytes(out, &self.first_key);
    }

    fn locate(from: &mut Decoder) -> Result<Span, DecodeError> {
        let (page, len, key) = (from.varint_u32()?, from.varint()?, from.skip_bytes()?);
        Ok(Span { key, end: from.position(), page: Some(page), len })
    }

    fn at(data: &Bytes, span: &Span) -> Child {
        let page = span.page.expect("a child has a page");
        Child { page, len: span.len, first_key: data.slice(span.key.clone()) }
    }
}
