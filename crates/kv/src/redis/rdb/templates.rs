//! The compact hashes of Redis 8.10, which share their field names through a template.

use std::sync::Arc;

use bytes::Bytes;

use super::{Input, Malformed, Part, Version, packed::Packing};
use crate::redis::numbers::parse_unsigned;

/// The field names of compact hashes, in the order of their values.
pub type Template = Arc<Vec<Bytes>>;

// A payload contains its template, whereas a file refers to an earlier record.
const PACKED_IN_PAYLOAD: u8 = 29;
const PACKED_IN_FILE: u8 = 30;
const PLAIN_IN_PAYLOAD: u8 = 31;
const PLAIN_IN_FILE: u8 = 32;

/// Memory for a field name, including spare capacity and the text of an integer.
const FIELD_BYTES: u64 = 96;

const CORRUPT: Malformed = Malformed::Bytes("a compact hash doesn't match any template");

/// Whether a type is one of the compact hashes. Other products use the same numbers differently.
pub fn is_compact_hash(value_type: u8, version: Version) -> bool {
    version.has_templates() && (PACKED_IN_PAYLOAD..=PLAIN_IN_FILE).contains(&value_type)
}

pub(super) fn read_hash<I: Input>(
    input: &mut I,
    value_type: u8,
    visit: &mut impl FnMut(&mut I, Part) -> Result<(), I::Error>,
) -> Result<(), I::Error> {
    let (template, mut packed) = match value_type {
        PACKED_IN_PAYLOAD => {
            let template = read_inline(input)?;
            let mut values = Packing::Listpack.read(input)?;
            // The id only has a meaning on the source.
            values.next(input)?;
            (Some(template), Some(values))
        }
        PACKED_IN_FILE => {
            let mut values = Packing::Listpack.read(input)?;
            (parse_unsigned(&values.next(input)?).and_then(|id| input.template(id)), Some(values))
        }
        PLAIN_IN_PAYLOAD => (Some(read_inline(input)?), None),
        _ => (input.length().map(|id| input.template(id))?, None),
    };
    for field in template.ok_or(CORRUPT)?.iter() {
        let value = match &mut packed {
            Some(values) => values.next(input)?,
            None => input.string()?,
        };
        visit(input, Part::Field(field.clone(), value, None))?;
    }
    if packed.is_none_or(|values| values.is_empty()) { Ok(()) } else { Err(CORRUPT.into()) }
}

/// Reads a count and that many field names.
pub(super) fn read<I: Input>(input: &mut I) -> Result<Template, I::Error> {
    let mut fields = Vec::new();
    for _ in 0..input.length()? {
        input.on_allocate(FIELD_BYTES)?;
        fields.push(input.string()?);
    }
    Ok(fields.into())
}

/// Reads the template in a payload.
fn read_inline<I: Input>(input: &mut I) -> Result<Template, I::Error> {
    match input.length()? {
        0 => {
            let mut names = Packing::Listpack.read(input)?;
            let mut fields = Vec::new();
            while !names.is_empty() {
                input.on_allocate(FIELD_BYTES)?;
                fields.push(names.next(input)?);
            }
            Ok(fields.into())
        }
        1 => read(input),
        _ => Err(CORRUPT.into()),
    }
}
