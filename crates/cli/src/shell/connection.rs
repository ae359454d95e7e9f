//! A connection to the embedded proxy or to a server, whose waits can be interrupted.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::{self, TcpStream},
    os::unix::net::UnixStream,
    time::Duration,
};

use bytes::BytesMut;
use crossbeam_channel::{Receiver, bounded};
use pontoon_cli_support::{remote, terminal::failure::Failure};
use pontoon_proxy::{Proxy, Settings, Shutdown};
use pontoon_resp::{Reply, ReplyLimits, ReplyParser, encode_request};
use rustls::{ClientConnection, StreamOwned};
use tokio::sync::oneshot;

use crate::process::threads;

/// How often a wait checks for an interrupt.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A blocking RESP connection without timeouts, because a command may wait for data indefinitely.
pub struct Connection {
    stream: Stream,
    parser: ReplyParser,
    received: BytesMut,
    is_closing: bool,
}

enum Stream {
    // The socket is dropped first, so that the proxy has no client to wait for.
    Proxied(UnixStream, EmbeddedProxy),
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

/// The handle of a proxy's thread. Dropping it waits until the proxy has closed its sessions.
struct EmbeddedProxy {
    /// The proxy drains when this is dropped.
    running: Option<oneshot::Sender<()>>,
    stopped: Receiver<io::Result<Shutdown>>,
}

impl Connection {
    /// Starts a proxy that serves only this connection.
    pub fn proxied(settings: Settings) -> Result<Connection, Failure> {
        let (socket, proxy_socket) = UnixStream::pair().map_err(unusable)?;
        socket.set_read_timeout(Some(POLL_INTERVAL)).map_err(unusable)?;
        socket.set_write_timeout(Some(POLL_INTERVAL)).map_err(unusable)?;
        let (running, stop) = oneshot::channel();
        let (report, stopped) = bounded(1);
        threads::spawn("pontoon-proxy", move || {
            let stop = async { stop.await.unwrap_or_default() };
            drop(report.send(Proxy::run_embedded("cli", proxy_socket, settings, stop)));
        })?;
        Ok(Connection::new(Stream::Proxied(socket, EmbeddedProxy { running: Some(running), stopped })))
    }

    /// Takes over an idle connection to a server.
    pub fn direct(connection: remote::connection::Connection) -> Result<Connection, Failure> {
        let (socket, tls) = connection.into_parts();
        socket.set_read_timeout(Some(POLL_INTERVAL)).map_err(unusable)?;
        socket.set_write_timeout(Some(POLL_INTERVAL)).map_err(unusable)?;
        Ok(Connection::new(match tls {
            Some(tls) => Stream::Tls(Box::new(StreamOwned::new(tls, socket))),
            None => Stream::Plain(socket),
        }))
    }

    fn new(stream: Stream) -> Connection {
        // The servers limit the size of replies, and their limits can be raised.
        let limits = ReplyLimits {
            reply_bytes_max: usize::MAX,
            elements_max: usize::MAX,
            line_bytes_max: usize::MAX,
            depth_max: 1024,
            ..ReplyLimits::default()
        };
        Connection { stream, parser: ReplyParser::new(limits), received: BytesMut::new(), is_closing: false }
    }

    pub fn is_direct(&self) -> bool {
        !matches!(self.stream, Stream::Proxied(..))
    }

    /// Whether an interrupt has ended the connection.
    pub fn is_closing(&self) -> bool {
        self.is_closing
    }

    /// Sends a request and waits for its only reply.
    pub fn call(&mut self, words: &[impl AsRef<[u8]>]) -> io::Result<Reply> {
        self.send(words)?;
        Ok(self.receive(|| false)?.expect("only an interrupt cancels a request"))
    }

    pub fn send(&mut self, words: &[impl AsRef<[u8]>]) -> io::Result<()> {
        let mut request = BytesMut::new();
        encode_request(words, &mut request);
        self.send_encoded(&request)
    }

    /// Sends any number of requests. If the other side stops reading them because of unread
    /// replies, those are buffered for [`receive`](Self::receive).
    pub fn send_encoded(&mut self, mut requests: &[u8]) -> io::Result<()> {
        loop {
            let writer = self.stream.writer();
            let written =
                if requests.is_empty() { writer.flush().map(|()| 0) } else { writer.write(requests) };
            match written {
                Ok(0) if requests.is_empty() => return Ok(()),
                Ok(0) => return Err(closed()),
                Ok(count) => requests = &requests[count..],
                Err(error) if is_timeout(&error) => while self.read()?.is_some_and(|count| count > 0) {},
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for the next reply. An interrupt cancels a blocking command and returns `None`, unless
    /// the command has already taken data. In that case its reply still arrives.
    pub fn receive(&mut self, is_interrupted: impl Fn() -> bool) -> io::Result<Option<Reply>> {
        loop {
            if let Some(reply) = self.parser.parse(&mut self.received).map_err(io::Error::other)? {
                return Ok(Some(reply));
            }
            if !self.is_closing && is_interrupted() {
                self.is_closing = true;
                self.stream.begin_close()?;
            }
            match self.read()? {
                Some(0) if self.is_closing => return self.stream.confirm_close().map(|()| None),
                Some(0) => return Err(closed()),
                _ => {}
            }
        }
    }

    /// Buffers the next bytes and returns their number, or `None` if none have arrived in time.
    fn read(&mut self) -> io::Result<Option<usize>> {
        let mut chunk = [0; 16 << 10];
        match self.stream.read(&mut chunk) {
            Ok(count) => {
                self.received.extend_from_slice(&chunk[..count]);
                Ok(Some(count))
            }
            Err(error) if is_timeout(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Proxied(socket, _) => socket.read(buffer),
            Stream::Plain(socket) => socket.read(buffer),
            Stream::Tls(stream) => stream.read(buffer),
        }
    }

    fn writer(&mut self) -> &mut dyn Write {
        match self {
            Stream::Proxied(socket, _) => socket,
            Stream::Plain(socket) => socket,
            Stream::Tls(stream) => stream,
        }
    }

    /// Asks the other side to answer or cancel the pending request, and then close the connection.
    fn begin_close(&mut self) -> io::Result<()> {
        match self {
            // After a half-close, the proxy would requeue a popped element instead of returning it,
            // which can reorder the queue.
            Stream::Proxied(_, proxy) => {
                proxy.running = None;
                Ok(())
            }
            Stream::Plain(socket) => socket.shutdown(net::Shutdown::Write),
            Stream::Tls(stream) => {
                stream.conn.send_close_notify();
                stream.flush()
            }
        }
    }

    /// Fails if the other side has closed the connection without settling the pending request.
    fn confirm_close(&mut self) -> io::Result<()> {
        let Stream::Proxied(_, proxy) = self else { return Ok(()) };
        match proxy.stopped.recv().map_err(io::Error::other)?? {
            Shutdown::Drained => Ok(()),
            Shutdown::TimedOut => Err(io::Error::other("no server confirmed the cancellation in time")),
        }
    }
}

impl Drop for EmbeddedProxy {
    fn drop(&mut self) {
        self.running = None;
        drop(self.stopped.recv());
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

fn closed() -> io::Error {
    io::Error::other("the connection was closed")
}

fn unusable(error: io::Error) -> Failure {
    Failure::new(format_args!("cannot set up a connection: {error}"))
}
