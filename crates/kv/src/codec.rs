//! Binary encodings of log entries and state store records. They are hand-written because all
//! replicas must agree on the bytes, and a library upgrade must not be able to change them.
//!
//! `docs/internals/formats.md` defines the primitives *byte*, *varint*, *signed*, *bytes* and
//! *list*, and specifies every format. A record or log entry starts with a version byte
//! ([`Encoding::encode`]), but the values nested inside it don't ([`Encoding::write`]). Enums start
//! with a tag.
//!
//! Encodings are canonical: a decoder accepts exactly the bytes that the encoder produces, and
//! rejects everything else with a [`DecodeError`]. Decoders never panic, and their memory use is
//! proportional to the input.

use bytes::{BufMut, Bytes};

/// The advice with which every refusal of an earlier build's data ends.
pub const EARLIER_BUILD_ADVICE: &str = "serve the data with the build that wrote it, and run `pontoon import \
    --scan` to copy it into a new cluster: see docs/operations/upgrade.md#data-from-other-builds";

/// The reason why a byte string can't be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends in the middle of a value.
    #[error("unexpected end of input")]
    Truncated,
    /// This many bytes remain after the end of the value.
    #[error("{0} unexpected trailing bytes")]
    Trailing(usize),
    /// A varint is longer than necessary, or too large for its type.
    #[error("a number is malformed")]
    Number,
    /// The format version is unsupported. If the bytes are intact, a newer binary wrote them.
    #[error("{what} has format version {found}, but this binary supports only version {known}")]
    Version {
        /// The name of the type being decoded.
        what: &'static str,
        /// The version in the input.
        found: u8,
        /// The version that this binary supports.
        known: u8,
    },
    /// An enum tag or a boolean has an unknown value.
    #[error("{what} has the unknown tag {tag}")]
    Tag {
        /// The name of the type or field being decoded.
        what: &'static str,
        /// The byte in the input.
        tag: u8,
    },
    /// The value violates an invariant of its type, as described by the message.
    #[error("{0}")]
    Invalid(&'static str),
    /// The value, which is named here, has a format that only an earlier build supports.
    #[error("{0} is from an earlier build, whose format is no longer supported: {EARLIER_BUILD_ADVICE}")]
    EarlierBuild(&'static str),
}

/// A type whose encoding all replicas agree on.
pub trait Encoding: Sized {
    /// The type's name in error messages.
    const NAME: &'static str;
    /// Version byte that [`Encoding::encode`] writes. A value inside another value has no version
    /// byte.
    const VERSION: u8;

    /// Appends the value, without a version byte.
    fn write(&self, out: &mut Vec<u8>);

    /// Reads a value without a version byte.
    ///
    /// # Errors
    ///
    /// Returns an error if the next bytes are not a valid encoding of this type.
    fn read(from: &mut Decoder) -> Result<Self, DecodeError>;

    /// Encodes the version byte and the value.
    fn encode(&self) -> Bytes {
        let mut out = vec![Self::VERSION];
        self.write(&mut out);
        out.into()
    }

    /// Decodes the result of [`Encoding::encode`].
    ///
    /// # Errors
    ///
    /// Returns an error if the version is unknown, the value is malformed, or bytes are left over.
    fn decode(data: Bytes) -> Result<Self, DecodeError> {
        let mut from = Decoder::new(data);
        from.version(Self::NAME, Self::VERSION)?;
        let value = Self::read(&mut from)?;
        from.finish()?;
        Ok(value)
    }
}

/// A cursor that decodes numbers, byte strings and lists. Decoded byte strings are zero-copy slices
/// of the input.
#[derive(Debug, Clone)]
pub struct Decoder {
    data: Bytes,
    at: usize,
}

impl Decoder {
    /// Creates a decoder positioned at the start of `data`.
    pub fn new(data: Bytes) -> Decoder {
        Decoder { data, at: 0 }
    }

    pub(crate) fn remaining(&self) -> usize {
        self.data.len() - self.at
    }

    /// Reads a version byte and checks that it equals `known`.
    pub(crate) fn version(&mut self, what: &'static str, known: u8) -> Result<(), DecodeError> {
        let found = self.byte()?;
        if found == known { Ok(()) } else { Err(DecodeError::Version { what, found, known }) }
    }

    pub(crate) fn byte(&mut self) -> Result<u8, DecodeError> {
        let byte = *self.data.get(self.at).ok_or(DecodeError::Truncated)?;
        self.at += 1;
        Ok(byte)
    }

    /// Consumes the next byte if it equals `byte`. Returns whether it did.
    pub(crate) fn skip(&mut self, byte: u8) -> bool {
        let is_next = self.data.get(self.at) == Some(&byte);
        self.at += usize::from(is_next);
        is_next
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let bytes = self
            .data
            .get(self.at..)
            .and_then(|rest| rest.first_chunk::<N>())
            .ok_or(DecodeError::Truncated)?;
        self.at += N;
        Ok(*bytes)
    }

    #[inline]
    pub(crate) fn varint(&mut self) -> Result<u64, DecodeError> {
        // Most numbers have one byte.
        match self.data.get(self.at) {
            Some(&byte) if byte < 0x80 => self.byte().map(u64::from),
            _ => self.long_varint(),
        }
    }

    /// Reads a multi-byte varint.
    fn long_varint(&mut self) -> Result<u64, DecodeError> {
        const BYTES_MAX: usize = 10;
        let mut n = 0u64;
        for (at, &byte) in self.data[self.at..].iter().take(BYTES_MAX).enumerate() {
            n |= u64::from(byte & 0x7f) << (7 * at);
            if byte < 0x80 {
                self.at += at + 1;
                // The last of ten bytes has only one bit of the number.
                let is_valid = byte > 0 && (at + 1 < BYTES_MAX || byte == 1);
                return if is_valid { Ok(n) } else { Err(DecodeError::Number) };
            }
        }
        Err(if self.remaining() < BYTES_MAX { DecodeError::Truncated } else { DecodeError::Number })
    }

    /// A varint that fits 32 bits.
    #[inline]
    pub(crate) fn varint_u32(&mut self) -> Result<u32, DecodeError> {
        u32::try_from(self.varint()?).map_err(|_| DecodeError::Number)
    }

    /// A zigzag varint.
    pub(crate) fn signed(&mut self) -> Result<i64, DecodeError> {
        let n = self.varint()?;
        Ok((n >> 1) as i64 ^ -((n & 1) as i64))
    }

    /// A byte that is 0 or 1.
    pub(crate) fn bool(&mut self, what: &'static str) -> Result<bool, DecodeError> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            tag => Err(DecodeError::Tag { what, tag }),
        }
    }

    pub(crate) fn slice(&mut self, len: usize) -> Result<Bytes, DecodeError> {
        if len > self.remaining() {
            return Err(DecodeError::Truncated);
        }
        self.at += len;
        Ok(self.data.slice(self.at - len..self.at))
    }

    /// Reads a length-prefixed byte string.
    pub(crate) fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let len = usize::try_from(self.varint()?).map_err(|_| DecodeError::Truncated)?;
        self.slice(len)
    }

    /// Reads the length of a list whose elements take at least `bytes_min` bytes each. Rejects a
    /// length that can't fit in the remaining input, so callers can safely preallocate.
    pub(crate) fn count(&mut self, bytes_min: usize) -> Result<usize, DecodeError> {
        let count = usize::try_from(self.varint()?).map_err(|_| DecodeError::Truncated)?;
        if count > self.remaining() / bytes_min { Err(DecodeError::Truncated) } else { Ok(count) }
    }

    /// Reads a count and that many elements, each of at least `bytes_min` bytes.
    pub(crate) fn list<T>(
        &mut self,
        bytes_min: usize,
        element: impl FnMut(&mut Decoder) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.count(bytes_min)?;
        self.elements(count, element)
    }

    /// Reads the elements after a [`Decoder::count`].
    pub(crate) fn elements<T>(
        &mut self,
        count: usize,
        mut element: impl FnMut(&mut Decoder) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let mut list = Vec::with_capacity(count);
        for _ in 0..count {
            list.push(element(self)?);
        }
        Ok(list)
    }

    /// Checks that the whole input has been consumed.
    ///
    /// # Errors
    ///
    /// Returns an error if bytes are left over.
    pub fn finish(self) -> Result<(), DecodeError> {
        match self.remaining() {
            0 => Ok(()),
            left => Err(DecodeError::Trailing(left)),
        }
    }
}

