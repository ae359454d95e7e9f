//! Prefix, suffix, infix, wildcard and fuzzy matching of terms.

use super::lexer::{Kind, Token};
use crate::{Error, FieldId, Meter, Result, analysis::is_escapable, list};

/// Edit distances take quadratic time.
const FUZZY_BYTES_MAX: usize = 128;

/// A condition that matches many tags or words. Stems never match.
#[derive(Debug, Clone, PartialEq)]
pub struct Pattern {
    /// Whether the pattern applies to `TEXT` fields.
    pub is_text: bool,
    pub(super) fields: Vec<FieldId>,
    pub(super) shape: Shape,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Shape {
    Glob(Vec<Part>),
    Fuzzy { word: String, distance: usize },
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Part {
    Byte(u8),
    AnyCharacter,
    Star,
}

impl Pattern {
    /// Returns a prefix for each field, with which the names of all matching lists start.
    pub fn prefixes(&self) -> Vec<Vec<u8>> {
        let parts = if let Shape::Glob(parts) = &self.shape { &parts[..] } else { &[] };
        let bytes =
            parts.iter().map_while(|part| if let Part::Byte(byte) = part { Some(*byte) } else { None });
        let literal: Vec<u8> = bytes.take(list::KEPT_BYTES - list::HEADER_BYTES).collect();
        self.fields.iter().map(|field| list::Kind::Term.list(*field, &literal)).collect()
    }

    /// Tests a list whose name has one of the prefixes. Returns `None` if the name is shortened, so
    /// that only the rows of its documents can decide.
    pub fn matches_list(&self, name: &[u8], meter: &mut dyn Meter) -> Result<Option<bool>> {
        list::term(name).map(|term| self.matches_term(term, meter)).transpose()
    }

    /// Returns the word and the greatest edit distance of a fuzzy pattern.
    pub(crate) fn fuzzy(&self) -> Option<(&str, usize)> {
        if let Shape::Fuzzy { word, distance } = &self.shape { Some((word, *distance)) } else { None }
    }

    pub(super) fn matches_term(&self, term: &[u8], meter: &mut dyn Meter) -> Result<bool> {
        meter.spend(1)?;
        match &self.shape {
            _ if term.is_empty() && self.is_text => Ok(false),
            Shape::Glob(parts) => matches_glob(parts, term, meter),
            // An edit changes the length by at most the four bytes of a character.
            Shape::Fuzzy { word, distance } if word.len().abs_diff(term.len()) > 4 * distance => Ok(false),
            Shape::Fuzzy { word, distance } => {
                meter.spend(2 + (word.len() * term.len()) as u64 / 8)?;
                Ok(str::from_utf8(term).is_ok_and(|term| strsim::levenshtein(word, term) <= *distance))
            }
        }
    }
}

impl Shape {
    /// Compiles the text of an affix or a wildcard, which still has its escapes.
    pub(super) fn glob(token: Token, text: &[u8]) -> Shape {
        let [start, end] = token.stars.map(|has_star| has_star.then_some(Part::Star));
        let mut parts = Vec::from_iter(start);
        let mut bytes = text.iter().copied().peekable();
        while let Some(byte) = bytes.next() {
            parts.push(match (byte, token.kind) {
                (b'\\', _) => Part::Byte(bytes.next_if(|next| is_escapable(*next)).unwrap_or(byte)),
                (b'*', Kind::Wildcard) => Part::Star,
                (b'?', Kind::Wildcard) => Part::AnyCharacter,
                _ => Part::Byte(byte),
            });
        }
        parts.extend(end);
        Shape::Glob(parts)
    }

    pub(super) fn fuzzy(word: &[u8], distance: usize) -> Result<Shape> {
        let refusal = || format!("ERR a fuzzy term must be at most {FUZZY_BYTES_MAX} bytes of UTF-8");
        match str::from_utf8(word) {
            Ok(word) if word.len() <= FUZZY_BYTES_MAX => Ok(Shape::Fuzzy { word: word.into(), distance }),
            Ok(_) => Err(Error::OverLimit(refusal())),
            Err(_) => Err(Error::Invalid(refusal())),
        }
    }
}

/// Backtracks only to the most recent star, so the work is at most the product of the lengths.
fn matches_glob(parts: &[Part], term: &[u8], meter: &mut dyn Meter) -> Result<bool> {
    let mut part = 0;
    let mut at = 0;
    let mut retry = None;
    let mut work = 0_u64;
    loop {
        work += 1;
        if work.is_multiple_of(16) {
            meter.spend(2)?;
        }
        match (parts.get(part), term.get(at)) {
            (None, None) => return Ok(true),
            (Some(Part::Star), _) if part + 1 == parts.len() => return Ok(true),
            (Some(Part::Star), _) => retry = Some((part, at + 1)),
            (Some(Part::Byte(expected)), Some(byte)) if expected == byte => at += 1,
            (Some(Part::AnyCharacter), Some(_)) => {
                at += 1 + term[at + 1..].iter().take(3).take_while(|byte| *byte & 0xc0 == 0x80).count();
            }
            _ => {
                let Some(next) = retry.filter(|(_, start)| *start <= term.len()) else { return Ok(false) };
                (part, at) = next;
                continue;
            }
        }
        part += 1;
    }
}
