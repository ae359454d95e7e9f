//! The [Redis protocol](https://redis.io/docs/latest/develop/reference/protocol-spec/), RESP2 and
//! RESP3.
//!
//! Servers use [`RequestParser`] and [`encode()`], clients [`encode_request`] and [`ReplyParser`].
//! This crate has no sockets: you fill a buffer with received bytes, and send the buffer that an
//! encoder fills.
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
//! Both parsers accept hostile input. They never panic, don't scan earlier bytes again when the
//! next packet arrives, and allocate no memory for a declared length before the bytes arrive.
//! Parsed strings share the memory of the input buffer.

#![deny(missing_docs, clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

mod address;
pub mod cluster;
mod encode;
mod error_code;
mod frame;
mod identity;
mod inline;
mod numbers;
mod reply;
mod reply_parser;
mod request;

pub use address::Address;
pub use encode::{Sink, encode, encode_request, encode_request_start, encode_word};
pub use error_code::ErrorCode;
pub use frame::FrameParser;
pub use identity::Identity;
pub use numbers::{format_double, parse_integer};
pub use reply::{Double, Reply};
pub use reply_parser::{ReplyLimits, ReplyParser};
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
