//! The `struct` library, which packs numbers and strings into binary data. Based on `struct.c` by
//! Roberto Ierusalimschy.

use super::Functions;
use crate::{
    engine::{Error, Frame, Returned, output::Output},
    number::to_u64,
};

pub(super) const FUNCTIONS: &Functions = &[("pack", pack), ("size", size), ("unpack", unpack)];

const ITEM_COST: usize = 10;
const INTEGER_BYTES_MAX: usize = 32;

/// Reads a format such as `>I4s`, one option at a time.
struct Format<'a> {
    rest: &'a [u8],
    big_endian: bool,
    alignment: usize,
}

/// An option, and the size of its value in bytes. The size is 0 if it depends on the value.
struct Item {
    option: u8,
    size: usize,
}

impl<'a> Format<'a> {
    fn new(text: &'a [u8]) -> Format<'a> {
        let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
        Format { rest: text, big_endian: false, alignment: 1 }
    }

    fn next(&mut self) -> Result<Option<Item>, Error> {
        let Some((option, rest)) = self.rest.split_first() else { return Ok(None) };
        self.rest = rest;
        let size = match option {
            b'b' | b'B' | b'x' => 1,
            b'h' | b'H' => 2,
            b'f' => 4,
            b'l' | b'L' | b'T' | b'd' => 8,
            b'c' => self.number(1)?,
            b'i' | b'I' => match self.number(4)? {
                size if size > INTEGER_BYTES_MAX => {
                    let text = format!("integral size {size} is larger than limit of {INTEGER_BYTES_MAX}");
                    return Err(text.into());
                }
                size => size,
            },
            _ => 0,
        };
        Ok(Some(Item { option: *option, size }))
    }

    fn number(&mut self, default: usize) -> Result<usize, Error> {
        if !self.rest.first().is_some_and(u8::is_ascii_digit) {
            return Ok(default);
        }
        let mut number = 0;
        while let Some((digit @ b'0'..=b'9', rest)) = self.rest.split_first() {
            number = number * 10 + usize::from(digit - b'0');
            if number > i32::MAX as usize {
                return Err("integral size overflow".into());
            }
            self.rest = rest;
        }
        Ok(number)
    }

    /// Number of bytes between a position and the next one where a value may begin.
    fn padding(&self, position: usize, item: &Item) -> usize {
        if item.size == 0 || item.option == b'c' {
            return 0;
        }
        // The original library uses this formula even for sizes that aren't a power of two.
        let size = item.size.min(self.alignment);
        size.wrapping_sub(position & (size - 1)) & (size - 1)
    }

    /// Applies an option that reads or writes nothing, such as the byte order.
    fn control(&mut self, option: u8) -> Result<(), Error> {
        match option {
            b' ' => {}
            b'>' => self.big_endian = true,
            b'<' => self.big_endian = false,
            b'!' => {
                let alignment = self.number(8)?;
                if !alignment.is_power_of_two() {
                    return Err(format!("alignment {alignment} is not a power of 2").into());
                }
                self.alignment = alignment;
            }
            other => {
                let text = format!("invalid format option '{}'", char::from(other));
                return Err(Error::Argument(1, text));
            }
        }
        Ok(())
    }

    /// Converts little-endian bytes to the byte order of the format, and back.
    fn ordered(&self, bytes: &mut [u8]) {
        if self.big_endian {
            bytes.reverse();
        }
    }
}

fn pack(frame: &mut Frame<'_>) -> Returned {
    let mut format = Format::new(frame.bytes(1)?);
    let mut packed = Output::new(frame.run);
    let mut argument = 1;
    while let Some(item) = format.next()? {
        frame.run.charge(ITEM_COST)?;
        packed.repeat(&[0], format.padding(packed.bytes().len(), &item))?;
        let mut bytes = [0; INTEGER_BYTES_MAX];
        let bytes = bytes.get_mut(..item.size).unwrap_or_default();
        match item.option {
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                argument += 1;
                let number = to_u64(frame.number(argument)?).to_le_bytes();
                copy_start(bytes, &number);
            }
            b'f' => {
                argument += 1;
                bytes.copy_from_slice(&(frame.number(argument)? as f32).to_le_bytes());
            }
            b'd' => {
                argument += 1;
                bytes.copy_from_slice(&frame.number(argument)?.to_le_bytes());
            }
            b'x' => {}
            b'c' | b's' => {
                argument += 1;
                let text = frame.text(argument)?;
                let size = if item.size == 0 { text.len() } else { item.size };
                if text.len() < size {
                    return Err(Error::Argument(argument + 1, "string too short".into()));
                }
                packed.extend(text.part(..size).read()?)?;
                if item.option == b's' {
                    packed.push(0)?;
                }
                continue;
            }
            other => {
                format.control(other)?;
                continue;
            }
        }
        format.ordered(bytes);
        packed.extend(bytes)?;
    }
    frame.push_bytes(packed.bytes())?;
    Ok(1)
}

