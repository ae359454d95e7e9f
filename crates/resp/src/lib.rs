//! The [Redis protocol](https://redis.io/docs/latest/develop/reference/protocol-spec/), RESP2 and
//! RESP3.
//!
//! Servers use [`RequestParser`] and [`encode()`], clients [`encode_request`] and [`ReplyParser`].
//! This crate has no sockets: you fill a buffer with received bytes, and send the buffer that an
//! encoder fills.
//!
//! ```
//! use bytes::BytesMut;
//! use pontoon_resp::{ReplyLimits, ReplyParser, Value, encode_request};
//!
//! let mut request = BytesMut::new();
//! encode_request(&["INCR", "visits"], &mut request);
//! assert_eq!(request, "*2\r\n$4\r\nINCR\r\n$6\r\nvisits\r\n");
//!
//! let mut parser = ReplyParser::new(ReplyLimits::default());
//! let mut received = BytesMut::from(":4");
//! assert_eq!(parser.parse(&mut received)?, None);
//! received.extend_from_slice(b"2\r\n");
//! assert_eq!(parser.parse(&mut received)?, Some(Value::Integer(42)));
//! # Ok::<(), pontoon_resp::ProtocolError>(())
//! ```
//!
//! Both parsers accept hostile input. They never panic, don't scan earlier bytes again when the
//! next packet arrives, and allocate no memory for a declared length before the bytes arrive.
//! Parsed strings share the memory of the input buffer.

#![deny(missing_docs, clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

mod encode;
mod error_code;
mod frame;
mod inline;
mod numbers;
mod reply;
mod request;

use std::borrow::Cow;

use bytes::Bytes;

pub use encode::{Sink, encode, encode_request};
pub use error_code::ErrorCode;
pub use frame::FrameParser;
pub use numbers::{format_double, parse_integer};
pub use reply::{ReplyLimits, ReplyParser};
pub use request::{BULK_BYTES_HARD_MAX, Parsed, RequestLimits, RequestParser};

/// Version of the protocol on a connection. The client changes it with `HELLO`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Protocol {
    /// Version at the start of every connection.
    #[default]
    Resp2,
    /// Adds maps, sets, booleans, doubles, a separate null, and pushes.
    Resp3,
}

/// A reply, or an element of a reply.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// A short status such as `OK`.
    Simple(Cow<'static, str>),
    /// An error; its first word is its [code](ErrorCode), as in `ERR syntax error`.
    Error(Cow<'static, str>),
    /// A count, a length, or another signed 64-bit number.
    Integer(i64),
    /// A string of any bytes.
    Bulk(Bytes),
    /// No value.
    Null,
    /// A missing array, for which RESP2 has a separate null. Parsers return [`Value::Null`].
    NullArray,
    /// Values in order.
    Array(Vec<Value>),
    /// Key-value pairs. RESP2: a flat array.
    Map(Vec<(Value, Value)>),
    /// Pairs in order. RESP2: a flat array, RESP3: an array of arrays. Parsers return an array.
    Pairs(Vec<(Value, Value)>),
    /// Keys of streams with their entries. RESP2: an array of arrays, RESP3: a map. Parsers return
    /// an array or a map.
    Streams(Vec<(Value, Value)>),
    /// An unordered collection. RESP2: an array.
    Set(Vec<Value>),
    /// A message that isn't the reply to a request. RESP2: an array.
    Push(Vec<Value>),
    /// A truth value. RESP2: 1 or 0.
    Boolean(bool),
    /// A floating-point number. RESP2: its decimal form, as a bulk string.
    Double(f64),
    /// Decimal digits of an integer of any size. RESP2: a bulk string.
    BigNumber(Cow<'static, str>),
    /// A floating-point number as text. RESP2: a bulk string. Parsers return [`Value::Double`].
    Decimal(Cow<'static, str>),
    /// Text for people. RESP2: a bulk string.
    Verbatim {
        /// Format of the text: `txt` or `mkd`.
        format: [u8; 3],
        /// The text, without its format.
        text: Bytes,
    },
}

impl Value {
    /// The reply to most writes.
    pub const OK: Value = Value::Simple(Cow::Borrowed("OK"));
}

/// A violation of the protocol, or of a limit such as `arguments_max`. Close the connection: the
/// start of the next request or reply is unknown. The messages are those of Redis, without the
/// leading `-ERR`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The number of arguments isn't a number, or exceeds `arguments_max`.
    #[error("Protocol error: invalid multibulk length")]
    InvalidMultibulkLength,
    /// The line with the number of arguments doesn't end.
    #[error("Protocol error: too big mbulk count string")]
    MultibulkLengthUnended,
    /// A length isn't a number, or exceeds 512 MiB.
    #[error("Protocol error: invalid bulk length")]
    InvalidBulkLength,
    /// The line with the length of an argument doesn't end.
    #[error("Protocol error: too big bulk count string")]
    BulkLengthUnended,
    /// An argument begins with this byte instead of `$`.
    #[error("Protocol error: expected '$', got '{}'", .0.escape_ascii())]
    ExpectedBulk(u8),
    /// No line end follows a string of the declared length.
    #[error("Protocol error: expected CRLF after a bulk string")]
    ExpectedLineEnd,
    /// An inline request exceeds `inline_bytes_max`.
    #[error("Protocol error: too big inline request")]
    InlineTooBig,
    /// An inline request has an unclosed quote, or no space after a closing quote.
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// A reply starts with an unknown type byte.
    #[error("Protocol error: unknown reply type '{}'", .0.escape_ascii())]
    UnknownReplyType(u8),
    /// A line of a reply isn't valid for its type.
    #[error("Protocol error: malformed {0}")]
    Malformed(&'static str),
    /// A reply exceeds the field of [`ReplyLimits`] with this name.
    #[error("Protocol error: reply exceeds {0}")]
    ReplyTooLarge(&'static str),
}
