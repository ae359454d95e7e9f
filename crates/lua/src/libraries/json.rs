//! The `cjson` library, based on lua-cjson 2.1.0 as shipped with Redis 7.0.15.
//!
//! `serde_json` is no substitute, because applications may compare encoded documents byte for byte,
//! and `cjson` has its quirks: it writes an empty array as `{}`, `/` as `\/`, and numbers with 14
//! digits.

mod decode;
mod encode;

use super::Functions;
use crate::engine::{Error, Frame, Kind, Returned};

pub(super) const FUNCTIONS: &Functions = &[
    ("decode", decode::decode),
    ("decode_invalid_numbers", decode_invalid_numbers),
    ("decode_max_depth", decode_max_depth),
    ("encode", encode::encode),
    ("encode_invalid_numbers", encode_invalid_numbers),
    ("encode_keep_buffer", encode_keep_buffer),
    ("encode_max_depth", encode_max_depth),
    ("encode_number_precision", encode_number_precision),
    ("encode_sparse_array", encode_sparse_array),
];

/// The functions that feature level 2 adds.
pub(super) const LEVEL_2_FUNCTIONS: &Functions =
    &[("decode_array_with_array_mt", decode_array_with_array_mt)];

/// The metatable field that makes `encode` write a table as an array, even if it's empty.
const ARRAY_MARK: &str = "__is_cjson_array";

const VALUE_COST: usize = 15;

/// Settings of `cjson` that the script can change. In Redis, such a change also affects later
/// scripts.
#[derive(Clone, Copy)]
pub(crate) struct Settings {
    encode_invalid_numbers: InvalidNumbers,
    encode_keeps_buffer: bool,
    encode_depth_max: i32,
    encode_precision: i32,
    sparse_converts: bool,
    sparse_ratio: i32,
    sparse_safe: i32,
    decode_invalid_numbers: bool,
    decode_depth_max: i32,
    decode_marks_arrays: bool,
}

/// How `encode` treats infinity and NaN.
#[derive(Clone, Copy, PartialEq)]
enum InvalidNumbers {
    Refused,
    Written,
    Null,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            encode_invalid_numbers: InvalidNumbers::Refused,
            encode_keeps_buffer: true,
            encode_depth_max: 1000,
            encode_precision: 14,
            sparse_converts: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            decode_invalid_numbers: true,
            decode_depth_max: 1000,
            decode_marks_arrays: false,
        }
    }
}

pub(super) fn set_constants(frame: &mut Frame<'_>) -> Result<(), Error> {
    frame.push_null()?;
    frame.set_field(-2, "null")?;
    frame.push_bytes(b"cjson")?;
    frame.set_field(-2, "_NAME")?;
    frame.push_bytes(b"2.1.0")?;
    frame.set_field(-2, "_VERSION")
}

/// Changes a setting if the script gave a value, and pushes the setting.
fn set_integer(
    frame: &mut Frame<'_>,
    position: i32,
    range: std::ops::RangeInclusive<i32>,
    setting: fn(&mut Settings) -> &mut i32,
) -> Result<(), Error> {
    let mut settings = frame.run.json.get();
    if !frame.is_absent(position) {
        let value = frame.int(position)?;
        if !range.contains(&value) {
            let text = format!("expected integer between {} and {}", range.start(), range.end());
            return Err(Error::Argument(1, text));
        }
        *setting(&mut settings) = value;
        frame.run.json.set(settings);
    }
    frame.push_number((*setting(&mut settings)).into())?;
    Ok(())
}

fn set_boolean(
    frame: &mut Frame<'_>,
    position: i32,
    setting: fn(&mut Settings) -> &mut bool,
) -> Result<(), Error> {
    let mut settings = frame.run.json.get();
    if !frame.is_absent(position) {
        *setting(&mut settings) = match frame.kind(position) {
            Kind::Boolean => frame.is_true(position),
            _ => option(frame, position, &[("off", false), ("on", true)])?,
        };
        frame.run.json.set(settings);
    }
    frame.push_boolean(*setting(&mut settings))?;
    Ok(())
}

fn option<T: Copy>(frame: &mut Frame<'_>, position: i32, options: &[(&str, T)]) -> Result<T, Error> {
    let name = frame.run.quote(frame.bytes(position)?);
    let found = options.iter().find(|(option, _)| *option == name).map(|(_, value)| *value);
    found.ok_or_else(|| Error::Argument(position, format!("invalid option '{name}'")))
}

fn at_most(frame: &Frame<'_>, count: i32) -> Result<(), Error> {
    if frame.argument_count() > count {
        return Err(Error::Argument(count + 1, "found too many arguments".into()));
    }
    Ok(())
}

fn encode_sparse_array(frame: &mut Frame<'_>) -> Returned {
    at_most(frame, 3)?;
    set_boolean(frame, 1, |settings| &mut settings.sparse_converts)?;
    set_integer(frame, 2, 0..=i32::MAX, |settings| &mut settings.sparse_ratio)?;
    set_integer(frame, 3, 0..=i32::MAX, |settings| &mut settings.sparse_safe)?;
    Ok(3)
}

fn encode_max_depth(frame: &mut Frame<'_>) -> Returned {
    at_most(frame, 1)?;
    set_integer(frame, 1, 1..=i32::MAX, |settings| &mut settings.encode_depth_max)?;
    Ok(1)
}

fn decode_max_depth(frame: &mut Frame<'_>) -> Returned {
    at_most(frame, 1)?;
    set_integer(frame, 1, 1..=i32::MAX, |settings| &mut settings.decode_depth_max)?;
    Ok(1)
}

fn encode_number_precision(frame: &mut Frame<'_>) -> Returned {
    at_most(frame, 1)?;
    set_integer(frame, 1, 1..=14, |settings| &mut settings.encode_precision)?;
    Ok(1)
}

/// Each call has a buffer of its own, so this setting has no effect.
fn encode_keep_buffer(frame: &mut Frame<'_>) -> Returned {
    at_most(frame, 1)?;
    set_boolean(frame, 1, |settings| &mut settings.encode_keeps_buffer)?;
    Ok(1)
}

fn decode_array_with_array_mt(frame: &mut Frame<'_>) -> Returned {
    at_most(frame, 1)?;
    set_boolean(frame, 1, |settings| &mut settings.decode_marks_arrays)?;
    Ok(1)
}

fn decode_invalid_numbers(frame: &mut Frame<'_>) -> Returned {
    at_most(frame, 1)?;
    set_boolean(frame, 1, |settings| &mut settings.decode_invalid_numbers)?;
    Ok(1)
}

fn encode_invalid_numbers(frame: &mut Frame<'_>) -> Returned {
    at_most(frame, 1)?;
    let mut settings = frame.run.json.get();
    if !frame.is_absent(1) {
        use InvalidNumbers::{Null, Refused, Written};
        settings.encode_invalid_numbers = match frame.kind(1) {
            Kind::Boolean if frame.is_true(1) => Written,
            Kind::Boolean => Refused,
            _ => option(frame, 1, &[("off", Refused), ("on", Written), ("null", Null)])?,
        };
        frame.run.json.set(settings);
    }
    match settings.encode_invalid_numbers {
        InvalidNumbers::Refused => frame.push_boolean(false)?,
        InvalidNumbers::Written => frame.push_boolean(true)?,
        InvalidNumbers::Null => frame.push_bytes(b"null")?,
    }
    Ok(1)
}
