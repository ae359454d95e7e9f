//! The analyzed form of a document: a small inverted index of its own.
//!
//! Numbers are LEB128, and `[x]` is the length of `x` followed by `x`:
//!
//! ```text
//! row     = [key] [section]*                     one section for each field
//! section = [sample] [digest] words span entry*  entries in ascending order of name
//! entry   = [name] [position delta*]             only words and stems have positions
//! ```
//!
//! The sample is the field's first value, for sorting. Together with the digest, it identifies the
//! whole value. An entry's name is the unshortened name of a list, followed by the big-endian order
//! if the list is ordered.

mod builder;
mod value;

use std::{borrow::Cow, cmp::Ordering, iter};

use bytes::Bytes;

pub use self::{
    builder::{Analyzed, ROW_BYTES_MAX, TERMS_MAX},
    value::{SortValue, Value},
};
use crate::{Error, FieldId, FieldKind, Meter, Posting, Result, Schema, list, parse_number, posting};

/// An encoded row. Cloning it is cheap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row(Bytes);

/// A difference between the postings of two rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change<'a> {
    /// Only the new row has this posting.
    Insert(Posting<'a>),
    /// The posting has this new value.
    Update(Posting<'a>),
    /// Only the old row has this posting.
    Remove(Posting<'a>),
}

impl Row {
    /// Validates a stored row in linear time. Fails with [`Error::Corrupt`].
    pub fn decode(encoded: Bytes) -> Result<Row> {
        validate(&encoded).ok_or(Error::Corrupt)?;
        Ok(Row(encoded))
    }

    /// Like [`Row::decode`], but doesn't look inside the fields, of which a query needs only a few.
    /// A malformed field then seems to end early.
    pub fn open(encoded: Bytes) -> Result<Row> {
        let mut input = &encoded[..];
        while !input.is_empty() {
            take_chunk(&mut input).ok_or(Error::Corrupt)?;
        }
        Ok(Row(encoded))
    }

    /// Returns the stored form.
    pub fn encoded(&self) -> &Bytes {
        &self.0
    }

    /// Returns the document's key.
    pub fn key(&self) -> &[u8] {
        take_chunk(&mut &self.0[..]).unwrap_or_default()
    }

    /// Returns the number of fields that the schema had when the row was built.
    pub fn field_count(&self) -> usize {
        self.encoded_sections().count()
    }

    /// Returns the number of indexed words in all `TEXT` fields.
    pub fn length(&self) -> u32 {
        self.sections().map(|section| section.words).fold(0, u32::saturating_add)
    }

    /// Whether a field has a value other than null.
    pub fn has_value(&self, field: FieldId) -> bool {
        SortValue::from_sample(self.section(field).sample) != SortValue::Missing
    }

    /// Returns the first value of one of the schema's fields.
    ///
    /// # Errors
    ///
    /// Fails if the meter's budget is exhausted.
    pub fn sort_value(
        &self,
        schema: &Schema,
        field: FieldId,
        meter: &mut impl Meter,
    ) -> Result<SortValue<'_>> {
        Ok(match (SortValue::from_sample(self.section(field).sample), &schema.fields[field].kind) {
            (SortValue::Text(digits), FieldKind::Numeric) => {
                meter.spend_on_floats(digits)?;
                parse_number(digits).map_or(SortValue::Missing, SortValue::Number)
            }
            (SortValue::Text(_) | SortValue::Number(_), FieldKind::Vector(_)) => SortValue::NotStored,
            (value, _) => value,
        })
    }

    /// Returns the complete term of a list in which this row has a posting.
    pub fn term(&self, name: &[u8]) -> Option<&[u8]> {
        let entry = self.section(list::field(name)).entries().find(|entry| entry.is_in(name))?;
        Some(entry.term())
    }

    /// Returns the postings for all lists except [`list::ALL`] and [`list::vectors`].
    pub fn postings(&self) -> impl Iterator<Item = Posting<'_>> {
        self.entries().map(to_posting)
    }

    /// Returns the changes that turn the postings of one row into those of another, in linear time.
    pub fn difference<'a>(old: Option<&'a Row>, new: &'a Row) -> impl Iterator<Item = Change<'a>> {
        let mut old = old.into_iter().flat_map(Row::entries).peekable();
        let mut new = new.entries().peekable();
        iter::from_fn(move || {
            loop {
                let ordering = match (old.peek(), new.peek()) {
                    (Some((old, _)), Some((new, _))) => old.name.cmp(new.name),
                    (Some(_), None) => Ordering::Less,
                    (None, _) => Ordering::Greater,
                };
                let ((_, before), (entry, after)) = match ordering {
                    Ordering::Less => return Some(Change::Remove(to_posting(old.next()?))),
                    Ordering::Greater => return Some(Change::Insert(to_posting(new.next()?))),
                    Ordering::Equal => (old.next()?, new.next()?),
                };
                if before != after {
                    return Some(Change::Update(to_posting((entry, after))));
                }
            }
        })
    }

    /// Returns a field's section, which is empty if the field is newer than the row.
    pub(crate) fn section(&self, field: FieldId) -> Section<'_> {
        self.encoded_sections().nth(field).and_then(Section::decode).unwrap_or_default()
    }

    pub(crate) fn sections(&self) -> impl Iterator<Item = Section<'_>> {
        self.encoded_sections().filter_map(Section::decode)
    }

    fn encoded_sections(&self) -> impl Iterator<Item = &[u8]> {
        let mut input = &self.0[..];
        iter::from_fn(move || take_chunk(&mut input)).skip(1)
    }

    /// Returns each entry with the value of its posting.
    fn entries(&self) -> impl Iterator<Item = (Entry<'_>, u64)> {
        let length = self.length();
        self.sections().flat_map(move |section| {
            section.entries().map(move |entry| (entry, section.value(entry, length)))
        })
    }
}

