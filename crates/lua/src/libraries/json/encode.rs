//! `cjson.encode`

use super::{ARRAY_MARK, InvalidNumbers, Settings, VALUE_COST};
use crate::{
    engine::{Error, Frame, Kind, Returned, output::Output},
    number::{general, to_i32},
};

/// A table that is being encoded. The table is on the stack.
enum Level {
    /// The next index to encode, and the last index.
    Array { next: i32, last: i32 },
    /// The key of the last pair is on the stack.
    Object { is_first: bool },
}

pub(super) fn encode(frame: &mut Frame<'_>) -> Returned {
    if frame.argument_count() != 1 {
        return Err(Error::Argument(1, "expected 1 argument".into()));
    }
    let settings = frame.run.json.get();
    let mut json = Output::new(frame.run);
    let mut levels = Vec::new();
    frame.push_copy(1)?;
    loop {
        // A value is on top of the stack.
        frame.run.charge(VALUE_COST)?;
        if frame.kind(-1) == Kind::Table {
            open(frame, &settings, &mut json, &mut levels)?;
        } else {
            write_scalar(frame, &settings, &mut json)?;
            frame.pop(1);
        }
        if !push_next(frame, &settings, &mut json, &mut levels)? {
            frame.push_bytes(json.bytes())?;
            return Ok(1);
        }
    }
}

/// Begins to write the table on top of the stack.
fn open(
    frame: &mut Frame<'_>,
    settings: &Settings,
    json: &mut Output<'_>,
    levels: &mut Vec<Level>,
) -> Result<(), Error> {
    let depth = levels.len() + 1;
    if depth > settings.encode_depth_max as usize || !frame.reserve(3) {
        return Err(format!("Cannot serialise, excessive nesting ({depth})").into());
    }
    let length = match is_marked_as_array(frame)? {
        true => Some(i32::try_from(frame.length(-1)).unwrap_or(i32::MAX)),
        false => array_length(frame, settings)?.filter(|length| *length > 0),
    };
    if let Some(last) = length {
        json.push(b'[')?;
        levels.push(Level::Array { next: 1, last });
    } else {
        json.push(b'{')?;
        frame.push_nil()?;
        levels.push(Level::Object { is_first: true });
    }
    Ok(())
}

/// Whether the table on top of the stack has the [`ARRAY_MARK`], which a run with loose metering ignores.
fn is_marked_as_array(frame: &mut Frame<'_>) -> Result<bool, Error> {
    if !frame.run.is_strict() || !frame.get_metatable(-1)? {
        return Ok(false);
    }
    frame.get_field(-1, ARRAY_MARK)?;
    let is_marked = frame.is_true(-1);
    frame.pop(2);
    Ok(is_marked)
}

/// Pushes the next value of the innermost table, and closes tables that have ended. Returns false
/// if all tables have ended.
fn push_next(
    frame: &mut Frame<'_>,
    settings: &Settings,
    json: &mut Output<'_>,
    levels: &mut Vec<Level>,
) -> Result<bool, Error> {
    while let Some(level) = levels.last_mut() {
        match level {
            Level::Array { next, last } if *next <= *last => {
                if *next > 1 {
                    json.push(b',')?;
                }
                frame.get_index(-1, *next)?;
                *next = next.saturating_add(1);
                return Ok(true);
            }
            Level::Array { .. } => json.push(b']')?,
            Level::Object { is_first } => {
                if frame.next(-2)? {
                    if !std::mem::replace(is_first, false) {
                        json.push(b',')?;
                    }
                    write_key(frame, settings, json)?;
                    return Ok(true);
                }
                json.push(b'}')?;
            }
        }
        frame.pop(1);
        levels.pop();
    }
    Ok(false)
}

/// Writes a key, which lies on the stack below its value.
fn write_key(frame: &mut Frame<'_>, settings: &Settings, json: &mut Output<'_>) -> Result<(), Error> {
    match frame.kind(-2) {
        Kind::Number => {
            json.push(b'"')?;
            write_number(frame, -2, settings, json)?;
            json.extend(b"\":")?;
        }
        Kind::String => {
            write_string(frame.value_bytes(-2)?.unwrap_or_default(), json)?;
            json.push(b':')?;
        }
        _ => return Err(refused(frame, -2, "table key must be a number or string")),
    }
    Ok(())
}

