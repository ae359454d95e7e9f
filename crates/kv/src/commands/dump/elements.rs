//! Reads the elements of a collection from a payload of `DUMP`, in all encodings since Redis 4.0.
//!
//! Small collections are packed: a single string contains several elements. In a packed hash,
//! fields and values alternate. In a packed sorted set, members and scores alternate.

use bytes::Bytes;

use super::{BAD_FORMAT, input::Input};
use crate::{Call, CommandError, Failure, data::collection::Kind, redis::numbers::parse_double};

pub(super) struct Elements {
    kind: Kind,
    encoding: Encoding,
    input: Input,
    /// Number of strings in `input` that haven't been read.
    left: usize,
    /// Unread rest of the last packed string.
    packed: Option<(Packing, Input)>,
    /// Number of elements that have been read.
    seen: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Strings,
    Packed(Packing),
    /// Each string is either a single element or a listpack.
    Mixed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Packing {
    Listpack,
    Ziplist,
    /// Array of integers with this many bytes each. 0: the header hasn't been read.
    Intset(u32),
}

impl Elements {
    pub(super) fn new(type_of_value: u8, mut input: Input) -> Result<Elements, CommandError> {
        let (kind, encoding) = match type_of_value {
            1 => (Kind::List, Encoding::Strings),
            2 => (Kind::Set, Encoding::Strings),
            4 => (Kind::Hash, Encoding::Strings),
            5 => (Kind::SortedSet, Encoding::Strings),
            10 | 14 => (Kind::List, Encoding::Packed(Packing::Ziplist)),
            11 => (Kind::Set, Encoding::Packed(Packing::Intset(0))),
            12 => (Kind::SortedSet, Encoding::Packed(Packing::Ziplist)),
            13 => (Kind::Hash, Encoding::Packed(Packing::Ziplist)),
            16 | 25 => (Kind::Hash, Encoding::Packed(Packing::Listpack)),
            17 => (Kind::SortedSet, Encoding::Packed(Packing::Listpack)),
            18 => (Kind::List, Encoding::Mixed),
            20 => (Kind::Set, Encoding::Packed(Packing::Listpack)),
            _ => return Err(BAD_FORMAT),
        };
        let left = match type_of_value {
            4 => input.length()?.saturating_mul(2),
            10..14 | 16 | 17 | 20 | 25 => 1,
            _ => input.length()?,
        };
        Ok(Elements { kind, encoding, input, left, packed: None, seen: 0 })
    }

    pub(super) fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the next element, or `None` after the last one. Fails if the payload continues after
    /// the last element.
    pub(super) fn next(&mut self, call: &mut Call) -> Result<Option<Bytes>, Failure> {
        /// A small element takes much more memory than its bytes, so the number of elements counts
        /// as work.
        const ELEMENTS_PER_STEP: u64 = 8;
        self.seen += 1;
        call.spend(u64::from(self.seen.is_multiple_of(ELEMENTS_PER_STEP)))?;
        loop {
            if let Some((packing, input)) = &mut self.packed {
                match packing.next(input)? {
                    Some(element) => return Ok(Some(element)),
                    None => self.packed = None,
                }
            }
            if self.left == 0 {
                self.input.finish()?;
                return Ok(None);
            }
            self.left -= 1;
            let form = if self.encoding == Encoding::Mixed { self.input.length()? } else { 0 };
            let text = self.input.text(call)?;
            self.packed = match (self.encoding, form) {
                (Encoding::Strings, _) | (Encoding::Mixed, 1) => return Ok(Some(text)),
                (Encoding::Packed(packing), _) => Some(packing.open(text)?),
                (Encoding::Mixed, 2) => Some(Packing::Listpack.open(text)?),
                (Encoding::Mixed, _) => return Err(BAD_FORMAT.into()),
            };
        }
    }

