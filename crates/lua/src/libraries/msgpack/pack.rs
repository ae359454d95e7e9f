//! `cmsgpack.pack`

use super::VALUE_COST;
use crate::{
    engine::{Error, Frame, Kind, Returned, output::Output},
    number::to_i64,
};

/// Tables that nest deeper than this are written as nil.
const DEPTH_MAX: usize = 16;

pub(super) fn pack(frame: &mut Frame<'_>) -> Returned {
    if frame.argument_count() == 0 {
        return Err(Error::Argument(0, "MessagePack pack needs input.".into()));
    }
    let mut packed = Output::new(frame.run);
    for position in 1..=frame.argument_count() {
        frame.push_copy(position)?;
        write_value(frame, &mut packed, 0)?;
    }
    frame.push_bytes(packed.bytes())?;
    Ok(1)
}

/// Pops a value and writes it.
fn write_value(frame: &mut Frame<'_>, packed: &mut Output<'_>, depth: usize) -> Result<(), Error> {
    frame.run.charge(VALUE_COST)?;
    match frame.kind(-1) {
        Kind::String => {
            let text = frame.value_bytes(-1)?.unwrap_or_default();
            write_length(packed, text.len(), Some((0xa0, 32)), [Some(0xd9), Some(0xda), Some(0xdb)])?;
            packed.extend(text)?;
        }
        Kind::Boolean => packed.push(if frame.is_true(-1) { 0xc3 } else { 0xc2 })?,
        Kind::Number => write_number(packed, frame.value_number(-1))?,
        Kind::Table if depth < DEPTH_MAX => write_table(frame, packed, depth)?,
        _ => packed.push(0xc0)?,
    }
    frame.pop(1);
    Ok(())
}

fn write_number(packed: &mut Output<'_>, number: f64) -> Result<(), Error> {
    let integer = to_i64(number);
    if number.is_infinite() || integer as f64 != number {
        let short = number as f32;
        if f64::from(short) == number {
            packed.push(0xca)?;
            return Ok(packed.extend(&short.to_be_bytes())?);
        }
        packed.push(0xcb)?;
        return Ok(packed.extend(&number.to_be_bytes())?);
    }
    let (mark, bytes) = match integer {
        -32..=127 => return Ok(packed.push(integer as u8)?),
        128..=0xff => (0xcc, 1),
        0x100..=0xffff => (0xcd, 2),
        0x1_0000..=0xffff_ffff => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -0x80..=-33 => (0xd0, 1),
        -0x8000..=-0x81 => (0xd1, 2),
        -0x8000_0000..=-0x8001 => (0xd2, 4),
        ..=-0x8000_0001 => (0xd3, 8),
    };
    packed.push(mark)?;
    Ok(packed.extend(integer.to_be_bytes().get(8 - bytes..).unwrap_or_default())?)
}

/// Writes the type byte of a value, and then the value's length. `short` is a type byte that can
/// contain a length below a limit. `marks` are the type bytes for lengths of 1, 2 and 4 bytes.
fn write_length(
    packed: &mut Output<'_>,
    length: usize,
    short: Option<(u8, usize)>,
    marks: [Option<u8>; 3],
) -> Result<(), Error> {
    if let Some((mark, limit)) = short
        && length < limit
    {
        return Ok(packed.push(mark | length as u8)?);
    }
    let bytes = (length as u32).to_be_bytes();
    for (mark, width) in marks.into_iter().zip([1, 2, 4]) {
        if let Some(mark) = mark
            && (width == 4 || length < 1 << (8 * width))
        {
            packed.push(mark)?;
            return Ok(packed.extend(bytes.get(4 - width..).unwrap_or_default())?);
        }
    }
    Ok(())
}

fn write_table(frame: &mut Frame<'_>, packed: &mut Output<'_>, depth: usize) -> Result<(), Error> {
    if !frame.reserve(4) {
        return Err("stack overflow (in function mp_encode_lua_table_as_map)".into());
    }
    let (is_array, count) = count_pairs(frame)?;
    if is_array {
        let length = frame.length(-1);
        write_length(packed, length, Some((0x90, 16)), [None, Some(0xdc), Some(0xdd)])?;
        for index in 1..=length as i32 {
            frame.get_index(-1, index)?;
            write_value(frame, packed, depth + 1)?;
        }
        return Ok(());
    }
    write_length(packed, count, Some((0x80, 16)), [None, Some(0xde), Some(0xdf)])?;
    frame.push_nil()?;
    while frame.next(-2)? {
        frame.push_copy(-2)?;
        write_value(frame, packed, depth + 1)?;
        write_value(frame, packed, depth + 1)?;
    }
    Ok(())
}

/// Returns whether the keys of the table on top of the stack are 1, 2, 3 and so on, and the number
/// of its pairs.
fn count_pairs(frame: &mut Frame<'_>) -> Result<(bool, usize), Error> {
    let mut count = 0;
    let mut max = 0.0;
    let mut is_array = true;
    frame.push_nil()?;
    while frame.next(-2)? {
        frame.run.charge(1)?;
        frame.pop(1);
        let key = if frame.kind(-1) == Kind::Number { frame.value_number(-1) } else { 0.0 };
        is_array &= key > 0.0 && key.fract() == 0.0 && key <= f64::from(i32::MAX);
        max = key.max(max);
        count += 1;
    }
    Ok((is_array && max == count as f64, count))
}
