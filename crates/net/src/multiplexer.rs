//! Multiplexes many byte streams over one proxy-to-server connection. This module does no I/O.
//!
//! - Each stream has credit-based **flow control**, as in HTTP/2 (RFC 9113, section 5.2). The
//!   receiver can always buffer incoming data, so a slow reader never blocks the connection.
//! - The request windows of thousands of streams wouldn't fit into a server's memory, so each
//!   stream has only a small *guaranteed* part, and borrows the rest from a common **pool**.
//! - While the connection is congested, streams send one frame each in round-robin order. Short
//!   writes skip the queue, so a large reply doesn't delay other streams.
//! - Both sides remember the latest **shared** frames, and duplicates are sent as back-references.
//!   A published message therefore crosses the connection once, however many streams subscribe to
//!   it.
//!
//! We don't use the `yamux` or `h2` crates because they can't deduplicate frames and the simulator
//! couldn't drive them. `docs/internals/formats.md` specifies the frame format.

mod frame;
mod sizes;

use std::{
    collections::{HashMap, VecDeque},
    io::{self, IoSlice},
    mem,
    task::{Poll, Waker},
};

use ahash::RandomState;
use bytes::{Buf, BytesMut};

pub use self::sizes::FrameBytes;
use self::{
    frame::{Header, Kind},
    sizes::Batch,
};

/// Identifies a stream on its connection. The proxy chooses it, and never reuses it.
pub type StreamId = u64;

/// Number of shared frames that both sides remember.
const HISTORY_FRAMES: usize = 64;

/// A connection with more streams than this has a high fan-out, so its subscribers get less credit.
const HIGH_FAN_OUT_STREAMS: usize = 256;

/// Maximum number of frames that a server receives in one step. Each may wake a task, and the
/// thread's heartbeats have to wait for all of those.
const STEP_FRAMES_MAX: usize = 256;

/// An end of a connection. Only a proxy opens streams, and only a server shares frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The end that connects and opens streams.
    Proxy,
    /// The end that accepts streams.
    Server,
}

/// One end of a multiplexed connection.
///
/// The driver passes the connection's bytes to [`receive`](Self::receive), and calls
/// [`take_output`](Self::take_output) whenever it has sent the previous output.
///
/// Invariants:
///
/// - A stream's `inbox` and `consumed` together never exceed its window.
/// - `unread_bytes` is the sum of all inboxes.
/// - `line` has each stream whose turn is `Turn::Waiting`.
#[derive(Debug)]
pub struct Multiplexer {
    side: Side,
    frame_bytes: FrameBytes,
    streams: HashMap<StreamId, State, RandomState>,
    unread_bytes: usize,
    output: Output,
    pub(crate) batch: Batch,
    /// The streams that are waiting for their turn, each with the size of its frame.
    line: VecDeque<(StreamId, usize)>,
    /// The latest shared frames, newest first.
    history: VecDeque<Vec<u8>>,
    pool: Pool,
    /// The reason why the connection has ended.
    failure: Option<String>,
}

/// The pool needs a server that returns credit early. The protocol has a proxy offer it with a
/// credit of 0, and a server accept in the same way, which all supported versions do.
#[derive(Debug, Default)]
struct Pool {
    is_offered: bool,
    /// The sum of all streams' [`State::borrowed`].
    used_bytes: usize,
}

#[derive(Debug, Default)]
struct Output {
    bytes: BytesMut,
    /// Whether a shared frame was written since the driver last asked.
    is_fanning_out: bool,
    driver: Option<Waker>,
}

#[derive(Debug, Default)]
struct State {
    inbox: BytesMut,
    /// Bytes that were read, and not yet returned to the sender as credit.
    consumed: usize,
    /// Bytes that this side may still send.
    credit: usize,
    /// Sent bytes beyond the guaranteed part, for which no credit has come back yet.
    borrowed: usize,
    turn: Turn,
    /// Whether either side has sent [`Kind::Close`].
    is_closed: bool,
    /// One task both reads and writes a stream.
    waker: Option<Waker>,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Turn {
    #[default]
    None,
    Waiting,
    Granted,
}

impl Multiplexer {
    /// Creates one end of a connection, with no streams open.
    pub fn new(side: Side, frame_bytes: FrameBytes) -> Multiplexer {
        Multiplexer {
            side,
            frame_bytes,
            streams: HashMap::with_hasher(RandomState::new()),
            unread_bytes: 0,
            output: Output::default(),
            batch: Batch::new(frame_bytes),
            line: VecDeque::new(),
            history: VecDeque::new(),
            pool: Pool::default(),
            failure: None,
        }
    }

