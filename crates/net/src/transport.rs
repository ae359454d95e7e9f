//! Drives a [`Multiplexer`] over a socket.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    mem,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Instant,
};

use bytes::{Buf, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

use crate::multiplexer::{FrameBytes, Multiplexer, Side, StreamId};

/// Bounds of the read buffer, which is sized at twice the previous read.
const READ_BYTES: (usize, usize) = (4 << 10, 256 << 10);

/// Maximum number of times to yield to the thread's other tasks before sending pending output.
const YIELDS_MAX: u32 = 4;

/// A handle on the streams of one connection, which needn't be established yet.
#[derive(Debug, Clone)]
pub struct Streams(Arc<Mutex<Multiplexer>>);

/// A byte stream for use by a single task. Read and write through `&Stream`, and drop the stream to
/// close it.
#[derive(Debug)]
pub struct Stream {
    streams: Streams,
    id: StreamId,
    is_shared: AtomicBool,
}

/// The connection underlying a set of [`Streams`]. Dropping the transport ends them all.
pub struct Transport {
    streams: Streams,
    reader: Box<dyn AsyncRead + Send + Unpin>,
    writer: Box<dyn AsyncWrite + Send + Unpin>,
    input: BytesMut,
    read_bytes: usize,
    sending: BytesMut,
    /// The largest capacity of `input` and `sending` since the last trim.
    buffer_bytes: usize,
    sent_bytes: u64,
    /// Number of times that the pending output has waited for more subscribers.
    yields: u32,
    /// Whether TLS may have bytes that the socket hasn't taken.
    needs_flush: bool,
    /// When the socket first refused a part of `sending`.
    blocked_since: Option<Instant>,
}

impl Streams {
    /// Creates one end of a connection without streams.
    pub fn new(side: Side) -> Streams {
        Streams(Arc::new(Mutex::new(Multiplexer::new(side, FrameBytes::DEFAULT))))
    }

    /// Opens a stream. `id` must never have been used on this connection.
    pub fn open(&self, id: StreamId) -> Stream {
        self.lock().open(id);
        self.handle(id)
    }

    /// Locks the multiplexer. Using or dropping a [`Stream`] while you hold the guard deadlocks.
    pub fn lock(&self) -> MutexGuard<'_, Multiplexer> {
        self.0.lock()
    }

    fn handle(&self, id: StreamId) -> Stream {
        Stream { streams: self.clone(), id, is_shared: AtomicBool::new(false) }
    }
}

impl Stream {
    /// The id that the proxy has chosen.
    pub fn id(&self) -> StreamId {
        self.id
    }

    /// Sets whether the server's other streams are likely to write the same bytes as this one.
    pub fn set_shared(&self, is_shared: bool) {
        self.is_shared.store(is_shared, Relaxed);
    }

    /// Whether flow control lets the stream send, because the other side is reading it.
    pub fn has_credit(&self) -> bool {
        self.streams.lock().has_credit(self.id)
    }

    /// Calls `take` to consume some of the received input.
    ///
    /// # Errors
    ///
    /// See [`Multiplexer::poll_read`].
    pub fn poll_take(
        &self,
        context: &Context<'_>,
        take: impl FnOnce(&mut BytesMut),
    ) -> Poll<io::Result<usize>> {
        self.streams.lock().poll_read(self.id, context.waker(), take)
    }

    /// Appends all received input to `buffer`, or none of it unless its length `fits`. Nothing is
    /// copied if `buffer` is empty.
    ///
    /// # Errors
    ///
    /// Fails if the stream or its connection is closed.
    pub fn poll_read_all(
        &self,
        context: &Context<'_>,
        buffer: &mut BytesMut,
        fits: impl FnOnce(usize) -> bool,
    ) -> Poll<io::Result<()>> {
        let mut is_refused = false;
        let take = |inbox: &mut BytesMut| {
            if !inbox.is_empty() && !fits(inbox.len()) {
                is_refused = true;
                return;
            }
            match buffer.is_empty() {
                true => mem::swap(buffer, inbox),
                false => buffer.extend_from_slice(inbox),
            }
            inbox.clear();
        };
        match ready!(self.poll_take(context, take))? {
            0 if !is_refused => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            _ => Poll::Ready(Ok(())),
        }
    }
}

impl AsyncRead for &Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let take = |inbox: &mut BytesMut| {
            let length = inbox.len().min(buffer.remaining());
            buffer.put_slice(&inbox[..length]);
            inbox.advance(length);
        };
        self.poll_take(context, take).map_ok(drop)
    }
}

impl AsyncWrite for &Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.streams.lock().poll_write(self.id, data, self.is_shared.load(Relaxed), context.waker())
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// A stream can't be half-closed. The other side sees its end when it's dropped.
    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.streams.lock().close(self.id);
    }
}