    /// Returns the score of the member that was read last.
    pub(super) fn score(&mut self, call: &mut Call) -> Result<f64, Failure> {
        let score = match self.encoding {
            Encoding::Strings => Some(f64::from_le_bytes(self.input.array()?)),
            _ => self.next(call)?.and_then(|text| parse_double(&text)),
        };
        Ok(score.filter(|score| !score.is_nan()).ok_or(BAD_FORMAT)?)
    }
}

/// Byte after the last element of a listpack or ziplist.
const END: u8 = 0xff;

impl Packing {
    /// Reads the header of a packed string, and returns the elements after it.
    fn open(self, text: Bytes) -> Result<(Packing, Input), CommandError> {
        let mut input = Input::new(text);
        let packing = match self {
            // Header: size in bytes (u32), and number of elements (u16).
            Packing::Listpack => input.take(6).map(|_| self)?,
            // Header: size in bytes (u32), position of the last element (u32), and number of
            // elements (u16).
            Packing::Ziplist => input.take(10).map(|_| self)?,
            Packing::Intset(_) => {
                let (width, len) = (u32::from_le_bytes(input.array()?), u32::from_le_bytes(input.array()?));
                if !matches!(width, 2 | 4 | 8) || input.len() as u64 != u64::from(width) * u64::from(len) {
                    return Err(BAD_FORMAT);
                }
                Packing::Intset(width)
            }
        };
        Ok((packing, input))
    }

    fn next(self, input: &mut Input) -> Result<Option<Bytes>, CommandError> {
        match self {
            Packing::Listpack => next_of_listpack(input),
            Packing::Ziplist => next_of_ziplist(input),
            Packing::Intset(_) if input.len() == 0 => Ok(None),
            Packing::Intset(width) => integer(input, width as usize).map(Some),
        }
    }
}

/// Reads a little-endian integer of up to 8 bytes, and returns it as decimal text.
fn integer(input: &mut Input, width: usize) -> Result<Bytes, CommandError> {
    let mut bytes = [0; 8];
    bytes[8 - width..].copy_from_slice(&input.take(width)?);
    Ok((i64::from_le_bytes(bytes) >> (64 - 8 * width)).to_string().into())
}

fn end(input: &Input) -> Result<Option<Bytes>, CommandError> {
    input.finish().map(|()| None)
}

pub(super) fn next_of_listpack(input: &mut Input) -> Result<Option<Bytes>, CommandError> {
    let before = input.len();
    let first = input.byte()?;
    let element = match first {
        END => return end(input),
        0..0x80 => first.to_string().into(),
        0x80..0xc0 => input.take((first & 0x3f).into())?,
        0xc0..0xe0 => {
            let bits = u16::from(first) << 8 | u16::from(input.byte()?);
            (bits.cast_signed() << 3 >> 3).to_string().into()
        }
        0xe0..0xf0 => {
            let len = usize::from(first & 0x0f) << 8 | usize::from(input.byte()?);
            input.take(len)?
        }
        0xf0 => {
            let len = u32::from_le_bytes(input.array()?);
            input.take(len as usize)?
        }
        0xf1..=0xf3 => integer(input, usize::from(first - 0xf1) + 2)?,
        0xf4 => integer(input, 8)?,
        _ => return Err(BAD_FORMAT),
    };
    // The length of the element follows, with 7 bits in each byte.
    input.take(length_bytes(before - input.len()))?;
    Ok(Some(element))
}

/// Number of bytes that a listpack uses for the length of an element.
fn length_bytes(len: usize) -> usize {
    match len {
        0..128 => 1,
        128..16_383 => 2,
        16_383..2_097_151 => 3,
        2_097_151..268_435_455 => 4,
        _ => 5,
    }
}

fn next_of_ziplist(input: &mut Input) -> Result<Option<Bytes>, CommandError> {
    match input.byte()? {
        END => return end(input),
        // An element begins with the length of the previous one, in one or five bytes.
        0xfe => input.take(4).map(drop)?,
        _ => {}
    }
    let first = input.byte()?;
    let len = match first {
        0..0x40 => first.into(),
        0x40..0x80 => usize::from(first & 0x3f) << 8 | usize::from(input.byte()?),
        0x80 => u32::from_be_bytes(input.array()?) as usize,
        0xc0 => return integer(input, 2).map(Some),
        0xd0 => return integer(input, 4).map(Some),
        0xe0 => return integer(input, 8).map(Some),
        0xf0 => return integer(input, 3).map(Some),
        0xfe => return integer(input, 1).map(Some),
        0xf1..=0xfd => return Ok(Some((first - 0xf1).to_string().into())),
        _ => return Err(BAD_FORMAT),
    };
    input.take(len).map(Some)
}