pub(crate) fn put_varint(out: &mut impl BufMut, mut n: u64) {
    while n >= 0x80 {
        out.put_u8(n as u8 | 0x80);
        n >>= 7;
    }
    out.put_u8(n as u8);
}

/// Number of bytes that [`put_varint`] appends.
pub(crate) fn varint_len(n: u64) -> usize {
    (64 - (n | 1).leading_zeros() as usize).div_ceil(7)
}

/// Appends a zigzag varint.
pub(crate) fn put_signed(out: &mut Vec<u8>, n: i64) {
    put_varint(out, (n << 1 ^ n >> 63) as u64);
}

/// Appends a length-prefixed byte string.
pub(crate) fn put_bytes(out: &mut impl BufMut, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.put_slice(bytes);
}

/// Appends a count and the elements.
pub(crate) fn put_list<T>(out: &mut Vec<u8>, list: &[T], mut element: impl FnMut(&mut Vec<u8>, &T)) {
    put_varint(out, list.len() as u64);
    for item in list {
        element(out, item);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip_at_every_width() {
        for bits in 0..=64 {
            for n in [(1u128 << bits) - 1, 1 << bits, (1 << bits) + 1] {
                let Ok(n) = u64::try_from(n) else { continue };
                let mut out = Vec::new();
                put_varint(&mut out, n);
                assert_eq!(out.len(), varint_len(n), "{n}");
                let mut from = Decoder::new(out.into());
                assert_eq!(from.varint(), Ok(n));
                from.finish().unwrap();
            }
        }
    }

    #[test]
    fn signed_numbers_round_trip() {
        for n in [0, -1, 1, 63, -64, 64, -65, i64::MAX, i64::MIN] {
            let mut out = Vec::new();
            put_signed(&mut out, n);
            assert_eq!(Decoder::new(out.into()).signed(), Ok(n));
        }
    }

    #[test]
    fn a_number_has_exactly_one_encoding() {
        let refused: [&[u8]; 4] = [
            &[0x80, 0x00],
            &[0x81, 0x80, 0x00],
            &[0xff; 11],
            &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02],
        ];
        for bytes in refused {
            assert_eq!(
                Decoder::new(Bytes::copy_from_slice(bytes)).varint(),
                Err(DecodeError::Number),
                "{bytes:?}"
            );
        }
        assert_eq!(Decoder::new(Bytes::from_static(&[0x80])).varint(), Err(DecodeError::Truncated));
    }

    #[test]
    fn a_count_beyond_the_input_is_refused_before_allocating() {
        let mut out = Vec::new();
        put_varint(&mut out, u64::MAX >> 1);
        assert_eq!(Decoder::new(out.into()).list(1, |from| from.byte()), Err(DecodeError::Truncated));
    }
}
