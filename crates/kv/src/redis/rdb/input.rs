//! RDB length and string encodings.

use bytes::{Buf, Bytes};

use super::{Malformed, Template};

/// Longest output of LZF for one byte of input: a reference of 3 bytes stands for up to 264.
const LZF_RATIO_MAX: u64 = 88;

/// A source of bytes for the parser.
///
/// If the input is truncated, the required methods must fail before allocating memory.
#[expect(clippy::missing_errors_doc, reason = "each method fails if the input fails or is malformed")]
pub trait Input {
    /// The error type, which covers both input failures and malformed data.
    type Error: From<Malformed>;

    /// Returns the next `len` bytes.
    fn take(&mut self, len: u64) -> Result<Bytes, Self::Error>;

    /// Returns the next `N` bytes.
    fn array<const N: usize>(&mut self) -> Result<[u8; N], Self::Error>;

    /// Called before a string is decompressed to `len` bytes. Return an error to abort.
    fn on_decompress(&mut self, _len: u64) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Called for each string and each element of a packed string. Return an error to abort.
    fn on_element(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Called before a text is parsed as a floating-point number. Return an error to abort.
    fn on_float(&mut self, _text: &[u8]) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Called before the parser allocates this many bytes internally. Return an error to abort.
    fn on_allocate(&mut self, _bytes: u64) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Returns the template that an earlier [record](super::Record::Template) has defined.
    fn template(&self, _id: u64) -> Option<Template> {
        None
    }

    /// Reads one byte.
    fn byte(&mut self) -> Result<u8, Self::Error> {
        self.array().map(|[byte]| byte)
    }

    /// Reads a length-encoded integer.
    fn length(&mut self) -> Result<u64, Self::Error> {
        let first = self.byte()?;
        length_after(self, first)
    }

    /// Reads a string, which may be stored as an integer, or compressed.
    fn string(&mut self) -> Result<Bytes, Self::Error> {
        self.on_element()?;
        let number = match self.byte()? {
            0xc0 => i32::from(i8::from_le_bytes(self.array()?)),
            0xc1 => i32::from(i16::from_le_bytes(self.array()?)),
            0xc2 => i32::from_le_bytes(self.array()?),
            0xc3 => {
                let compressed_len = self.length()?;
                let len = self.length()?;
                let compressed = self.take(compressed_len)?;
                if len > compressed_len * LZF_RATIO_MAX {
                    return Err(BAD_COMPRESSION.into());
                }
                self.on_decompress(len)?;
                return Ok(decompress(&compressed, len).ok_or(BAD_COMPRESSION)?.into());
            }
            first => {
                let len = length_after(self, first)?;
                return self.take(len);
            }
        };
        Ok(number.to_string().into())
    }
}

impl Input for Bytes {
    type Error = Malformed;

    fn take(&mut self, len: u64) -> Result<Bytes, Malformed> {
        if len <= self.len() as u64 { Ok(self.split_to(len as usize)) } else { Err(ENDS_EARLY) }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let bytes = *self.first_chunk().ok_or(ENDS_EARLY)?;
        self.advance(N);
        Ok(bytes)
    }
}

const BAD_COMPRESSION: Malformed = Malformed::Bytes("a compressed string is corrupt");
const ENDS_EARLY: Malformed = Malformed::Bytes("a value ends early");

fn length_after<I: Input + ?Sized>(input: &mut I, first: u8) -> Result<u64, I::Error> {
    Ok(match first {
        0..0x40 => first.into(),
        0x40..0x80 => u64::from(first & 0x3f) << 8 | u64::from(input.byte()?),
        0x80 => u32::from_be_bytes(input.array()?).into(),
        0x81 => u64::from_be_bytes(input.array()?),
        _ => return Err(Malformed::Bytes("a length has an unknown encoding").into()),
    })
}

/// Decompresses LZF. Each control byte begins a run of literal bytes, or a reference to earlier
/// output.
fn decompress(mut input: &[u8], len: u64) -> Option<Vec<u8>> {
    let len = usize::try_from(len).ok()?;
    let mut out = Vec::with_capacity(len);
    while let [control, rest @ ..] = input {
        let control = usize::from(*control);
        if control < 32 {
            let (literal, rest) = rest.split_at_checked(control + 1)?;
            out.extend_from_slice(literal);
            input = rest;
        } else {
            let (more, rest) = if control >> 5 == 7 { rest.split_first()? } else { (&0, rest) };
            let (low, rest) = rest.split_first()?;
            let distance = (control & 0x1f) << 8 | usize::from(*low);
            let start = out.len().checked_sub(distance + 1)?;
            // A reference may overlap its own output, which then repeats.
            let end = out.len() + (control >> 5) + usize::from(*more) + 2;
            while out.len() < end {
                out.extend_from_within(start..out.len().min(start + end - out.len()));
            }
            input = rest;
        }
        if out.len() > len {
            return None;
        }
    }
    (out.len() == len).then_some(out)
}
