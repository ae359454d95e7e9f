//! Text analysis: words, stop words and stems. Documents and queries use the same rules.

mod case;

use std::{borrow::Cow, iter};

use frostem::{Algorithm, Stemmer};

pub use self::case::lowercase;
pub(crate) use self::case::push_lowercase;
use crate::{Error, Meter, Result, printable};

/// Shorter words of a document are indexed without their stem, as in Redis.
pub(crate) const STEMMED_BYTES_MIN: usize = 4;
/// Longer words are identifiers rather than language, and stemming them can take quadratic time.
const STEMMED_BYTES_MAX: usize = 64;

/// The default stop words, in ascending order.
#[rustfmt::skip]
pub(crate) const STOP_WORDS: [&[u8]; 33] = [
    b"a", b"an", b"and", b"are", b"as", b"at", b"be", b"but", b"by", b"for", b"if", b"in", b"into", b"is",
    b"it", b"no", b"not", b"of", b"on", b"or", b"such", b"that", b"the", b"their", b"then", b"there",
    b"these", b"they", b"this", b"to", b"was", b"will", b"with",
];

/// The language of a Snowball stemmer. The default is English.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Language(Algorithm);

impl Default for Language {
    fn default() -> Self {
        Language(Algorithm::English)
    }
}

impl Language {
    /// Looks up a language by its English name, ignoring case. Fails if there's no such stemmer.
    pub fn parse(name: &[u8]) -> Result<Language> {
        match Algorithm::all().iter().find(|known| name.eq_ignore_ascii_case(known.name().as_bytes())) {
            Some(algorithm) => Ok(Language(*algorithm)),
            None => Err(Error::unsupported(format_args!("LANGUAGE {}", printable(name)))),
        }
    }

    pub(crate) fn name(self) -> &'static str {
        self.0.name()
    }

    /// Returns the stem of a lowercase word, or `None` if the word is its own stem.
    pub(crate) fn stem<'a>(self, word: &'a [u8], meter: &mut dyn Meter) -> Result<Option<Cow<'a, str>>> {
        if word.len() > STEMMED_BYTES_MAX {
            return Ok(None);
        }
        meter.spend(16 + word.len() as u64)?;
        let stem = str::from_utf8(word).ok().map(|word| Stemmer::new(self.0).stem(word));
        Ok(stem.filter(|stem| !stem.is_empty() && stem.as_bytes() != word))
    }
}

/// Whether a byte belongs to a word without being escaped.
pub(crate) fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// Whether a backslash escapes this byte in a query or an expression.
pub(crate) fn is_escapable(byte: u8) -> bool {
    byte.is_ascii_punctuation() || byte.is_ascii_whitespace()
}

/// Splits text into words, each with its offset. A backslash makes the next byte part of the word.
pub(crate) fn words(text: &[u8]) -> impl Iterator<Item = (usize, Cow<'_, [u8]>)> {
    let width = |at: usize| match text[at..] {
        [b'\\', _, ..] => Some(2),
        [byte, ..] if is_word_byte(byte) => Some(1),
        _ => None,
    };
    let mut end = 0;
    iter::from_fn(move || {
        let start = (end..text.len()).find(|at| width(*at).is_some())?;
        end = start;
        while let Some(width) = width(end) {
            end += width;
        }
        Some((start, unescape(&text[start..end], |_| true)))
    })
}

/// Removes the backslash before each byte that `is_escapable` accepts.
pub(crate) fn unescape(text: &[u8], is_escapable: fn(u8) -> bool) -> Cow<'_, [u8]> {
    if !text.contains(&b'\\') {
        return Cow::Borrowed(text);
    }
    let mut plain = Vec::with_capacity(text.len());
    let mut bytes = text.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        plain.push(bytes.next_if(|next| byte == b'\\' && is_escapable(*next)).unwrap_or(byte));
    }
    Cow::Owned(plain)
}