fn write_scalar(frame: &mut Frame<'_>, settings: &Settings, json: &mut Output<'_>) -> Result<(), Error> {
    match frame.kind(-1) {
        Kind::String => write_string(frame.value_bytes(-1)?.unwrap_or_default(), json)?,
        Kind::Number => write_number(frame, -1, settings, json)?,
        Kind::Boolean if frame.is_true(-1) => json.extend(b"true")?,
        Kind::Boolean => json.extend(b"false")?,
        Kind::Nil => json.extend(b"null")?,
        Kind::Pointer if frame.address(-1) == 0 => json.extend(b"null")?,
        _ => return Err(refused(frame, -1, "type not supported")),
    }
    Ok(())
}

fn refused(frame: &Frame<'_>, position: i32, reason: &str) -> Error {
    format!("Cannot serialise {}: {reason}", frame.type_name(position)).into()
}

fn write_number(
    frame: &Frame<'_>,
    position: i32,
    settings: &Settings,
    json: &mut Output<'_>,
) -> Result<(), Error> {
    let number = frame.value_number(position);
    let text = match settings.encode_invalid_numbers {
        _ if number.is_finite() => frame.run.format_general(number, settings.encode_precision as usize)?,
        InvalidNumbers::Refused => return Err(refused(frame, position, "must not be NaN or Inf")),
        InvalidNumbers::Written if number.is_nan() => "nan".into(),
        InvalidNumbers::Written => general(number, 14),
        InvalidNumbers::Null => "null".into(),
    };
    Ok(json.extend(text.as_bytes())?)
}

fn write_string(text: &[u8], json: &mut Output<'_>) -> Result<(), Error> {
    json.push(b'"')?;
    let mut rest = text;
    while let Some(length) = rest.iter().position(|byte| needs_escape(*byte))
        && let Some((plain, &[byte, ref after @ ..])) = rest.split_at_checked(length)
    {
        json.extend(plain)?;
        match byte {
            b'"' | b'\\' | b'/' => json.extend(&[b'\\', byte])?,
            8 => json.extend(b"\\b")?,
            b'\t' => json.extend(b"\\t")?,
            b'\n' => json.extend(b"\\n")?,
            12 => json.extend(b"\\f")?,
            b'\r' => json.extend(b"\\r")?,
            _ => json.extend(&[b'\\', b'u', b'0', b'0', hex_digit(byte >> 4), hex_digit(byte & 15)])?,
        }
        rest = after;
    }
    json.extend(rest)?;
    Ok(json.push(b'"')?)
}

fn hex_digit(value: u8) -> u8 {
    if value < 10 { b'0' + value } else { b'a' + value - 10 }
}

fn needs_escape(byte: u8) -> bool {
    matches!(byte, 0..=31 | b'"' | b'\\' | b'/' | 127)
}

/// Returns the length of the table on top of the stack if all its keys are positive integers.
/// Returns `None` if the table must be written as an object.
fn array_length(frame: &mut Frame<'_>, settings: &Settings) -> Result<Option<i32>, Error> {
    let mut max = 0;
    let mut count = 0_i32;
    frame.push_nil()?;
    while frame.next(-2)? {
        frame.run.charge(1)?;
        let key = if frame.kind(-2) == Kind::Number { frame.value_number(-2) } else { 0.0 };
        if key < 1.0 || key.fract() != 0.0 {
            frame.pop(2);
            return Ok(None);
        }
        if key > f64::from(max) {
            max = to_i32(key);
        }
        count += 1;
        frame.pop(1);
    }
    let is_sparse = settings.sparse_ratio > 0
        && max > count.wrapping_mul(settings.sparse_ratio)
        && max > settings.sparse_safe;
    if is_sparse && !settings.sparse_converts {
        return Err(refused(frame, -1, "excessively sparse array"));
    }
    Ok((!is_sparse).then_some(max))
}
