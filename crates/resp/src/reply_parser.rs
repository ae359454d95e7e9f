//! The client-side reply parser.

use std::borrow::Cow;

use bytes::{Buf, BytesMut};

use crate::{ProtocolError, Reply, parse_integer};

/// Reply size limits, with lengths in bytes. Exceeding a limit is a [`ProtocolError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplyLimits {
    /// Maximum length of a string.
    pub bulk_bytes_max: usize,
    /// Maximum length of a reply, including its framing.
    pub reply_bytes_max: usize,
    /// Maximum number of values in a reply, including nested ones.
    pub elements_max: usize,
    /// Maximum nesting depth of arrays and other aggregates.
    pub depth_max: usize,
    /// Maximum length of a line: a status, an error or a number.
    pub line_bytes_max: usize,
}

impl Default for ReplyLimits {
    fn default() -> ReplyLimits {
        ReplyLimits {
            bulk_bytes_max: 512 << 20,
            reply_bytes_max: 1 << 30,
            elements_max: 1 << 20,
            depth_max: 32,
            line_bytes_max: 64 << 10,
        }
    }
}

/// An incremental parser for RESP2 and RESP3 replies.
///
/// Each value is consumed as soon as it's complete, so no byte is scanned twice. Attributes (`|`)
/// are discarded. After an error, close the connection.
#[derive(Debug, Default)]
pub struct ReplyParser {
    limits: ReplyLimits,
    /// Incomplete aggregates around the next value, outermost first.
    open: Vec<Aggregate>,
    /// Kind and length of the next string, once its header is parsed.
    string: Option<(StringKind, usize)>,
    /// Number of bytes at the front of the buffer that contain no line end.
    scanned: usize,
    /// Number of values in the current reply so far, including nested values.
    elements: usize,
    /// Length of the current reply so far, including its framing.
    bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StringKind {
    Bulk,
    Error,
    Verbatim,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AggregateKind {
    Array,
    Map,
    Set,
    Push,
    Attribute,
}

#[derive(Debug)]
struct Aggregate {
    kind: AggregateKind,
    /// Number of values that haven't been parsed yet. A pair of a map counts as two.
    left: usize,
    values: Vec<Reply>,
}

/// A parsed line: a complete value, or the header of a string or an aggregate.
enum Line {
    Reply(Reply),
    String(StringKind, usize),
    Aggregate(AggregateKind, usize),
}

impl ReplyParser {
    /// Creates a parser for the replies of one connection.
    pub fn new(limits: ReplyLimits) -> ReplyParser {
        ReplyParser { limits, ..ReplyParser::default() }
    }

    /// Consumes the first reply in `buf`. Call this repeatedly until it returns `None`, which means
    /// that more bytes are needed.
    ///
    /// # Errors
    ///
    /// Fails if the input isn't valid RESP or the reply exceeds a limit. Close the connection.
    pub fn parse(&mut self, buf: &mut BytesMut) -> Result<Option<Reply>, ProtocolError> {
        loop {
            let value = match self.string {
                Some((kind, length)) => {
                    let Some(value) = self.take_string(buf, kind, length)? else { return Ok(None) };
                    value
                }
                None => match self.take_line(buf)? {
                    None => return Ok(None),
                    Some(Line::Reply(value)) => value,
                    Some(Line::String(kind, length)) => {
                        self.string = Some((kind, length));
                        continue;
                    }
                    Some(Line::Aggregate(kind, count)) => {
                        self.open_aggregate(kind, count)?;
                        let Some(value) = self.settle(None) else { continue };
                        return Ok(Some(value));
                    }
                },
            };
            if let Some(value) = self.settle(Some(value)) {
                return Ok(Some(value));
            }
        }
    }

    /// Adds a value to the innermost aggregate, and closes complete ones. Returns the reply once
    /// it's complete.
    fn settle(&mut self, mut value: Option<Reply>) -> Option<Reply> {
        loop {
            if let Some(value) = value.take() {
                let Some(aggregate) = self.open.last_mut() else {
                    self.elements = 0;
                    self.bytes = 0;
                    return Some(value);
                };
                aggregate.values.push(value);
                aggregate.left -= 1;
            }
            let full = self.open.pop_if(|aggregate| aggregate.left == 0)?;
            // A closed attribute is discarded: it belongs to the next value.
            value = Some(full.close()?);
        }
    }

    fn open_aggregate(&mut self, kind: AggregateKind, count: usize) -> Result<(), ProtocolError> {
        let paired = matches!(kind, AggregateKind::Map | AggregateKind::Attribute);
        let left = if paired { count.saturating_mul(2) } else { count };
        if left > self.limits.elements_max.saturating_sub(self.elements) {
            return Err(ProtocolError::ReplyTooLarge("elements_max"));
        }
        if self.open.len() >= self.limits.depth_max {
            return Err(ProtocolError::ReplyTooLarge("depth_max"));
        }
        // The declared count is untrusted, so the list only grows as values arrive.
        self.open.push(Aggregate { kind, left, values: Vec::with_capacity(left.min(16)) });
        Ok(())
    }

    fn take_string(
        &mut self,
        buf: &mut BytesMut,
        kind: StringKind,
        length: usize,
    ) -> Result<Option<Reply>, ProtocolError> {
        if buf.len() < length + 2 {
            return Ok(None);
        }
        if &buf[length..length + 2] != b"\r\n" {
            return Err(ProtocolError::ExpectedLineEnd);
        }
        self.string = None;
        let mut bytes = buf.split_to(length).freeze();
        buf.advance(2);
        Ok(Some(match kind {
            StringKind::Bulk => Reply::Bytes(bytes),
            StringKind::Error => Reply::Error(text(&bytes)),
            StringKind::Verbatim => match bytes[..] {
                [_, _, _, b':', ..] => {
                    bytes.advance(4);
                    Reply::Verbatim(bytes)
                }
                _ => return Err(ProtocolError::Malformed("verbatim string")),
            },
        }))
    }

    fn take_line(&mut self, buf: &mut BytesMut) -> Result<Option<Line>, ProtocolError> {
        let Some(end) =
            buf[self.scanned..].iter().position(|&byte| byte == b'\n').map(|at| self.scanned + at)
        else {
            self.scanned = buf.len();
            return if buf.len() > self.limits.line_bytes_max {
                Err(ProtocolError::ReplyTooLarge("line_bytes_max"))
            } else {
                Ok(None)
            };
        };
        self.scanned = 0;
        if end > self.limits.line_bytes_max {
            return Err(ProtocolError::ReplyTooLarge("line_bytes_max"));
        }
        if end < 2 || buf[end - 1] != b'\r' {
            return Err(ProtocolError::Malformed("line"));
        }
        let line = interpret(buf[0], &buf[1..end - 1])?;
        buf.advance(end + 1);
        self.count(end + 1, &line)?;
        Ok(Some(line))
    }

    /// Checks the received and the declared size of the reply against the limits.
    fn count(&mut self, line_bytes: usize, line: &Line) -> Result<(), ProtocolError> {
        self.elements += 1;
        if self.elements > self.limits.elements_max {
            return Err(ProtocolError::ReplyTooLarge("elements_max"));
        }
        self.bytes = self.bytes.saturating_add(line_bytes);
        if let &Line::String(_, length) = line {
            if length > self.limits.bulk_bytes_max {
                return Err(ProtocolError::ReplyTooLarge("bulk_bytes_max"));
            }
            self.bytes = self.bytes.saturating_add(length).saturating_add(2);
        }
        if self.bytes > self.limits.reply_bytes_max {
            return Err(ProtocolError::ReplyTooLarge("reply_bytes_max"));
        }
        Ok(())
    }
}

impl Aggregate {
    /// Converts a complete aggregate to a value. Returns `None` for an attribute.
    fn close(self) -> Option<Reply> {
        match self.kind {
            AggregateKind::Array => Some(Reply::Array(self.values)),
            AggregateKind::Set => Some(Reply::Set(self.values)),
            AggregateKind::Push => Some(Reply::Push(self.values)),
            AggregateKind::Attribute => None,
            AggregateKind::Map => {
                let mut pairs = Vec::with_capacity(self.values.len() / 2);
                let mut values = self.values.into_iter();
                while let (Some(key), Some(value)) = (values.next(), values.next()) {
                    pairs.push((key, value));
                }
                Some(Reply::Map(pairs))
            }
        }
    }
}

/// Parses a line, given its type byte and the rest without CRLF.
fn interpret(kind: u8, rest: &[u8]) -> Result<Line, ProtocolError> {
    let line = match kind {
        b'+' if rest == b"OK" => Line::Reply(Reply::Ok),
        b'+' => Line::Reply(Reply::Status(text(rest))),
        b'-' => Line::Reply(Reply::Error(text(rest))),
        b':' => Line::Reply(Reply::Integer(parse_integer(rest).ok_or(ProtocolError::Malformed("integer"))?)),
        b'_' if rest.is_empty() => Line::Reply(Reply::Nil),
        b'#' if rest == b"t" => Line::Reply(Reply::Boolean(true)),
        b'#' if rest == b"f" => Line::Reply(Reply::Boolean(false)),
        b',' => Line::Reply(Reply::Double(double(rest)?.into())),
        b'(' => Line::Reply(Reply::BigNumber(big_number(rest)?)),
        // RESP2 has two nulls: a string and an array of length -1.
        b'$' | b'*' if rest == b"-1" => Line::Reply(Reply::Nil),
        b'$' => Line::String(StringKind::Bulk, length(rest)?),
        b'!' => Line::String(StringKind::Error, length(rest)?),
        b'=' => Line::String(StringKind::Verbatim, length(rest)?),
        b'*' => Line::Aggregate(AggregateKind::Array, length(rest)?),
        b'%' => Line::Aggregate(AggregateKind::Map, length(rest)?),
        b'~' => Line::Aggregate(AggregateKind::Set, length(rest)?),
        b'>' => Line::Aggregate(AggregateKind::Push, length(rest)?),
        b'|' => Line::Aggregate(AggregateKind::Attribute, length(rest)?),
        b'_' => return Err(ProtocolError::Malformed("null")),
        b'#' => return Err(ProtocolError::Malformed("boolean")),
        other => return Err(ProtocolError::UnknownReplyType(other)),
    };
    Ok(line)
}

fn length(digits: &[u8]) -> Result<usize, ProtocolError> {
    // The limit is half of the range, so that adding the length of a line end can't overflow.
    parse_integer(digits)
        .and_then(|length| usize::try_from(length).ok())
        .filter(|&length| length <= usize::MAX / 2 - 2)
        .ok_or(ProtocolError::Malformed("length"))
}

fn double(rest: &[u8]) -> Result<f64, ProtocolError> {
    let text = std::str::from_utf8(rest).map_err(|_| ProtocolError::Malformed("double"))?;
    text.parse().map_err(|_| ProtocolError::Malformed("double"))
}

fn big_number(rest: &[u8]) -> Result<Cow<'static, str>, ProtocolError> {
    let digits = rest.strip_prefix(b"-").unwrap_or(rest);
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return Err(ProtocolError::Malformed("big number"));
    }
    Ok(text(rest))
}

/// Converts a status or an error to text. Invalid UTF-8 is replaced, because only people read these
/// texts.
fn text(bytes: &[u8]) -> Cow<'static, str> {
    Cow::Owned(String::from_utf8_lossy(bytes).into_owned())
}