impl Transport {
    /// Takes over a connection whose next bytes, in both directions, are frames.
    pub fn new(
        streams: Streams,
        reader: Box<dyn AsyncRead + Send + Unpin>,
        writer: Box<dyn AsyncWrite + Send + Unpin>,
    ) -> Transport {
        Transport {
            streams,
            reader,
            writer,
            input: BytesMut::new(),
            read_bytes: READ_BYTES.0,
            sending: BytesMut::new(),
            buffer_bytes: 0,
            sent_bytes: 0,
            yields: 0,
            needs_flush: false,
            blocked_since: None,
        }
    }

    /// Sends and receives frames until the connection fails or `on_step` returns true. After each
    /// pass, `on_step` receives the streams that the other side opened, or `None` if nothing
    /// arrived. This future is cancel-safe.
    ///
    /// The streams' tasks must run on the same thread. Each pass then runs after all ready tasks,
    /// so their frames are batched into one write.
    ///
    /// # Errors
    ///
    /// Fails if the socket fails or closes, or if the other side violates the protocol.
    pub async fn run(
        &mut self,
        mut on_step: impl FnMut(&Transport, Option<Vec<Stream>>) -> bool,
    ) -> io::Result<()> {
        poll_fn(|context| {
            let sent = self.poll_send(context);
            let opened = match self.poll_receive(context)? {
                Poll::Ready(opened) => Some(opened),
                // Report a write error only after reading the last buffered replies.
                Poll::Pending => {
                    let _ = sent?;
                    None
                }
            };
            let has_received = opened.is_some();
            if on_step(self, opened) {
                return Poll::Ready(Ok(()));
            }
            if has_received {
                context.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await
    }

    /// Whether there are no streams, and everything is sent.
    pub fn is_idle(&self) -> bool {
        !self.needs_flush && self.streams.lock().is_idle()
    }

    /// Returns the approximate memory usage of the buffers and streams, in bytes.
    pub fn bytes(&self) -> usize {
        self.buffer_bytes + self.streams.lock().bytes()
    }

    /// Returns the total size of the frames sent or being sent, in bytes. The count stops growing
    /// while the socket is blocked.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Whether output is waiting for the socket to become writable.
    pub fn is_congested(&self) -> bool {
        self.needs_flush
    }

    /// Releases the spare capacity left over from a burst. Only a server may call this.
    pub fn trim(&mut self) {
        self.streams.lock().trim();
        self.input = BytesMut::from(&self.input[..]);
        self.sending = BytesMut::from(&self.sending[..]);
        self.read_bytes = READ_BYTES.0;
        self.buffer_bytes = 0;
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(context))?;
        // The apply thread wakes subscribers, and the runtime would run this task after each one.
        if self.streams.lock().take_fanning_out() && self.yields < YIELDS_MAX {
            self.yields += 1;
            return pin!(tokio::task::yield_now()).poll(context).map(Ok);
        }
        self.yields = 0;
        self.streams.lock().take_output(&mut self.sending, context.waker());
        self.needs_flush = !self.sending.is_empty();
        self.sent_bytes += self.sending.len() as u64;
        let flushed = self.poll_flush(context);
        self.blocked_since = flushed.is_pending().then(Instant::now);
        flushed
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.needs_flush {
            ready!(pin!(self.writer.write_all_buf(&mut self.sending)).poll(context))?;
            ready!(Pin::new(&mut self.writer).poll_flush(context))?;
            self.needs_flush = false;
            let blocked = self.blocked_since.take().map(|since| since.elapsed());
            self.streams.lock().batch.on_sent(blocked.unwrap_or_default());
        }
        Poll::Ready(Ok(()))
    }

    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Vec<Stream>>> {
        if !self.streams.lock().takes_input() {
            return Poll::Pending;
        }
        let left = self.input.len();
        let mut opened = self.streams.lock().receive(&mut self.input)?;
        if self.input.len() == left {
            ready!(self.poll_read(context))?;
            opened = self.streams.lock().receive(&mut self.input)?;
        }
        Poll::Ready(Ok(opened.into_iter().map(|id| self.streams.handle(id)).collect()))
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.input.reserve(self.read_bytes);
        self.buffer_bytes = self.buffer_bytes.max(self.input.capacity() + self.sending.capacity());
        if ready!(pin!(self.reader.read_buf(&mut self.input)).poll(context))? == 0 {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        // TLS returns one record at a time. An error here recurs at the next read.
        while self.input.len() < self.input.capacity()
            && let Poll::Ready(Ok(1..)) = pin!(self.reader.read_buf(&mut self.input)).poll(context)
        {}
        self.read_bytes = (2 * self.input.len()).clamp(READ_BYTES.0, READ_BYTES.1);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.streams.lock().fail("the connection has ended");
    }
}
