//! `cmsgpack.unpack` and its variants

use super::VALUE_COST;
use crate::engine::{Error, Frame, Returned, Text};

pub(super) fn unpack(frame: &mut Frame<'_>) -> Returned {
    unpack_from(frame, 0, 0)
}

pub(super) fn unpack_one(frame: &mut Frame<'_>) -> Returned {
    let offset = frame.integer_or(2, 0)?;
    unpack_from(frame, 1, offset)
}

pub(super) fn unpack_limit(frame: &mut Frame<'_>) -> Returned {
    let limit = frame.integer(2)?;
    let offset = frame.integer_or(3, 0)?;
    unpack_from(frame, limit, offset)
}

/// Unpacks up to `limit` values. The first result is the offset of the next value, or -1 at the end
/// of the data. If `limit` and `offset` are 0, returns all values without an offset.
fn unpack_from(frame: &mut Frame<'_>, limit: i64, offset: i64) -> Returned {
    let data = frame.text(1)?;
    if offset < 0 || limit < 0 {
        let length = data.len();
        let text = format!("Invalid request to unpack with offset of {offset} and limit of {length}.");
        return Err(text.into());
    }
    let Some(mut rest) = data.get(offset as usize..) else {
        return Err(format!("Start offset {offset} greater than input length {}.", data.len()).into());
    };
    let returns_all = limit == 0 && offset == 0;
    let before = frame.top();
    let mut count = 0;
    while !rest.is_empty() && (returns_all || count < limit) {
        read_value(frame, &mut rest)?;
        count += 1;
    }
    if !returns_all {
        frame.push_number(if rest.is_empty() { -1.0 } else { (data.len() - rest.len()) as f64 })?;
        frame.move_top_to(before + 1)?;
    }
    Ok(frame.top() - before)
}

/// An array or map that is being unpacked. Its table is on the stack.
enum Level {
    Array { index: i32, left: usize },
    Map { has_key: bool, left: usize },
}

enum Item {
    /// A value is on top of the stack.
    Value,
    Container(Level),
}

/// Unpacks a value, including all elements of an array or map, and pushes it.
fn read_value(frame: &mut Frame<'_>, data: &mut Text<'_>) -> Result<(), Error> {
    let mut levels = Vec::new();
    loop {
        frame.run.charge(VALUE_COST)?;
        // Make room for the value, for a key, and for the offset that the caller adds.
        if !frame.reserve(3) {
            let text = "too many return values at once; use unpack_one or unpack_limit instead.";
            return Err(format!("stack overflow ({text})").into());
        }
        if let Item::Container(level) = read_item(frame, data)? {
            frame.push_table(0, 0)?;
            levels.push(level);
        } else if let Some(level) = levels.last_mut() {
            store(frame, level)?;
        }
        // A complete array or map is an element of the one that contains it.
        while let Some(Level::Array { left: 0, .. } | Level::Map { left: 0, .. }) = levels.last() {
            levels.pop();
            if let Some(level) = levels.last_mut() {
                store(frame, level)?;
            }
        }
        if levels.is_empty() {
            return Ok(());
        }
    }
}

/// Moves the value on top of the stack into the table below. If the value is a key, it stays on the
/// stack until the next value comes.
fn store(frame: &mut Frame<'_>, level: &mut Level) -> Result<(), Error> {
    match level {
        Level::Array { index, left } => {
            *index += 1;
            *left -= 1;
            frame.set_index(-2, *index)?;
        }
        Level::Map { has_key, left } => {
            *has_key = !*has_key;
            if !*has_key {
                *left -= 1;
                frame.set(-3)?;
            }
        }
    }
    Ok(())
}

fn read_item(frame: &mut Frame<'_>, data: &mut Text<'_>) -> Result<Item, Error> {
    let [mark] = take(data)?;
    let array = |left| Ok(Item::Container(Level::Array { index: 0, left }));
    let map = |left| Ok(Item::Container(Level::Map { has_key: false, left }));
    let number = match mark {
        0x00..=0x7f => mark.into(),
        0xe0..=0xff => (mark as i8).into(),
        0xcc => u8::from_be_bytes(take(data)?).into(),
        0xcd => u16::from_be_bytes(take(data)?).into(),
        0xce => u32::from_be_bytes(take(data)?).into(),
        // The original library returns unsigned integers of this size as signed ones.
        0xcf | 0xd3 => i64::from_be_bytes(take(data)?) as f64,
        0xd0 => i8::from_be_bytes(take(data)?).into(),
        0xd1 => i16::from_be_bytes(take(data)?).into(),
        0xd2 => i32::from_be_bytes(take(data)?).into(),
        0xca => f32::from_be_bytes(take(data)?).into(),
        0xcb => f64::from_be_bytes(take(data)?),
        0x80..=0x8f => return map(usize::from(mark & 0x0f)),
        0xde => return map(u16::from_be_bytes(take(data)?).into()),
        0xdf => return map(u32::from_be_bytes(take(data)?) as usize),
        0x90..=0x9f => return array(usize::from(mark & 0x0f)),
        0xdc => return array(u16::from_be_bytes(take(data)?).into()),
        0xdd => return array(u32::from_be_bytes(take(data)?) as usize),
        0xa0..=0xbf => return push_text(frame, data, usize::from(mark & 0x1f)),
        0xd9 => {
            let length = u8::from_be_bytes(take(data)?);
            return push_text(frame, data, length.into());
        }
        0xda => {
            let length = u16::from_be_bytes(take(data)?);
            return push_text(frame, data, length.into());
        }
        0xdb => {
            let length = u32::from_be_bytes(take(data)?);
            return push_text(frame, data, length as usize);
        }
        0xc0 => {
            frame.push_nil()?;
            return Ok(Item::Value);
        }
        0xc2 | 0xc3 => {
            frame.push_boolean(mark == 0xc3)?;
            return Ok(Item::Value);
        }
        0xc1 | 0xc4..=0xc9 | 0xd4..=0xd8 => return Err("Bad data format in input.".into()),
    };
    frame.push_number(number)?;
    Ok(Item::Value)
}

fn push_text(frame: &mut Frame<'_>, data: &mut Text<'_>, length: usize) -> Result<Item, Error> {
    frame.push_bytes(take_bytes(data, length)?)?;
    Ok(Item::Value)
}

const MISSING: &str = "Missing bytes in input.";

#[inline]
fn take<const N: usize>(data: &mut Text<'_>) -> Result<[u8; N], Error> {
    Ok(*take_bytes(data, N)?.first_chunk().ok_or(MISSING)?)
}

#[inline]
fn take_bytes<'a>(data: &mut Text<'a>, length: usize) -> Result<&'a [u8], Error> {
    let taken = data.get(..length).ok_or(MISSING)?;
    *data = data.part(length..);
    Ok(taken.read()?)
}
