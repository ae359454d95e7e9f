//! Buffering and parsing of client input.

use std::{
    collections::VecDeque,
    io, mem,
    task::{Context, Poll},
};

use bytes::{Buf, Bytes, BytesMut};
use pontoon_connection::{Upcoming, protocol::ENVELOPE_WORDS_MAX};
use pontoon_kv::{Limits, limits::COMMAND_PARTS_MAX};
use pontoon_net::Stream;
use pontoon_resp::{Parsed, ProtocolError, RequestLimits, RequestParser};

/// A request of this length is an upload, which has to ask for memory.
pub(super) const UPLOAD_BYTES_MIN: usize = pontoon_net::memory::SHARE_BYTES_MIN;
/// The first step by which an upload's buffer grows, unless it needs less. Each step copies it.
const GROWTH_BYTES_MIN: usize = 256 << 10;

const READ_BYTES_MIN: usize = 4 << 10;
/// Size of the largest read. Reads grow while they fill the buffer.
const READ_BYTES_MAX: usize = 256 << 10;

/// Maximum protocol overhead of an argument, or of a command's name in a `BATCH`.
const FRAMING_BYTES_MAX: u64 = 64;

/// Memory of a typical parsed request, in addition to its bytes.
const HELD_OVERHEAD_BYTES: usize = 256;

/// The next complete request and its length on the wire, if it has arrived.
pub(crate) type NextRequest = Result<Option<(Parsed, usize)>, ProtocolError>;

/// A connection's input buffer and parser.
pub(crate) struct Input {
    /// The limits that requests are checked against.
    pub(crate) limits: Limits,
    /// Whether the parser has the limits for an authenticated client.
    pub(crate) is_authenticated: bool,
    /// Whether the requests come from a proxy, which adds words to them.
    pub(crate) has_envelopes: bool,
    parser: RequestParser,
    /// The results of [`Input::next_request`] that were put back, or parsed ahead of their turn.
    held: VecDeque<NextRequest>,
    /// The length of the requests in `held`.
    held_bytes: usize,
    pub(crate) buffer: BytesMut,
    read_bytes: usize,
    /// Whether the client has closed its side of the connection.
    pub(crate) has_ended: bool,
}

impl Input {
    pub(crate) fn new(limits: Limits, authenticated: bool) -> Input {
        Input {
            limits,
            is_authenticated: authenticated,
            has_envelopes: false,
            parser: RequestParser::new(request_limits(&limits, authenticated)),
            held: VecDeque::new(),
            held_bytes: 0,
            buffer: BytesMut::new(),
            read_bytes: READ_BYTES_MIN,
            has_ended: false,
        }
    }

    /// Sets the limits of the requests that are parsed from now on.
    pub(crate) fn set_limits(&mut self, limits: Limits, authenticated: bool) {
        self.limits = limits;
        self.is_authenticated = authenticated;
        let mut limits = request_limits(&limits, authenticated);
        limits.arguments_max += if self.has_envelopes { ENVELOPE_WORDS_MAX } else { 0 };
        self.parser.set_limits(limits);
    }

    /// Whether no part of another request has arrived.
    pub(crate) fn is_empty(&self) -> bool {
        self.buffer.is_empty() && self.held.is_empty()
    }

    /// Makes [`Input::next_request`] return the same result again.
    pub(crate) fn put_back(&mut self, next: NextRequest) {
        if !matches!(next, Ok(None)) {
            self.held_bytes += length(&next);
            self.held.push_front(next);
        }
    }

    #[inline]
    pub(crate) fn next_request(&mut self) -> NextRequest {
        let Some(held) = self.held.pop_front() else { return self.parse() };
        self.held_bytes -= length(&held);
        held
    }

    /// Returns the request that comes after `skipped` others, all of which must have been peeked
    /// at. Returns `None` if it hasn't arrived.
    pub(crate) fn peek(&mut self, skipped: usize) -> Option<&NextRequest> {
        if skipped == self.held.len() {
            let next = self.parse();
            if !matches!(next, Ok(None)) {
                self.held_bytes += length(&next);
                self.held.push_back(next);
            }
        }
        self.held.get(skipped)
    }

