//! Analyzing a document's values into a row.

use std::fmt::Display;

use bytes::Bytes;

use super::{Row, Section, Value, put_chunk, put_number, value::bool_text};
use crate::{
    Error, Field, FieldId, FieldKind, KeyType, Meter, Result, Schema, VectorField,
    analysis::{STEMMED_BYTES_MIN, push_lowercase, words},
    geo::Point,
    list::{Kind, number_order},
    parse_number, printable,
};

/// Maximum number of postings of a document. Replacing all of them must fit the default budget of a
/// write, and adding them must fit the memory of a backfill.
pub const TERMS_MAX: usize = 65_536;
/// Maximum size of a row without its key. Both share a record of at most 3 MiB.
pub const ROW_BYTES_MAX: usize = 1_920 << 10;
/// Maximum size of the text of one field.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// Maximum number of words, tags or numbers in one field, including repetitions.
const TOKENS_MAX: usize = 1 << 17;
/// Elements for collecting, sorting and encoding a token.
const TOKEN_COST: u64 = 10;
/// Unused positions between the strings of an array, so that a phrase doesn't span two of them.
const ARRAY_GAP: u32 = 99;

/// The result of [`Row::build`].
#[derive(Debug, Clone, PartialEq)]
pub struct Analyzed {
    /// The document's new row.
    pub row: Row,
    /// The vectors that differ from those of the old row. `None` means that one was removed.
    pub vectors: Vec<(FieldId, Option<Bytes>)>,
}

impl Row {
    /// Analyzes a document, given one value for each field of the schema. Unchanged fields are
    /// copied from the `old` row, which may predate an `FT.ALTER` and never affects the new row.
    ///
    /// # Errors
    ///
    /// [`Error::Unindexable`] if a value doesn't suit its field, and [`Error::TooLarge`] if the
    /// document exceeds a limit.
    pub fn build(
        schema: &Schema,
        key: &[u8],
        values: &[Value],
        old: Option<&Row>,
        meter: &mut dyn Meter,
    ) -> Result<Analyzed> {
        let mut row = Vec::with_capacity(key.len() + 48 * values.len());
        put_chunk(&mut row, &[key]);
        let key_bytes = row.len();
        let mut section = Vec::with_capacity(256);
        let mut tokens = Tokens::default();
        let mut vectors = Vec::new();
        let mut terms = 0;
        let mut old_sections = old.into_iter().flat_map(Row::encoded_sections);
        for (id, (field, value)) in schema.fields.iter().zip(values).enumerate() {
            section.clear();
            value.put_identity(&mut section, meter)?;
            if let Some(rest) = old_sections.next().and_then(|old| old.strip_prefix(&section[..])) {
                section.extend_from_slice(rest);
            } else {
                let mut analyzer = Analyzer { schema, field, tokens: &mut tokens, meter, words: 0, span: 0 };
                analyzer.put_section(id, value, &mut section)?;
                if let Some(shape) = field.vector() {
                    let vector = analyzer.vector(shape, value)?;
                    meter.spend(id as u64 / 4)?;
                    if vector.is_some() || old.is_some_and(|old| old.has_value(id)) {
                        vectors.push((id, vector));
                    }
                }
            }
            meter.spend(8 + section.len() as u64 / 16)?;
            terms += Section::decode(&section).unwrap_or_default().entries().count();
            put_chunk(&mut row, &[&section]);
            check_limit(field, terms, TERMS_MAX, "distinct terms per document")?;
            check_limit(field, row.len() - key_bytes, ROW_BYTES_MAX, "bytes of terms")?;
        }
        Ok(Analyzed { row: Row(row.into()), vectors })
    }
}

/// The terms of one field. They share a buffer, so that analysis doesn't allocate for each term.
#[derive(Default)]
struct Tokens {
    text: Vec<u8>,
    list: Vec<Token>,
}

/// An occurrence of the term at `start..end` in [`Tokens::text`].
#[derive(Clone, Copy)]
struct Token {
    kind: Kind,
    start: u32,
    end: u32,
    /// Words count from one. Zero for other terms.
    position: u32,
}

