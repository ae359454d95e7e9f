//! Frame headers: a kind byte, a stream id and a number. The last two are LEB128 varints.

use std::io;

use bytes::{BufMut, BytesMut};

use super::{StreamId, violation};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The proxy opens a stream. The number is 0.
    Open,
    /// Stream data. The number is the length of the payload that follows.
    Data,
    /// Like `Data`, but both sides also add the payload to their history.
    Shared,
    /// A back-reference. The number is the payload's position in the history, where 0 is the
    /// newest.
    Repeat,
    /// A flow control update. The number is the additional credit, in bytes.
    Credit,
    /// The sender will neither read nor write this stream again. The number is 0.
    Close,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Header(pub(super) Kind, pub(super) StreamId, pub(super) usize);

impl Header {
    pub(super) fn encode(self, out: &mut BytesMut) {
        let mut bytes = [self.0 as u8; 21];
        let mut length = 1;
        for mut number in [self.1, self.2 as u64] {
            while number >= 0x80 {
                bytes[length] = number as u8 | 0x80;
                length += 1;
                number >>= 7;
            }
            bytes[length] = number as u8;
            length += 1;
        }
        out.put_slice(&bytes[..length]);
    }

    /// Consumes a header from the input, or returns `None` if it's incomplete.
    pub(super) fn decode(input: &mut &[u8]) -> io::Result<Option<Header>> {
        const KINDS: [Kind; 6] =
            [Kind::Open, Kind::Data, Kind::Shared, Kind::Repeat, Kind::Credit, Kind::Close];
        let Some(kind) = input.split_off_first() else { return Ok(None) };
        let kind = *KINDS.get(usize::from(*kind)).ok_or_else(|| violation("a frame of an unknown kind"))?;
        let (Some(stream), Some(number)) = (varint(input)?, varint(input)?) else { return Ok(None) };
        Ok(Some(Header(kind, stream, usize::try_from(number).unwrap_or(usize::MAX))))
    }
}

fn varint(input: &mut &[u8]) -> io::Result<Option<u64>> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let Some(byte) = input.split_off_first() else { return Ok(None) };
        number |= u64::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Ok(Some(number));
        }
    }
    Err(violation("a number that is too long"))
}