fn unpack(frame: &mut Frame<'_>) -> Returned {
    let mut format = Format::new(frame.bytes(1)?);
    let data = frame.text(2)?;
    let mut position = match frame.integer_or(3, 1)? {
        0 => return Err(Error::Argument(3, "offset must be 1 or greater".into())),
        position => (position as usize).wrapping_sub(1),
    };
    let too_short = || Error::Argument(2, "data string too short".into());
    let base = frame.top();
    while let Some(item) = format.next()? {
        frame.run.charge(ITEM_COST)?;
        position = position.wrapping_add(format.padding(position, &item));
        let rest = data.get(position..).filter(|rest| rest.len() >= item.size).ok_or_else(too_short)?;
        if !frame.reserve(2) {
            return Err("stack overflow (too many results)".into());
        }
        let mut bytes = [0; INTEGER_BYTES_MAX];
        let bytes = bytes.get_mut(..item.size).unwrap_or_default();
        let length = bytes.len();
        copy_start(bytes, rest.part(..length).read()?);
        format.ordered(bytes);
        let mut size = item.size;
        match item.option {
            b'b' | b'B' | b'h' | b'H' | b'l' | b'L' | b'T' | b'i' | b'I' => {
                frame.push_number(integer(bytes, item.option.is_ascii_lowercase()))?;
            }
            b'f' => {
                let bytes = bytes.first_chunk().ok_or_else(too_short)?;
                frame.push_number(f32::from_le_bytes(*bytes).into())?;
            }
            b'd' => frame.push_number(f64::from_le_bytes(*bytes.first_chunk().ok_or_else(too_short)?))?,
            b'x' => {}
            b'c' => {
                if size == 0 {
                    let previous = if frame.top() == base { None } else { frame.to_number(-1)? };
                    size = to_u64(previous.ok_or("format 'c0' needs a previous size")?) as usize;
                    frame.pop(1);
                }
                frame.push_bytes(rest.get(..size).ok_or_else(too_short)?.read()?)?;
            }
            b's' => {
                let end = rest.position(1, |byte| byte == 0)?.ok_or("unfinished string in data")?;
                frame.push_bytes(rest.part(..end).read()?)?;
                size = end + 1;
            }
            other => format.control(other)?,
        }
        position += size;
    }
    frame.push_number((position + 1) as f64)?;
    Ok(frame.top() - base)
}

/// Copies as many bytes as both slices have.
fn copy_start(to: &mut [u8], from: &[u8]) {
    to.iter_mut().zip(from).for_each(|(to, from)| *to = *from);
}

/// The integer in little-endian bytes. Only the lowest 8 bytes count.
fn integer(bytes: &[u8], is_signed: bool) -> f64 {
    let mut low = [0; 8];
    let length = bytes.len().min(8);
    copy_start(&mut low, bytes);
    let number = u64::from_le_bytes(low);
    if !is_signed {
        return number as f64;
    }
    let unused_bits = 64 - 8 * length as u32;
    (((number << (unused_bits % 64)) as i64) >> (unused_bits % 64)) as f64
}

fn size(frame: &mut Frame<'_>) -> Returned {
    let mut format = Format::new(frame.bytes(1)?);
    let mut position = 0;
    while let Some(item) = format.next()? {
        frame.run.charge(1)?;
        position += format.padding(position, &item);
        match item.option {
            b's' => return Err(Error::Argument(1, "option 's' has no fixed size".into())),
            b'c' if item.size == 0 => {
                return Err(Error::Argument(1, "option 'c0' has no fixed size".into()));
            }
            option if !option.is_ascii_alphanumeric() => format.control(option)?,
            _ => {}
        }
        position += item.size;
    }
    frame.push_number(position as f64)?;
    Ok(1)
}