/// The part of a row that belongs to one field.
#[derive(Clone, Copy, Default)]
pub(crate) struct Section<'a> {
    sample: &'a [u8],
    digest: &'a [u8],
    words: u32,
    /// Number of positions that the words occupy, including the gaps between array elements.
    pub(crate) span: u32,
    pub(crate) encoded_entries: &'a [u8],
}

impl<'a> Section<'a> {
    fn decode(mut input: &'a [u8]) -> Option<Self> {
        let sample = take_chunk(&mut input)?;
        let digest = take_chunk(&mut input)?;
        let words = take_number(&mut input)?;
        let span = take_number(&mut input)?;
        Some(Section { sample, digest, words, span, encoded_entries: input })
    }

    /// Returns the value of an entry's posting, in a document of `length` words.
    fn value(self, entry: Entry, length: u32) -> u64 {
        if !entry.deltas.is_empty() {
            return posting::word_value(entry.frequency(), length);
        }
        match (entry.order(), SortValue::from_sample(self.sample), self.sample) {
            (Some(order), SortValue::Number(first), _) if order != list::number_order(first) => 1,
            (Some(_), ..) => posting::SORT_NUMBER,
            (None, _, [value::STRING, text @ ..]) if self.digest.is_empty() => {
                posting::spelling(entry.term(), text)
            }
            (None, ..) => posting::NO_SPELLING,
        }
    }

    pub(crate) fn entries(mut self) -> impl Iterator<Item = Entry<'a>> {
        iter::from_fn(move || Entry::take(&mut self.encoded_entries))
    }
}

/// A posting as a row stores it.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) name: &'a [u8],
    deltas: &'a [u8],
}

impl<'a> Entry<'a> {
    fn take(input: &mut &'a [u8]) -> Option<Self> {
        let name = take_chunk(input).filter(|name| name.len() >= list::HEADER_BYTES)?;
        Some(Entry { name, deltas: take_chunk(input)? })
    }

    pub(crate) fn term(self) -> &'a [u8] {
        &self.name[list::HEADER_BYTES..]
    }

    /// Whether the entry belongs to this unordered list.
    pub(crate) fn is_in(self, name: &[u8]) -> bool {
        self.name.len().min(list::NAME_BYTES_MAX) == name.len() && *list::shorten(self.name.into()) == *name
    }

    pub(crate) fn order(self) -> Option<u64> {
        if list::is_ordered(self.name) { self.term().try_into().ok().map(u64::from_be_bytes) } else { None }
    }

    /// Returns the ascending positions of a word, given the position at which its field starts.
    pub(crate) fn positions(mut self, mut position: u32) -> impl Iterator<Item = u32> {
        iter::from_fn(move || {
            position = position.saturating_add(take_number(&mut self.deltas)?);
            Some(position)
        })
    }

    pub(crate) fn frequency(self) -> u32 {
        self.positions(0).count().max(1) as u32
    }

    pub(crate) fn list(self) -> Cow<'a, [u8]> {
        if self.order().is_some() {
            self.name[..list::HEADER_BYTES].into()
        } else {
            list::shorten(self.name.into())
        }
    }
}

fn to_posting((entry, value): (Entry<'_>, u64)) -> Posting<'_> {
    Posting { list: entry.list(), order: entry.order().unwrap_or(0), value }
}

fn validate(mut input: &[u8]) -> Option<()> {
    take_chunk(&mut input)?;
    let mut field = 0;
    let mut previous: &[u8] = &[];
    while !input.is_empty() {
        let mut entries = Section::decode(take_chunk(&mut input)?)?.encoded_entries;
        while !entries.is_empty() {
            let name = Entry::take(&mut entries)?.name;
            if list::field(name) != field || name <= previous {
                return None;
            }
            previous = name;
        }
        field += 1;
    }
    Some(())
}

fn take_number(input: &mut &[u8]) -> Option<u32> {
    let mut number = 0;
    for shift in [0, 7, 14, 21, 28] {
        let byte = *input.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return number.try_into().ok();
        }
    }
    None
}

fn take_chunk<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(input)? as usize;
    input.split_off(..length)
}

fn put_number(out: &mut Vec<u8>, mut number: u32) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends the concatenation of `parts` as a chunk.
fn put_chunk(out: &mut Vec<u8>, parts: &[&[u8]]) {
    put_number(out, parts.iter().map(|part| part.len() as u32).sum());
    for part in parts {
        out.extend_from_slice(part);
    }
}
