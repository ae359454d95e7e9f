//! The reply type shared by servers and clients.

use std::borrow::Cow;

use bytes::Bytes;

use crate::Table;

/// A reply, or an element of a reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The status `OK`, which is the reply to most writes.
    Ok,
    /// No such value, or a condition that was not met.
    Nil,
    /// A signed integer, such as a count, a length or a RESP2 boolean.
    Integer(i64),
    /// A binary-safe bulk string.
    Bytes(Bytes),
    /// An ordered list of replies.
    Array(Vec<Reply>),
    /// An error. Its first word is its [code](crate::ErrorCode), as in `ERR syntax error`.
    Error(Cow<'static, str>),
    /// A status other than `OK`, such as `string` for `TYPE`.
    Status(Cow<'static, str>),
    /// A floating-point number. RESP2: its decimal form, as a bulk string.
    Double(Double),
    /// A boolean. RESP2: 1 or 0.
    Boolean(bool),
    /// Key-value pairs. RESP2: a flat array.
    Map(Vec<(Reply, Reply)>),
    /// Pairs in order. RESP2: a flat array, RESP3: an array of arrays. Parsers return an array.
    Pairs(Vec<(Reply, Reply)>),
    /// Stream keys with their entries. RESP2: an array of arrays, RESP3: a map. Parsers return an
    /// array or a map.
    Streams(Vec<(Reply, Reply)>),
    /// An unordered collection. RESP2: an array.
    Set(Vec<Reply>),
    /// An out-of-band message, such as a pub/sub delivery. RESP2: an array.
    Push(Vec<Reply>),
    /// A missing array, for which RESP2 has a separate null. Parsers return [`Reply::Nil`].
    NullArray,
    /// Human-readable text in the `txt` format. RESP2: a bulk string. Parsers accept any format.
    Verbatim(Bytes),
    /// Decimal digits of an integer of any size. RESP2: a bulk string.
    BigNumber(Cow<'static, str>),
    /// A preformatted floating-point number, for commands that don't use the digits of
    /// [`Reply::Double`]. RESP2: a bulk string. Parsers return a [`Reply::Double`].
    Decimal(Cow<'static, str>),
    /// A reply whose shape depends on the protocol: `[RESP2, RESP3]`. Parsers return whichever form
    /// was sent.
    ByProtocol(Box<[Reply; 2]>),
    /// Search results. Parsers return an array or a map.
    Table(Box<Table>),
}

impl Reply {
    /// Approximate memory overhead of each nested element, in bytes.
    pub const PART_BYTES: u64 = 64;

    /// Creates an integer reply from a length or a count.
    pub fn length(length: u64) -> Reply {
        Reply::Integer(length.cast_signed())
    }

    /// Estimates the reply's memory usage in bytes. The estimate is platform-independent because
    /// replicas must make identical decisions based on it.
    pub fn bytes(&self) -> u64 {
        self.size(Reply::PART_BYTES)
    }

    /// Returns the total length of all strings in the reply, in bytes.
    pub fn value_bytes(&self) -> u64 {
        self.size(0)
    }

    /// Adds up the lengths of all strings, and `part_bytes` for each nested reply.
    #[inline]
    fn size(&self, part_bytes: u64) -> u64 {
        match self {
            Reply::Bytes(value) | Reply::Verbatim(value) => value.len() as u64,
            Reply::Status(text) | Reply::Error(text) | Reply::BigNumber(text) | Reply::Decimal(text) => {
                text.len() as u64
            }
            _ => self.size_of_parts(part_bytes),
        }
    }

    #[inline(never)]
    fn size_of_parts(&self, part_bytes: u64) -> u64 {
        let size = |part: &Reply| part_bytes + part.size(part_bytes);
        match self {
            Reply::Array(replies) | Reply::Set(replies) | Reply::Push(replies) => {
                replies.iter().map(size).sum()
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Streams(pairs) => {
                pairs.iter().map(|(key, value)| size(key) + size(value)).sum()
            }
            Reply::ByProtocol(forms) => forms.iter().map(size).sum(),
            Reply::Table(table) => table.columns.iter().chain(&table.cells).map(size).sum(),
            _ => 0,
        }
    }
}

/// Floating-point number in a reply. Two numbers are equal if their bits are equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Double {
    bits: u64,
}

impl From<f64> for Double {
    fn from(number: f64) -> Double {
        Double { bits: number.to_bits() }
    }
}

impl From<Double> for f64 {
    fn from(double: Double) -> f64 {
        f64::from_bits(double.bits)
    }
}