    /// The length of the requests that have arrived, and haven't been taken.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.held_bytes + self.buffer.len()
    }

    fn parse(&mut self) -> NextRequest {
        let bytes_before = self.buffer.len();
        let Some(parsed) = self.parser.parse(&mut self.buffer)? else { return Ok(None) };
        let request_bytes = bytes_before - self.buffer.len();
        if request_bytes > READ_BYTES_MAX && request_bytes > self.buffer.len() {
            // The request is a slice that keeps the whole buffer in memory. Copy the remaining
            // input, so that the input doesn't keep the buffer, too.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        Ok(Some((parsed, request_bytes)))
    }

    /// Reads from a stream, and returns the number of bytes for [`Input::on_read`].
    ///
    /// A stream with short requests has no buffer of its own. With hundreds of streams, that would
    /// have left the CPU's cache by the time of the next request.
    pub(crate) fn poll_stream(&mut self, context: &Context<'_>, stream: &Stream) -> Poll<io::Result<usize>> {
        if self.buffer.is_empty() && self.read_bytes == READ_BYTES_MIN {
            self.buffer = BytesMut::new();
        }
        stream.poll_take(context, |inbox| {
            if self.buffer.is_empty() && inbox.capacity() < READ_BYTES_MIN / 2 {
                return self.buffer = mem::take(inbox);
            }
            self.make_room();
            let length = inbox.len().min(self.buffer.capacity() - self.buffer.len());
            self.buffer.extend_from_slice(&inbox[..length]);
            inbox.advance(length);
        })
    }

    /// Makes room for the next read. An idle connection keeps only a small buffer.
    pub(crate) fn make_room(&mut self) {
        if self.buffer.is_empty()
            && self.buffer.capacity() > READ_BYTES_MIN
            && self.read_bytes == READ_BYTES_MIN
        {
            self.buffer = BytesMut::new();
        }
        let len = self.buffer.len();
        let capacity = self.buffer.capacity();
        // An upload fills its buffer before it asks for more.
        if capacity - len < self.read_bytes / 2 && (len == capacity || !self.is_uploading()) {
            self.buffer.reserve(self.read_bytes);
        }
    }

    /// Adapts the size of the next read to the size of this one. 0 bytes mean that the client has
    /// closed its side.
    pub(crate) fn on_read(&mut self, bytes: usize) {
        self.has_ended = bytes == 0;
        let is_full = self.buffer.len() == self.buffer.capacity().max(READ_BYTES_MIN / 2);
        let next = if is_full { self.read_bytes * 2 } else { bytes.next_power_of_two() };
        self.read_bytes = next.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
    }

    /// Whether the incomplete request is an upload.
    pub(crate) fn is_uploading(&self) -> bool {
        self.parser.incomplete_bytes().0 >= UPLOAD_BYTES_MIN
    }

    /// The amount by which an upload's buffer should grow, if it's full. It doubles, so that a
    /// client has to send bytes to get memory. Ample memory allows reading past the request.
    pub(crate) fn needed_bytes(&self, has_headroom: bool) -> Option<usize> {
        let len = self.buffer.len();
        let missing = self.parser.incomplete_bytes().1.saturating_sub(len) + READ_BYTES_MIN;
        let bytes = missing.clamp(len / 8, len.max(GROWTH_BYTES_MIN));
        (len == self.buffer.capacity()).then_some(if has_headroom {
            bytes.max(self.read_bytes)
        } else {
            bytes
        })
    }

    /// Makes room for exactly this many bytes, which [`BytesMut::reserve`] would round up.
    pub(crate) fn grow(&mut self, bytes: usize) {
        let mut buffer = Vec::from(mem::take(&mut self.buffer));
        buffer.reserve_exact(bytes);
        self.buffer = Bytes::from(buffer).into();
    }

    /// Frees the buffer's spare room, and starts over with small reads.
    pub(crate) fn shrink(&mut self) {
        self.read_bytes = READ_BYTES_MIN;
        if self.buffer.len() <= READ_BYTES_MAX {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        let held = self.held_bytes + self.held.len() * HELD_OVERHEAD_BYTES;
        self.buffer.capacity() + self.parser.bytes() + held
    }
}

impl Upcoming for Input {
    fn words(&mut self, skipped: usize) -> Option<&[Bytes]> {
        if self.is_empty() {
            return None;
        }
        match self.peek(skipped)? {
            Ok(Some((Parsed::Request(words), _))) => Some(words),
            _ => None,
        }
    }
}

fn length(next: &NextRequest) -> usize {
    if let Ok(Some((_, bytes))) = next { *bytes } else { 0 }
}

fn request_limits(limits: &Limits, authenticated: bool) -> RequestLimits {
    if !authenticated {
        return pontoon_net::unauthenticated::REQUEST_LIMITS;
    }
    let framing = FRAMING_BYTES_MAX * COMMAND_PARTS_MAX as u64;
    RequestLimits {
        // In a `BATCH`, even a command without arguments has two words.
        arguments_max: 2 * COMMAND_PARTS_MAX,
        // A payload of `DUMP` may fill a request. `Command::check` limits the other arguments.
        bulk_bytes_max: limits.command_bytes_max() as usize,
        request_bytes_max: usize::try_from(limits.command_bytes_max() + framing).unwrap_or(usize::MAX),
        ..RequestLimits::default()
    }
}
