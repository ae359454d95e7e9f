//! The names of posting lists.
//!
//! A name starts with the big-endian `u16` `field << 3 | kind`, followed by the term if the list
//! has one. A name that would reach [`NAME_BYTES_MAX`] is shortened to exactly that length by
//! replacing its end with the SHA-256 digest of the whole name.

use std::borrow::Cow;

use sha2::{Digest, Sha256};

use crate::{FieldId, FieldKind, Schema};

/// Maximum length of a name.
pub const NAME_BYTES_MAX: usize = 248;
/// The name of the list of all documents.
pub const ALL: &[u8] = &[0xff; HEADER_BYTES];

pub(crate) const HEADER_BYTES: usize = 2;
/// Number of leading bytes that a shortened name keeps.
pub(crate) const KEPT_BYTES: usize = NAME_BYTES_MAX - 32;

/// What the documents in a list have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// A tag or a word.
    Term = 0,
    /// A word that has this stem, and differs from it.
    Stem = 1,
    /// A number or a point, which determines the posting's order.
    Ordered = 2,
    /// No value in an `INDEXMISSING` field.
    Missing = 3,
    Vectors = 4,
}

impl Kind {
    pub(crate) fn header(self, field: FieldId) -> [u8; HEADER_BYTES] {
        ((field as u16) << 3 | self as u16).to_be_bytes()
    }

    pub(crate) fn list(self, field: FieldId, term: &[u8]) -> Vec<u8> {
        shorten(Cow::Owned([&self.header(field), term].concat())).into_owned()
    }
}

/// Returns the name of the list of a `NUMERIC` or `GEO` field.
pub fn ordered(field: FieldId) -> Vec<u8> {
    Kind::Ordered.header(field).to_vec()
}

/// Returns the name of the list of a `VECTOR` field.
pub fn vectors(field: FieldId) -> Vec<u8> {
    Kind::Vectors.header(field).to_vec()
}

/// Returns the common prefix of the list names of a field's tags or words.
pub fn terms(field: FieldId) -> Vec<u8> {
    Kind::Term.header(field).to_vec()
}

/// Returns the field that a list belongs to. The result is out of range for [`ALL`].
pub fn field(name: &[u8]) -> FieldId {
    name.first_chunk().map_or(FieldId::MAX, |header| FieldId::from(u16::from_be_bytes(*header) >> 3))
}

/// Whether a list's postings have orders other than zero.
pub fn is_ordered(name: &[u8]) -> bool {
    name.starts_with(&Kind::Ordered.header(field(name)))
}

/// Whether a name, or a prefix of names, belongs to the words of a `TEXT` field. Stems don't count.
pub fn is_word(schema: &Schema, name: &[u8]) -> bool {
    let kind = schema.fields.get(field(name)).map(|field| &field.kind);
    matches!(kind, Some(FieldKind::Text { .. })) && name.starts_with(&Kind::Term.header(field(name)))
}

/// Returns the term of a list, or `None` if only [a row](crate::Row::term) has all of it.
pub fn term(name: &[u8]) -> Option<&[u8]> {
    if name.len() < NAME_BYTES_MAX { name.get(HEADER_BYTES..) } else { None }
}

pub(crate) fn shorten(name: Cow<[u8]>) -> Cow<[u8]> {
    if name.len() < NAME_BYTES_MAX {
        return name;
    }
    Cow::Owned([&name[..KEPT_BYTES], &Sha256::digest(&name)[..]].concat())
}

/// Maps a number to an integer with the same ordering. Both zeros have the same order.
pub(crate) fn number_order(number: f64) -> u64 {
    if number < 0.0 { !number.to_bits() } else { number.to_bits() | 1 << 63 }
}

/// The inverse of [`number_order`].
pub(crate) fn number_of(order: u64) -> f64 {
    f64::from_bits(if order >> 63 == 0 { !order } else { order ^ 1 << 63 })
}
