//! The [Redis protocol](https://redis.io/docs/latest/develop/reference/protocol-spec/), RESP2 and
//! RESP3.
//!
//! Servers use [`RequestParser`] and [`encode()`]; clients use [`encode_request`] and
//! [`ReplyParser`]. They do no I/O: you pass in the bytes that you receive, and send the bytes that
//! they encode. Only the optional feature `connect` opens sockets.
//!
//! ```
//! use bytes::BytesMut;
//! use pontoon_resp::{ReplyLimits, ReplyParser, Reply, encode_request};
//!
//! let mut request = BytesMut::new();
//! encode_request(&["INCR", "visits"], &mut request);
//! assert_eq!(request, "*2\r\n$4\r\nINCR\r\n$6\r\nvisits\r\n");
//!
//! let mut parser = ReplyParser::new(ReplyLimits::default());
//! let mut received = BytesMut::from(":4");
//! assert_eq!(parser.parse(&mut received)?, None);
//! received.extend_from_slice(b"2\r\n");
//! assert_eq!(parser.parse(&mut received)?, Some(Reply::Integer(42)));
//! # Ok::<(), pontoon_resp::ProtocolError>(())
//! ```
//!
//! Both parsers are safe to use on untrusted input. They never panic, never rescan earlier bytes
//! when more arrive, and never allocate for a declared length before the data is there. Parsed
//! strings share memory with the input buffer.

#![deny(missing_docs, clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

mod address;
pub mod cluster;
#[cfg(feature = "connect")]
pub mod connect;
mod encode;
mod error_code;
mod frame;
mod identity;
mod inline;
mod numbers;
mod reply;
mod reply_parser;
mod request;
mod table;

pub use address::Address;
pub use encode::{Sink, encode, encode_request, encode_request_start, encode_word};
pub use error_code::ErrorCode;
pub use frame::FrameParser;
pub use identity::{Identity, Standing};
pub use inline::split_line;
pub use numbers::{format_double, parse_integer, rounding_steps};
pub use reply::{Double, Reply};
pub use reply_parser::{ReplyLimits, ReplyParser};
pub use request::{BULK_BYTES_HARD_MAX, Parsed, RequestLimits, RequestParser};
pub use table::Table;

/// A connection's protocol version, which the client selects with `HELLO`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Protocol {
    /// The version that every connection starts with.
    #[default]
    Resp2,
    /// Adds maps, sets, booleans, doubles, a separate null, and pushes.
    Resp3,
}

/// A protocol violation, or an exceeded limit such as `arguments_max`. Close the connection,
/// because there's no way to find the start of the next message. The wording follows Redis, without
/// the leading `-ERR`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The number of arguments isn't a number, or exceeds `arguments_max`.
    #[error("Protocol error: invalid multibulk length")]
    InvalidMultibulkLength,
    /// The argument count line is too long.
    #[error("Protocol error: too big mbulk count string")]
    MultibulkLengthUnended,
    /// A length isn't a number, or exceeds 512 MiB.
    #[error("Protocol error: invalid bulk length")]
    InvalidBulkLength,
    /// An argument's length line is too long.
    #[error("Protocol error: too big bulk count string")]
    BulkLengthUnended,
    /// An argument begins with this byte instead of `$`.
    #[error("Protocol error: expected '$', got '{}'", .0.escape_ascii())]
    ExpectedBulk(u8),
    /// A bulk string isn't followed by CRLF at its declared length.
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
