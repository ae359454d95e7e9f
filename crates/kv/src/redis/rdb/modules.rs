//! Module data in RDB files. JSON documents are decoded, and everything else is skipped.

use bytes::Bytes;

use super::{Input, Malformed, Part, Version, seal};
use crate::redis::json::{PARSE_COST, TYPE_NAME, canonical, text_of_cbor};

/// The type of a module's value.
pub(crate) const MODULE_VALUE: u8 = 7;
/// The opcodes before a string, and after the last item.
pub(crate) const MODULE_STRING: u8 = 5;
pub(crate) const MODULE_END: u8 = 0;

/// The ids of documents: the name of the type, and the version 3 or 4 in the lowest ten bits.
pub(crate) const JSON_AS_TEXT: u64 = 0x45E2_5238_DF91_2C03;
const JSON_AS_CBOR: u64 = JSON_AS_TEXT + 1;

/// Work and memory of converting a byte of CBOR, in copied bytes.
const CBOR_COST: u64 = 32;

/// A module value, or auxiliary module data that belongs to no key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModuleData {
    id: u64,
    items: u64,
    /// The first item that isn't a number.
    pub first_string: Option<Bytes>,
}

impl ModuleData {
    pub(super) fn read<I: Input>(input: &mut I) -> Result<ModuleData, I::Error> {
        let mut data = ModuleData { id: input.length()?, items: 0, first_string: None };
        loop {
            input.on_element()?;
            match input.length()? {
                0 => return Ok(data),
                1 | 2 => input.length().map(drop)?,
                3 => input.array::<4>().map(drop)?,
                4 => input.array::<8>().map(drop)?,
                5 => data.first_string = data.first_string.or(Some(input.string()?)),
                _ => return Err(Malformed::Bytes("a module's data is corrupt").into()),
            }
            data.items += 1;
        }
    }

    /// The nine-character name of the module type.
    pub fn name(&self) -> String {
        const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        (1..=9).map(|at| char::from(LETTERS[(self.id >> (64 - 6 * at)) as usize % 64])).collect()
    }
}

pub(super) fn read_value<I: Input>(input: &mut I) -> Result<Part, I::Error> {
    let data = ModuleData::read(input)?;
    if data.name() != TYPE_NAME {
        return Ok(Part::Foreign(format!("a value of the module type {}", data.name())));
    }
    let text = match (data.id, data.items, data.first_string) {
        (JSON_AS_TEXT, 1, text) => text,
        (JSON_AS_CBOR, 1, Some(cbor)) => {
            input.on_allocate(cbor.len() as u64 * CBOR_COST)?;
            text_of_cbor(&cbor).map(Bytes::from)
        }
        _ => None,
    };
    let Some(text) = text else {
        return Ok(Part::Foreign("a JSON document in an unknown encoding (--scan avoids it)".into()));
    };
    input.on_allocate((text.len() * PARSE_COST) as u64)?;
    Ok(match canonical(&text) {
        Ok(text) => Part::Json(text.into()),
        Err(_) => Part::Foreign("a document with invalid JSON or more than 127 levels".into()),
    })
}

/// Builds the `RESTORE` payload for a JSON document.
pub fn json_payload(text: &[u8]) -> Vec<u8> {
    /// Precedes a length of 64 bits.
    const LONG: u8 = 0x81;
    let id = JSON_AS_TEXT.to_be_bytes();
    let len = (text.len() as u64).to_be_bytes();
    let mut payload =
        [&[MODULE_VALUE, LONG][..], &id, &[MODULE_STRING, LONG], &len, text, &[MODULE_END]].concat();
    seal(&mut payload, Version::REDIS_8_8);
    payload
}