    /// Opens a stream, which is writable immediately.
    pub fn open(&mut self, id: StreamId) {
        self.streams.insert(id, State { credit: self.frame_bytes.window(Side::Server), ..State::default() });
        self.output.push(Header(Kind::Open, id, 0));
        if !mem::replace(&mut self.pool.is_offered, true) {
            self.output.push(Header(Kind::Credit, id, 0));
        }
    }

    /// Closes a stream. The other side can still read the data already written.
    pub fn close(&mut self, id: StreamId) {
        self.reset(id);
        self.pool.used_bytes -= self.streams.remove(&id).map_or(0, |stream| stream.borrowed);
        self.output.wake_driver();
    }

    /// Writes up to one frame from `data` and returns the number of bytes written. Set `is_shared`
    /// if other streams may be about to write the same bytes.
    ///
    /// # Errors
    ///
    /// Returns `BrokenPipe` if the stream or the connection is closed.
    pub fn poll_write(
        &mut self,
        id: StreamId,
        data: &[IoSlice<'_>],
        is_shared: bool,
        waker: &Waker,
    ) -> Poll<io::Result<usize>> {
        let is_high_fan_out = is_shared && self.streams.len() > HIGH_FAN_OUT_STREAMS;
        let withheld = if is_high_fan_out { self.frame_bytes.withheld_at_high_fan_out() } else { 0 };
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        if stream.is_closed || self.failure.is_some() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        // A reply's frame is never cut to fit the credit, so that equal writes make equal frames.
        let mut length = data.iter().map(|slice| slice.len()).sum::<usize>().min(self.frame_bytes.0);
        let mut credit = stream.credit.saturating_sub(withheld);
        if self.pool.used_bytes >= self.frame_bytes.pooled() {
            credit =
                credit.saturating_sub(self.frame_bytes.window(Side::Server) - self.frame_bytes.guaranteed());
            // The server returns credit only after it has read the whole guaranteed part.
            length = length.min(credit.max(1));
        }
        let has_turn = stream.turn == Turn::Granted
            || self.output.bytes.len() < self.batch.bytes && self.line.is_empty()
            || self.output.bytes.len() < self.frame_bytes.full() && length <= self.frame_bytes.short();
        if length > credit || !has_turn {
            if length <= credit && stream.turn == Turn::None {
                stream.turn = Turn::Waiting;
                self.line.push_back((id, length));
                self.output.wake_driver();
            }
            stream.wait(waker);
            return Poll::Pending;
        }
        if stream.turn == Turn::Granted {
            stream.turn = Turn::None;
        }
        stream.credit -= length;
        self.pool.update(stream, self.side, self.frame_bytes);
        let start = self.output.bytes.len();
        self.output.push(Header(if is_shared { Kind::Shared } else { Kind::Data }, id, length));
        let end = self.output.bytes.len() + length;
        for slice in data {
            let wanted = slice.len().min(end - self.output.bytes.len());
            self.output.bytes.extend_from_slice(&slice[..wanted]);
        }
        if is_shared {
            self.output.is_fanning_out = true;
            let written = &self.output.bytes[end - length..];
            match self.history.iter().position(|earlier| earlier == written) {
                Some(age) => {
                    self.output.bytes.truncate(start);
                    self.output.push(Header(Kind::Repeat, id, age));
                }
                None => remember(&mut self.history, written),
            }
        }
        Poll::Ready(Ok(length))
    }

    /// Calls `take` to consume bytes from the front of a stream's input. Returns the number of
    /// bytes consumed, which is 0 at the end of the stream.
    ///
    /// # Errors
    ///
    /// Returns `ConnectionReset` if the connection ended while the stream was still open.
    pub fn poll_read(
        &mut self,
        id: StreamId,
        waker: &Waker,
        take: impl FnOnce(&mut BytesMut),
    ) -> Poll<io::Result<usize>> {
        let stream = self.streams.get_mut(&id).expect("the stream is open");
        let before = stream.inbox.len();
        match &self.failure {
            _ if before > 0 => take(&mut stream.inbox),
            _ if stream.is_closed => return Poll::Ready(Ok(0)),
            Some(reason) => {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, &**reason)));
            }
            None => {
                stream.wait(waker);
                return Poll::Pending;
            }
        }
        let taken = before - stream.inbox.len();
        self.unread_bytes -= taken;
        stream.consumed += taken;
        let due = match self.side {
            Side::Server => self.frame_bytes.guaranteed(),
            Side::Proxy => self.frame_bytes.window(Side::Proxy) / 4,
        };
        if stream.consumed >= due {
            self.output.push(Header(Kind::Credit, id, mem::take(&mut stream.consumed)));
        }
        if stream.inbox.is_empty() {
            stream.inbox = BytesMut::new();
        }
        Poll::Ready(Ok(taken))
    }

    /// Consumes complete frames from `input` and returns the streams that they opened.
    ///
    /// A few bytes of back-references can expand to gigabytes, so each call stops after about 1 MiB
    /// of data. If any input was consumed, let the streams read and then call this again.
    ///
    /// # Errors
    ///
    /// Fails if the other side violates the protocol. A stream's payload can never cause this.
    pub fn receive(&mut self, input: &mut BytesMut) -> io::Result<Vec<StreamId>> {
        let mut opened = Vec::new();
        let unread_end = self.unread_bytes + self.frame_bytes.full();
        let mut frames_left = if self.side == Side::Server { STEP_FRAMES_MAX } else { usize::MAX };
        while self.unread_bytes < unread_end && frames_left > 0 {
            frames_left -= 1;
            let mut rest = &input[..];
            let Some(header @ Header(kind, id, number)) = Header::decode(&mut rest)? else { break };
            let length = if matches!(kind, Kind::Data | Kind::Shared) { number } else { 0 };
            if length > self.frame_bytes.0 {
                return Err(violation("a frame that is too long"));
            }
            let Some(data) = rest.split_off(..length) else { break };
            self.on_frame(header, data)?;
            if kind == Kind::Open {
                opened.push(id);
            }
            input.advance(input.len() - rest.len());
        }
        Ok(opened)
    }

    /// Swaps the pending output into `sending`, which must be empty, and grants the next streams
    /// their turns. Wakes `waker` when there's more to do.
    pub fn take_output(&mut self, sending: &mut BytesMut, waker: &Waker) {
        assert!(sending.is_empty(), "the previous output hasn't been sent");
        self.output.driver.get_or_insert_with(|| waker.clone());
        mem::swap(sending, &mut self.output.bytes);
        let mut granted = 0;
        while granted < self.batch.bytes
            && let Some((id, length)) = self.line.pop_front()
        {
            if let Some(stream) = self.streams.get_mut(&id) {
                stream.turn = Turn::Granted;
                stream.wake();
                granted += length;
            }
        }
        // The streams that were just woken might not use their turns.
        if !self.line.is_empty() {
            self.output.wake_driver();
        }
    }

    /// Whether a stream has written a shared frame since the last call, so that others may follow.
    pub(crate) fn take_fanning_out(&mut self) -> bool {
        mem::take(&mut self.output.is_fanning_out)
    }

    /// Whether to read from the connection. A server stops reading while its output is backed up,
    /// or the other side could exhaust its memory with unsent refusals and credits.
    pub(crate) fn takes_input(&self) -> bool {
        self.side == Side::Proxy || self.output.bytes.len() < 2 * self.frame_bytes.full()
    }

    /// Whether there are no streams, and no pending output.
    pub fn is_idle(&self) -> bool {
        self.streams.is_empty() && self.output.bytes.is_empty()
    }

    /// Whether flow control lets a stream send a whole frame.
    pub fn has_credit(&self, id: StreamId) -> bool {
        self.streams[&id].credit >= self.frame_bytes.0
    }

    /// Returns the number of received bytes that the streams haven't read yet.
    pub fn unread_bytes(&self) -> usize {
        self.unread_bytes
    }

    /// Returns the approximate memory usage in bytes, including unread input.
    pub fn bytes(&self) -> usize {
        let tables = self.streams.capacity() * size_of::<State>()
            + self.line.capacity() * size_of::<(StreamId, usize)>();
        self.unread_bytes
            + tables
            + self.output.bytes.capacity()
            + self.history.iter().map(Vec::len).sum::<usize>()
    }

    /// Releases the spare capacity left over from a burst. Only a server may call this.
    pub fn trim(&mut self) {
        self.history.clear();
        self.streams.shrink_to(2 * self.streams.len());
        self.line.shrink_to_fit();
        self.output.bytes = BytesMut::from(&self.output.bytes[..]);
    }

    /// Frees memory by ending the stream with the most unread input.
    pub fn shed(&mut self) {
        if let Some((1.., id)) = self.streams.iter().map(|(id, stream)| (stream.inbox.len(), *id)).max() {
            self.reset(id);
        }
    }

    /// Marks the connection as ended. Streams can still read the data already received.
    pub fn fail(&mut self, reason: &str) {
        self.failure.get_or_insert_with(|| reason.to_string());
        self.streams.values_mut().for_each(State::wake);
    }

    fn reset(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        self.unread_bytes -= mem::take(&mut stream.inbox).len();
        if !mem::replace(&mut stream.is_closed, true) {
            self.output.push(Header(Kind::Close, id, 0));
        }
        stream.wake();
    }

    fn on_frame(&mut self, Header(kind, id, number): Header, data: &[u8]) -> io::Result<()> {
        let data = match (kind, self.side) {
            (Kind::Open, Side::Server) if !self.streams.contains_key(&id) => {
                self.streams
                    .insert(id, State { credit: self.frame_bytes.window(Side::Proxy), ..State::default() });
                return Ok(());
            }
            (Kind::Credit, _) if number == 0 => {
                if !mem::replace(&mut self.pool.is_offered, true) {
                    self.output.push(Header(Kind::Credit, id, 0));
                }
                return Ok(());
            }
            (Kind::Shared, Side::Proxy) => {
                remember(&mut self.history, data);
                data
            }
            (Kind::Repeat, Side::Proxy) if number < self.history.len() => &self.history[number],
            (Kind::Data | Kind::Credit | Kind::Close, _) => data,
            (Kind::Open | Kind::Shared | Kind::Repeat, _) => return Err(violation("an unexpected frame")),
        };
        // The frame may have crossed this side's `Close`.
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_closed) else {
            return Ok(());
        };
        match kind {
            Kind::Credit => {
                stream.credit = stream.credit.saturating_add(number);
                self.pool.update(stream, self.side, self.frame_bytes);
            }
            Kind::Close => stream.is_closed = true,
            _ if stream.inbox.len() + stream.consumed + data.len() > self.frame_bytes.window(self.side) => {
                return Err(violation("data without credit"));
            }
            _ => {
                if self.side == Side::Proxy && stream.inbox.is_empty() && data.len() == self.frame_bytes.0 {
                    // More of this reply will follow, and growing the buffer would copy it.
                    stream.inbox.reserve(4 * data.len());
                }
                stream.inbox.extend_from_slice(data);
                self.unread_bytes += data.len();
            }
        }
        stream.wake();
        Ok(())
    }
}

impl Pool {
    /// Follows a change of a stream's credit.
    fn update(&mut self, stream: &mut State, side: Side, sizes: FrameBytes) {
        if side == Side::Proxy {
            let borrowed = (sizes.window(Side::Server) - sizes.guaranteed()).saturating_sub(stream.credit);
            self.used_bytes = self.used_bytes - mem::replace(&mut stream.borrowed, borrowed) + borrowed;
        }
    }
}

impl Output {
    fn push(&mut self, header: Header) {
        header.encode(&mut self.bytes);
        self.wake_driver();
    }

    fn wake_driver(&mut self) {
        if let Some(driver) = self.driver.take() {
            driver.wake();
        }
    }
}

impl State {
    fn wait(&mut self, waker: &Waker) {
        if !self.waker.as_ref().is_some_and(|own| own.will_wake(waker)) {
            self.waker = Some(waker.clone());
        }
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

fn remember(history: &mut VecDeque<Vec<u8>>, data: &[u8]) {
    history.truncate(HISTORY_FRAMES - 1);
    history.push_front(data.to_vec());
}

fn violation(what: &str) -> io::Error {
    io::Error::other(format!("protocol error on a multiplexed connection: received {what}"))
}

#[cfg(test)]
mod tests;
