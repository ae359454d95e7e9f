//! The values of a document, and the samples and digests that a row keeps of them.

use std::{borrow::Cow, slice};

use sha2::{Digest, Sha256};

use super::put_chunk;
use crate::{Meter, Result};

const SAMPLE_BYTES_MAX: usize = 128;

// The first byte of a sample.
const MISSING: u8 = 0;
const NULL: u8 = 1;
const BOOL: u8 = 2;
const NUMBER: u8 = 3;
pub(super) const STRING: u8 = 4;
const OTHER: u8 = 5;

/// The content of a hash field, or the result of a JSON path.
#[derive(Debug, Clone, PartialEq)]
pub enum Value<'a> {
    /// The field doesn't exist, or the path has no match.
    Missing,
    /// JSON's `null`, which is neither indexed nor missing.
    Null,
    /// A JSON boolean.
    Bool(bool),
    /// A JSON number.
    Number(f64),
    /// A hash value or a JSON string.
    String(Cow<'a, [u8]>),
    /// A JSON array, or several matches of a path.
    Array(Vec<Value<'a>>),
    /// A JSON object or a nested array, which no field can index.
    Object,
}

/// The first value of a field, as far as its row knows it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum SortValue<'a> {
    /// The field is missing or null.
    Missing,
    /// The value of a `NUMERIC` field.
    Number(f64),
    /// A string in its original case.
    Text(&'a [u8]),
    /// A vector or a string of more than 128 bytes, which only the document has.
    NotStored,
}

impl SortValue<'_> {
    pub(super) fn from_sample(sample: &[u8]) -> SortValue<'_> {
        match sample {
            [] | [MISSING | NULL] => SortValue::Missing,
            [BOOL | STRING, text @ ..] => SortValue::Text(text),
            [NUMBER, bits @ ..] => {
                bits.try_into().map(f64::from_be_bytes).map_or(SortValue::NotStored, SortValue::Number)
            }
            _ => SortValue::NotStored,
        }
    }
}

impl Value<'_> {
    /// Returns the elements of an array, or else the value itself, without nulls.
    pub(super) fn items(&self) -> impl Iterator<Item = &Self> {
        self.as_slice().iter().filter(|item| !matches!(item, Value::Null))
    }

    /// Appends the sample and the digest. The digest is empty if the sample is the whole value.
    pub(super) fn put_identity(&self, out: &mut Vec<u8>, meter: &mut dyn Meter) -> Result<()> {
        let buffer = &mut [0; 8];
        let (tag, content) = self.items().next().unwrap_or(&Value::Null).encode(buffer);
        let fits = content.len() <= SAMPLE_BYTES_MAX;
        let (tag, sample) = if fits { (tag, content) } else { (OTHER, &[][..]) };
        put_chunk(out, &[&[tag], sample]);
        if fits && !matches!(self, Value::Array(_)) {
            put_chunk(out, &[]);
            return Ok(());
        }
        let mut hasher = Sha256::new();
        for item in self.as_slice() {
            let (tag, content) = item.encode(buffer);
            meter.spend(2 + content.len() as u64 / 8)?;
            hasher.update([tag]);
            hasher.update((content.len() as u32).to_be_bytes());
            hasher.update(content);
        }
        put_chunk(out, &[&hasher.finalize()[..]]);
        Ok(())
    }

    fn as_slice(&self) -> &[Self] {
        if let Value::Array(items) = self { items } else { slice::from_ref(self) }
    }

    fn encode<'a>(&'a self, buffer: &'a mut [u8; 8]) -> (u8, &'a [u8]) {
        match self {
            Value::Missing => (MISSING, &[]),
            Value::Null => (NULL, &[]),
            Value::Bool(flag) => (BOOL, bool_text(*flag)),
            Value::Number(number) => {
                *buffer = number.to_be_bytes();
                (NUMBER, buffer)
            }
            Value::String(text) => (STRING, text),
            Value::Array(_) | Value::Object => (OTHER, &[]),
        }
    }
}

pub(super) fn bool_text(flag: bool) -> &'static [u8] {
    if flag { b"true" } else { b"false" }
}