impl Token {
    fn term(self, text: &[u8]) -> &[u8] {
        &text[self.start as usize..self.end as usize]
    }
}

impl Tokens {
    /// Sorts the tokens from an index on, which must all be of one kind.
    fn sort_from(&mut self, first: usize) {
        self.list[first..].sort_unstable_by_key(|token| (token.term(&self.text), token.position));
    }

    /// Returns the occurrences of each distinct term, once the tokens are sorted.
    fn groups(&self) -> impl Iterator<Item = &[Token]> {
        self.list.chunk_by(|a, b| a.kind == b.kind && a.term(&self.text) == b.term(&self.text))
    }
}

/// Analyzes the value of one field.
struct Analyzer<'a> {
    schema: &'a Schema,
    field: &'a Field,
    tokens: &'a mut Tokens,
    meter: &'a mut dyn Meter,
    words: u32,
    span: u32,
}

impl Analyzer<'_> {
    /// Appends the part of a section that follows the digest.
    fn put_section(&mut self, id: FieldId, value: &Value, out: &mut Vec<u8>) -> Result<()> {
        self.tokens.text.clear();
        self.tokens.list.clear();
        let mut bytes = 0;
        for item in value.items() {
            if let (Value::String(text), None) = (item, self.field.vector()) {
                bytes += if self.field.no_index { 0 } else { text.len().max(1) };
                check_limit(self.field, bytes, TEXT_BYTES_MAX, "bytes")?;
                self.meter.spend(text.len() as u64 / 2)?;
            }
            self.add_item(item)?;
        }
        self.tokens.sort_from(0);
        if self.field.is_stemmed() {
            self.add_stems()?;
        }
        put_number(out, self.words);
        put_number(out, self.span);
        let mut deltas = Vec::new();
        for group in self.tokens.groups() {
            deltas.clear();
            let mut previous = 0;
            for token in group.iter().filter(|token| token.position > 0) {
                put_number(&mut deltas, token.position - previous);
                previous = token.position;
            }
            put_chunk(out, &[&group[0].kind.header(id), group[0].term(&self.tokens.text)]);
            put_chunk(out, &[&deltas]);
        }
        Ok(())
    }

    fn add_item(&mut self, item: &Value) -> Result<()> {
        let field = self.field;
        let invalid = |what, text| failure(field, format_args!("Invalid {what}: '{}'", printable(text)));
        match (&field.kind, item) {
            (_, Value::Missing) if field.index_missing => self.add_term(Kind::Missing, &[]),
            (_, Value::Missing) | (FieldKind::Vector(_), _) => Ok(()),
            (FieldKind::Text { .. }, Value::String(text)) if !text.is_empty() => self.add_words(text),
            (FieldKind::Tag { separator: Some(separator), .. }, Value::String(text)) => {
                text.split(|byte| byte == separator).try_for_each(|tag| self.add_tag(tag.trim_ascii()))
            }
            (FieldKind::Tag { .. } | FieldKind::Text { .. }, Value::String(text)) => self.add_tag(text),
            (FieldKind::Tag { .. }, Value::Bool(flag)) => self.add_tag(bool_text(*flag)),
            (FieldKind::Numeric, Value::Number(number)) => {
                self.add_term(Kind::Ordered, &number_order(*number).to_be_bytes())
            }
            (FieldKind::Numeric, Value::String(text)) if self.schema.key_type == KeyType::Hash => {
                self.meter.spend_on_floats(text)?;
                let number = parse_number(text).ok_or_else(|| invalid("numeric value", text))?;
                self.add_item(&Value::Number(number))
            }
            (FieldKind::Geo, Value::String(text)) => {
                self.meter.spend_on_floats(text)?;
                let point = Point::parse(text).ok_or_else(|| invalid("geo string", text))?;
                self.add_term(Kind::Ordered, &point.0.to_be_bytes())
            }
            (kind, _) => Err(failure(field, format_args!("Invalid JSON type for {}", kind.name()))),
        }
    }

    fn add_tag(&mut self, tag: &[u8]) -> Result<()> {
        if tag.is_empty() && !self.field.index_empty { Ok(()) } else { self.add_term(Kind::Term, tag) }
    }

    fn add_term(&mut self, kind: Kind, term: &[u8]) -> Result<()> {
        if self.field.no_index {
            return Ok(());
        }
        let start = self.tokens.text.len();
        if kind == Kind::Term && !self.field.is_case_sensitive() {
            push_lowercase(term, &mut self.tokens.text);
        } else {
            self.tokens.text.extend_from_slice(term);
        }
        self.add_token(kind, start, 0)
    }

    fn add_words(&mut self, text: &[u8]) -> Result<()> {
        if self.field.no_index {
            return Ok(());
        }
        if self.span > 0 {
            self.span += ARRAY_GAP;
        }
        for (_, word) in words(text) {
            let start = self.tokens.text.len();
            push_lowercase(&word, &mut self.tokens.text);
            if !self.schema.is_stop_word(&self.tokens.text[start..]) {
                self.words += 1;
                self.span += 1;
                self.add_token(Kind::Term, start, self.span)?;
            }
        }
        Ok(())
    }

    /// Adds a token for the end of the buffer.
    fn add_token(&mut self, kind: Kind, start: usize, position: u32) -> Result<()> {
        let Tokens { text, list } = &mut *self.tokens;
        check_limit(self.field, list.len() + 1, TOKENS_MAX, "terms")?;
        list.push(Token { kind, start: start as u32, end: text.len() as u32, position });
        self.meter.spend(TOKEN_COST)
    }

    /// Stems each distinct word once, and adds the stem at all of the word's positions.
    fn add_stems(&mut self) -> Result<()> {
        let mut stems = Tokens::default();
        // The caller rejects a document with more terms.
        for group in self.tokens.groups().take(TERMS_MAX) {
            let word = group[0].term(&self.tokens.text);
            if word.len() >= STEMMED_BYTES_MIN
                && let Some(stem) = self.schema.language.stem(word, self.meter)?
            {
                let start = (self.tokens.text.len() + stems.text.len()) as u32;
                let end = start + stem.len() as u32;
                stems.text.extend_from_slice(stem.as_bytes());
                stems.list.extend(group.iter().map(|word| Token { kind: Kind::Stem, start, end, ..*word }));
            }
        }
        self.meter.spend(TOKEN_COST * stems.list.len() as u64)?;
        let first = self.tokens.list.len();
        self.tokens.text.extend(stems.text);
        self.tokens.list.extend(stems.list);
        self.tokens.sort_from(first);
        Ok(())
    }

    fn vector(&self, shape: &VectorField, value: &Value) -> Result<Option<Bytes>> {
        let size = shape.bytes();
        let dimensions = shape.dimensions;
        let not_a_vector = || failure(self.field, format_args!("Expected one array of {dimensions} numbers"));
        match (self.schema.key_type, value) {
            (_, Value::Missing | Value::Null) => Ok(None),
            (KeyType::Hash, Value::String(blob)) if blob.len() == size => Ok(Some(blob.to_vec().into())),
            (KeyType::Hash, Value::String(blob)) => {
                let sizes = format!("blob size {} (expected size {size})", blob.len());
                Err(failure(self.field, format_args!("Could not add vector with {sizes}")))
            }
            (_, Value::Array(items)) if items.len() == dimensions => {
                let mut vector = Vec::with_capacity(size);
                for item in items {
                    let Value::Number(number) = item else { return Err(not_a_vector()) };
                    let encoded = shape.component.encode(*number, &mut vector);
                    encoded.ok_or_else(|| failure(self.field, "Vector element out of range"))?;
                }
                Ok(Some(vector.into()))
            }
            _ => Err(not_a_vector()),
        }
    }
}

fn check_limit(field: &Field, count: usize, max: usize, unit: &str) -> Result<()> {
    if count <= max {
        return Ok(());
    }
    Err(Error::TooLarge(describe(field, format_args!("More than {max} {unit}"))))
}

fn failure(field: &Field, reason: impl Display) -> Error {
    Error::Unindexable(describe(field, reason))
}

fn describe(field: &Field, reason: impl Display) -> String {
    format!("{reason} (field `{}`)", printable(&field.name))
}
