//! Buffering of encoded replies, with vectored writes for long strings.

use std::{
    cell::Cell,
    collections::VecDeque,
    future::poll_fn,
    io::{self, IoSlice},
    mem,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf, Bytes, BytesMut};
use pontoon_resp::Sink;
use tokio::{io::AsyncWrite, time::Instant};

use crate::net::buffer;

/// Strings shorter than this are copied into the text buffer. Copying costs less than queuing each
/// as a buffer of its own.
const OWN_PIECE_BYTES_MIN: usize = 2 << 10;

/// Above this much pending output, strings of [`LARGE_OUTPUT_PIECE_BYTES_MIN`] aren't copied
/// either. Copying a backlog of jobs into fresh memory could block the network thread, and with it
/// Raft's heartbeats, for longer than an election timeout.
const LARGE_OUTPUT_BYTES: usize = 1 << 20;
const LARGE_OUTPUT_PIECE_BYTES_MIN: usize = 512;

/// Maximum number of pieces in one write.
const PIECES_PER_WRITE_MAX: usize = 64;

/// A text buffer that has grown beyond this is freed once it's empty.
const TEXT_BYTES_KEPT_MAX: usize = 64 << 10;

thread_local! {
    /// The text buffer that was emptied last. Most replies are written right after they're encoded,
    /// so a thread's connections can share one buffer, which then stays in the CPU's cache.
    static SPARE: Cell<BytesMut> = Cell::default();
}

/// Replies that the socket hasn't accepted yet. A long string is a piece of its own, so it isn't
/// copied.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Long strings, and the text between them. They're written before `text`.
    pieces: VecDeque<Bytes>,
    pieces_bytes: usize,
    text: BytesMut,
    stalled_since: Option<Instant>,
    /// Whether the writer keeps bytes until it's flushed, as TLS does.
    is_buffered: bool,
    /// Whether the writer has bytes to flush.
    is_unflushed: bool,
}

impl Sink for Output {
    fn text(&mut self) -> &mut BytesMut {
        if self.text.capacity() == 0 && self.pieces.is_empty() {
            self.text = SPARE.take();
        }
        &mut self.text
    }

    fn string(&mut self, string: &Bytes) {
        if string.len() < LARGE_OUTPUT_PIECE_BYTES_MIN
            || string.len() < OWN_PIECE_BYTES_MIN && self.len() < LARGE_OUTPUT_BYTES
        {
            return self.text.extend_from_slice(string);
        }
        for piece in [self.text.split().freeze(), string.clone()] {
            self.pieces_bytes += piece.len();
            self.pieces.push_back(piece);
        }
    }
}

impl Output {
    /// Creates the output of a writer that keeps bytes until it's flushed.
    pub(crate) fn for_buffered_writer() -> Output {
        Output { is_buffered: true, ..Output::default() }
    }

    /// Whether [`Output::write`] has something to do.
    pub(crate) fn needs_socket(&self) -> bool {
        !self.is_empty() || self.is_unflushed
    }

    pub(crate) fn len(&self) -> usize {
        self.pieces_bytes + self.text.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The time since which the socket has accepted none of the pending bytes.
    pub(crate) fn stalled_since(&mut self) -> Option<Instant> {
        if self.is_empty() { None } else { Some(*self.stalled_since.get_or_insert_with(Instant::now)) }
    }

    /// Writes once, and returns the number of bytes for [`Output::on_written`]. If no bytes are
    /// left, flushes the writer instead.
    pub(crate) async fn write(&self, socket: &mut (impl AsyncWrite + Unpin)) -> io::Result<usize> {
        poll_fn(|context| self.poll_write(context, socket)).await
    }

    /// See [`Output::write`].
    pub(crate) fn poll_write(
        &self,
        context: &mut Context<'_>,
        socket: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<usize>> {
        let socket = Pin::new(socket);
        if self.is_empty() {
            return socket.poll_flush(context).map_ok(|()| 0);
        }
        if self.pieces.is_empty() {
            return socket.poll_write(context, &self.text);
        }
        let mut slices = [IoSlice::new(&[]); PIECES_PER_WRITE_MAX];
        let pieces = self.pieces.iter().map(|piece| &piece[..]).chain([&self.text[..]]);
        let pieces = pieces.filter(|piece| !piece.is_empty());
        let count = slices.iter_mut().zip(pieces).map(|(slice, piece)| *slice = IoSlice::new(piece)).count();
        socket.poll_write_vectored(context, &slices[..count])
    }

    /// Removes the bytes that the socket has accepted.
    pub(crate) fn on_written(&mut self, mut bytes: usize) -> io::Result<()> {
        if self.is_empty() {
            self.is_unflushed = false;
            return Ok(());
        }
        self.is_unflushed = self.is_buffered;
        if bytes == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.stalled_since = None;
        while let Some(piece) = self.pieces.front_mut() {
            let taken = bytes.min(piece.len());
            piece.advance(taken);
            bytes -= taken;
            self.pieces_bytes -= taken;
            if !piece.is_empty() {
                return Ok(());
            }
            self.pieces.pop_front();
        }
        if self.pieces.capacity() > PIECES_PER_WRITE_MAX {
            self.pieces = VecDeque::new();
        }
        self.text.advance(bytes);
        buffer::release(&mut self.text, TEXT_BYTES_KEPT_MAX);
        if self.text.is_empty() {
            // This moves the start back to the beginning of the allocation.
            let _ = self.text.try_reclaim(self.text.capacity() + 1);
            SPARE.set(mem::take(&mut self.text));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pontoon_resp::{Protocol, Reply, encode};

    use super::*;

    #[tokio::test]
    async fn a_reply_arrives_complete_through_small_writes() {
        let strings = [0, 10, OWN_PIECE_BYTES_MIN, 1, 3 * OWN_PIECE_BYTES_MIN];
        let strings = strings.map(|bytes| Reply::Bytes(vec![b'x'; bytes].into()));
        let reply = Reply::Array(strings.iter().cycle().take(200).cloned().collect());
        let mut output = Output::default();
        let mut expected = BytesMut::new();
        encode(&reply, Protocol::Resp2, &mut output);
        encode(&reply, Protocol::Resp2, &mut expected);
        assert_eq!(output.len(), expected.len());

        let (mut socket, mut client) = tokio::io::duplex(1000);
        let reading = tokio::spawn(async move {
            let mut read = Vec::new();
            tokio::io::AsyncReadExt::read_to_end(&mut client, &mut read).await.expect("it can be read");
            read
        });
        while !output.is_empty() {
            let bytes = output.write(&mut socket).await.expect("the client reads");
            output.on_written(bytes).expect("the client takes some");
        }
        drop(socket);
        assert!(reading.await.expect("no panic") == expected);
    }

    #[test]
    fn a_large_reply_of_medium_strings_is_not_copied() {
        let mut output = Output::default();
        let job = Bytes::from(vec![0; 1_000]);
        (0..10_000).for_each(|_| output.string(&job));
        let shared = output.pieces.iter().filter(|piece| piece.as_ptr() == job.as_ptr()).count();
        assert!(shared > 8_000 && output.len() == 10_000_000, "{shared}");
    }

    #[test]
    fn a_long_string_is_not_copied() {
        let string = Bytes::from(vec![b'x'; OWN_PIECE_BYTES_MIN]);
        let mut output = Output::default();
        encode(&Reply::Bytes(string.clone()), Protocol::Resp2, &mut output);
        assert!(output.pieces.iter().any(|piece| piece.as_ptr() == string.as_ptr()));
    }
}
