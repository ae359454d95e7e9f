//! Postings, whose values let a query rank, sort and count documents without reading their rows.
//!
//! | list | value |
//! | --- | --- |
//! | a word or stem | `(frequency - 1) << 8`, plus the class of the document's length |
//! | a tag | its *spelling* if the field is a short string with only this tag, and otherwise 0 |
//! | numbers | 0 for the number by which the document sorts, and 1 for its other numbers |
//! | [`ALL`](crate::list::ALL) | the document's length |
//!
//! A length class keeps the three leading bits of the length. With the exact length, adding one
//! word to a document would rewrite all of its postings.

use std::{borrow::Cow, iter};

/// The value of the number by which a document sorts.
pub(crate) const SORT_NUMBER: u64 = 0;
/// The value of a tag that doesn't determine the content of its field.
pub(crate) const NO_SPELLING: u64 = 0;

/// A document's entry in a posting list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Posting<'a> {
    /// The name of the [list](crate::list).
    pub list: Cow<'a, [u8]>,
    /// The encoded value in a `NUMERIC` or `GEO` list, where a document can have several postings.
    /// Zero in other lists.
    pub order: u64,
    /// What queries need to know about the document. See "Search indexes" in
    /// `docs/internals/formats.md`.
    pub value: u64,
}

/// Returns the value of a word that occurs at least once in a document of `length` words.
pub(crate) fn word_value(frequency: u32, length: u32) -> u64 {
    let shift = length.max(4).ilog2() - 2;
    u64::from(frequency - 1) << 8 | u64::from(4 * shift + (length >> shift))
}

/// Returns the frequency in a [`word_value`], and a lower bound of the length.
pub(crate) fn split_word_value(value: u64) -> (u64, u64) {
    let class = value & 0xff;
    let shift = class.max(4) / 4 - 1;
    ((value >> 8) + 1, (class - 4 * shift) << shift)
}

/// Returns the value of a tag in a field with this text: a 1, and above it one bit for each byte
/// that was lowercased. Documents with the same tag and spelling thus have the same text.
pub(crate) fn spelling(tag: &[u8], text: &[u8]) -> u64 {
    if !(1..64).contains(&tag.len()) || !tag.eq_ignore_ascii_case(text) {
        return NO_SPELLING;
    }
    iter::zip(tag, text).rfold(0, |bits, (lower, byte)| bits << 1 | u64::from(lower != byte)) << 1 | 1
}
