//! The items of a page: the entries of a leaf, or the children of an inner page.
//!
//! Items stay encoded. A page has up to hundreds of them, and most commands need only one. So a
//! change copies the bytes around that item, instead of decoding and encoding all others.

use std::{marker::PhantomData, ops::Range, slice};

use bytes::Bytes;

use crate::codec::{DecodeError, Decoder};

/// Size of the byte that begins a page and names its kind.
const KIND_BYTES: usize = 1;
/// Approximate memory of a [`Span`]. Limits count it, so it can't depend on the compiler.
pub(super) const SPAN_BYTES: usize = 40;

/// Entry of a leaf, or child of an inner page.
pub(super) trait Item {
    /// First byte of a page with such items.
    const PAGE_KIND: u8;

    fn write(&self, out: &mut Vec<u8>);

    /// Checks the next item of a page, and returns its span.
    fn locate(from: &mut Decoder) -> Result<Span, DecodeError>;

    /// Returns the item at a span that [`Item::locate`] has found in `data`.
    fn at(data: &Bytes, span: &Span) -> Self;
}

/// Place of an item in the bytes of its page, and the item's numbers.
#[derive(Debug)]
pub(super) struct Span {
    pub(super) key: Range<usize>,
    /// Offset of the next item.
    pub(super) end: usize,
    /// Page of a child, or first page of a long value. `None`: the item ends with a short value.
    pub(super) page: Option<u32>,
    /// Number of entries below a child, or length of a value.
    pub(super) len: u64,
}

/// An encoded page, with the span of each item.
#[derive(Debug)]
pub(super) struct Items<T> {
    data: Bytes,
    spans: Vec<Span>,
    item: PhantomData<T>,
}

impl<T: Item> Items<T> {
    pub(super) fn empty() -> Items<T> {
        Items { data: Bytes::from_static(const { &[T::PAGE_KIND] }), spans: Vec::new(), item: PhantomData }
    }

    pub(super) fn new(items: &[T]) -> Items<T> {
        let mut new = Items::empty();
        new.splice(0..0, items);
        new
    }

    /// Decodes a page whose first byte is [`Item::PAGE_KIND`].
    pub(super) fn decode(data: Bytes) -> Result<Items<T>, DecodeError> {
        let spans = locate_all::<T>(&data, KIND_BYTES..data.len())?;
        Ok(Items { data, spans, item: PhantomData })
    }

    pub(super) fn encode(&self) -> Bytes {
        self.data.clone()
    }

    pub(super) fn len(&self) -> usize {
        self.spans.len()
    }

    /// Size of the encoded items.
    pub(super) fn bytes(&self) -> usize {
        self.data.len() - KIND_BYTES
    }

    pub(super) fn spans(&self) -> &[Span] {
        &self.spans
    }

    pub(super) fn get(&self, index: usize) -> T {
        T::at(&self.data, &self.spans[index])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = T> {
        self.spans.iter().map(|span| T::at(&self.data, span))
    }

    pub(super) fn key(&self, index: usize) -> &[u8] {
        &self.data[self.spans[index].key.clone()]
    }

    /// Number of items whose keys satisfy `is_before`. All of them must come before the others.
    pub(super) fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        self.spans.partition_point(|span| is_before(&self.data[span.key.clone()]))
    }

    /// Number of items from the index `first` on that together have at most `bytes_max` bytes.
    pub(super) fn count_within(&self, first: usize, bytes_max: usize) -> usize {
        let end_max = self.offset(first) + bytes_max;
        self.spans[first..].partition_point(|span| span.end <= end_max)
    }

    /// Copies the items at these indexes into a new page.
    pub(super) fn part(&self, range: Range<usize>) -> Items<T> {
        let mut part = Items::empty();
        part.splice_encoded(0..0, &self.data[self.offset(range.start)..self.offset(range.end)]);
        part
    }

    pub(super) fn append(&mut self, other: &Items<T>) {
        self.splice_encoded(self.len()..self.len(), &other.data[KIND_BYTES..]);
    }

    pub(super) fn set(&mut self, index: usize, item: &T) {
        self.splice(index..index + 1, slice::from_ref(item));
    }

    pub(super) fn insert(&mut self, index: usize, item: &T) {
        self.splice(index..index, slice::from_ref(item));
    }

    pub(super) fn remove(&mut self, index: usize) {
        self.splice(index..index + 1, &[]);
    }

    /// Replaces the items at these indexes.
    pub(super) fn splice(&mut self, range: Range<usize>, items: &[T]) {
        let mut encoded = Vec::new();
        items.iter().for_each(|item| item.write(&mut encoded));
        self.splice_encoded(range, &encoded);
    }

    fn splice_encoded(&mut self, range: Range<usize>, encoded: &[u8]) {
        let (start, old_end) = (self.offset(range.start), self.offset(range.end));
        let new_end = start + encoded.len();
        self.data = [&self.data[..start], encoded, &self.data[old_end..]].concat().into();
        let moved = |offset: usize| offset - old_end + new_end;
        for span in &mut self.spans[range.end..] {
            (span.key, span.end) = (moved(span.key.start)..moved(span.key.end), moved(span.end));
        }
        let new = locate_all::<T>(&self.data, start..new_end).expect("the new bytes are whole items");
        self.spans.splice(range, new);
    }

    /// Offset of an item in the page. The index after the last item gives that item's end.
    fn offset(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(KIND_BYTES, |previous| self.spans[previous].end)
    }
}

/// Checks the items in this part of a page, and returns their spans.
fn locate_all<T: Item>(data: &Bytes, part: Range<usize>) -> Result<Vec<Span>, DecodeError> {
    /// Items are rarely shorter than this, so the list of spans rarely has to grow.
    const SHORT_ITEM_BYTES: usize = 8;
    let (mut from, mut spans) =
        (Decoder::new(data.clone()), Vec::with_capacity(part.len() / SHORT_ITEM_BYTES));
    from.skip(part.start)?;
    while from.position() < part.end {
        spans.push(T::locate(&mut from)?);
    }
    Ok(spans)
}
