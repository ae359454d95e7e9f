//! Packed encodings of small collections: listpack, ziplist, zipmap and intset.

use bytes::Bytes;

use super::{Input, Malformed};

pub(super) const CORRUPT: Malformed = Malformed::Bytes("a packed collection is corrupt");

/// Byte after the last element of a listpack, a ziplist or a zipmap.
const END: u8 = 0xff;

#[derive(Debug, Clone, Copy)]
pub(super) enum Packing {
    /// Since Redis 7.0, and in all streams.
    Listpack,
    Ziplist,
    /// Hashes before Redis 2.6.
    Zipmap,
    /// An array of integers with the same width.
    Intset,
}

/// A cursor over a packed string. Decoding all elements at once would take far more memory.
pub(super) struct Elements {
    packing: Packing,
    rest: Bytes,
    /// Width of an intset's integers, in bytes.
    width: u64,
    /// Number of elements that were read.
    count: u64,
}

impl Elements {
    pub(super) fn is_empty(&self) -> bool {
        match self.packing {
            Packing::Intset => self.rest.is_empty(),
            _ => self.rest[..] == [END],
        }
    }

    /// Returns the next element, which must exist. An integer becomes decimal text.
    pub(super) fn next<I: Input>(&mut self, input: &mut I) -> Result<Bytes, I::Error> {
        input.on_element()?;
        let rest = &mut self.rest;
        self.count += 1;
        Ok(match self.packing {
            Packing::Intset => integer(rest, self.width),
            Packing::Listpack => next_of_listpack(rest),
            Packing::Ziplist => next_of_ziplist(rest),
            Packing::Zipmap => next_of_zipmap(rest, self.count.is_multiple_of(2)),
        }?)
    }
}

impl Packing {
    /// Reads a packed string.
    pub(super) fn read<I: Input>(self, input: &mut I) -> Result<Elements, I::Error> {
        let mut rest = input.string()?;
        let width = self.read_header(&mut rest)?;
        Ok(Elements { packing: self, rest, width, count: 0 })
    }

    /// Returns the width of an intset's integers, in bytes. The other headers have only sizes, and
    /// a number of elements that stops at its maximum.
    fn read_header(self, rest: &mut Bytes) -> Result<u64, Malformed> {
        match self {
            Packing::Listpack => rest.array::<6>().map(|_| 0),
            Packing::Ziplist => rest.array::<10>().map(|_| 0),
            Packing::Zipmap => rest.array::<1>().map(|_| 0),
            Packing::Intset => {
                let [width, len] = [rest.array()?, rest.array()?].map(u32::from_le_bytes).map(u64::from);
                let fits = matches!(width, 2 | 4 | 8) && rest.len() as u64 == width * len;
                if fits { Ok(width) } else { Err(CORRUPT) }
            }
        }
    }
}

/// Reads a little-endian integer of up to 8 bytes, and returns it as decimal text.
fn integer(input: &mut Bytes, width: u64) -> Result<Bytes, Malformed> {
    let mut bytes = [0; 8];
    bytes[8 - width as usize..].copy_from_slice(&input.take(width)?);
    Ok((i64::from_le_bytes(bytes) >> (64 - 8 * width)).to_string().into())
}

fn next_of_listpack(input: &mut Bytes) -> Result<Bytes, Malformed> {
    let before = input.len();
    let first = input.byte()?;
    let element = match first {
        0..0x80 => small_integer(first),
        0x80..0xc0 => input.take((first & 0x3f).into())?,
        0xc0..0xe0 => {
            let bits = u16::from(first) << 8 | u16::from(input.byte()?);
            (bits.cast_signed() << 3 >> 3).to_string().into()
        }
        0xe0..0xf0 => {
            let len = u64::from(first & 0x0f) << 8 | u64::from(input.byte()?);
            input.take(len)?
        }
        0xf0 => {
            let len = u32::from_le_bytes(input.array()?);
            input.take(len.into())?
        }
        0xf1..=0xf3 => integer(input, u64::from(first - 0xf1) + 2)?,
        0xf4 => integer(input, 8)?,
        _ => return Err(CORRUPT),
    };
    // The element's length follows, with 7 bits in each byte. For some lengths, Redis 8.8 writes a
    // leading zero, and Valkey 9.1 doesn't.
    let len = (before - input.len()) as u64;
    let mut stated = 0;
    for _ in 0..5 {
        stated = stated << 7 | u64::from(input.byte()? & 0x7f);
        if stated == len {
            return Ok(element);
        }
    }
    Err(CORRUPT)
}

/// Converts a number to text. A stream has several single digits in each entry, which need no
/// allocation.
fn small_integer(number: u8) -> Bytes {
    let digit = b"0123456789".get(number.into()..=number.into());
    digit.map_or_else(|| number.to_string().into(), Bytes::from_static)
}

fn next_of_ziplist(input: &mut Bytes) -> Result<Bytes, Malformed> {
    // An element begins with the length of the previous one, in one or five bytes.
    match input.byte()? {
        END => return Err(CORRUPT),
        0xfe => input.array::<4>().map(drop)?,
        _ => {}
    }
    let first = input.byte()?;
    let len = match first {
        0..0x40 => first.into(),
        0x40..0x80 => u64::from(first & 0x3f) << 8 | u64::from(input.byte()?),
        0x80 => u32::from_be_bytes(input.array()?).into(),
        0xc0 => return integer(input, 2),
        0xd0 => return integer(input, 4),
        0xe0 => return integer(input, 8),
        0xf0 => return integer(input, 3),
        0xfe => return integer(input, 1),
        0xf1..=0xfd => return Ok(small_integer(first - 0xf1)),
        _ => return Err(CORRUPT),
    };
    input.take(len)
}

/// Reads a field, or a value with the unused bytes after it.
fn next_of_zipmap(input: &mut Bytes, is_value: bool) -> Result<Bytes, Malformed> {
    let len = match input.byte()? {
        END => return Err(CORRUPT),
        0xfe => u32::from_le_bytes(input.array()?).into(),
        len => len.into(),
    };
    let unused = if is_value { input.byte()? } else { 0 };
    let element = input.take(len)?;
    input.take(unused.into()).map(|_| element)
}
