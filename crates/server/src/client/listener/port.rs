//! The listening socket, which is closed while the server is out of service.
//!
//! A client moves on to the next address of a DNS name only if its TCP connection is refused. After
//! an error reply or a disconnect, it retries the same address. Operators, however, need to reach
//! the server especially during an outage, and may have access to no other port.
//!
//! The kernel can't tell the two apart, so the port opens briefly about twice a second, and the CLI
//! keeps retrying for [`REOPEN_TIME`]. An application rarely hits that window, and is disconnected
//! again if it does.

use std::{io, net::SocketAddr, time::Duration};

use pontoon_wire::REOPEN_TIME;
use socket2::{Domain, Socket, Type};
use tokio::{
    net::{TcpListener, TcpStream},
    time::Instant,
};

use crate::net::future::wait;

/// Maximum number of connections that the kernel queues until they're accepted.
const BACKLOG: i32 = 1024;

const OPEN_TIME: Duration = Duration::from_millis(30);
/// The port stays closed for a random time in this range. With a fixed time, a client that
/// reconnects at regular intervals could find the port open again and again.
const CLOSED_MS_MIN: u64 = 400;
const CLOSED_MS_MAX: u64 = 600;

// Commands must see two openings before they give up.
const _: () = assert!(2 * CLOSED_MS_MAX + 100 <= REOPEN_TIME.as_millis() as u64);

#[derive(Debug)]
pub(super) struct Port {
    pub(super) address: SocketAddr,
    listener: Option<TcpListener>,
    /// While the port is closed, this socket keeps outgoing connections from taking its number.
    reserved: Option<Socket>,
    is_out_of_service: bool,
    /// The time at which [`Port::switch`] must be called.
    pub(super) switch_at: Option<Instant>,
}

impl Port {
    pub(super) fn open(address: SocketAddr) -> io::Result<Port> {
        let listener = listen(bind(address)?)?;
        let address = listener.local_addr()?;
        Ok(Port {
            address,
            listener: Some(listener),
            reserved: None,
            is_out_of_service: false,
            switch_at: None,
        })
    }

    /// Waits for a connection. Never returns while the port is closed.
    pub(super) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        wait(self.listener.as_ref().map(TcpListener::accept)).await
    }

    pub(super) fn set_out_of_service(&mut self, is_out_of_service: bool) {
        if std::mem::replace(&mut self.is_out_of_service, is_out_of_service) != is_out_of_service {
            self.switch_at = (is_out_of_service == self.listener.is_some()).then(Instant::now);
        }
    }

    /// Opens the port if it's closed. Otherwise closes it, like [`Port::close`].
    ///
    /// # Errors
    ///
    /// Returns an error if the port can't be opened. The next attempt is due soon.
    pub(super) fn switch(&mut self, serve: impl FnMut(TcpStream, SocketAddr)) -> io::Result<()> {
        let closed_ms = CLOSED_MS_MIN + getrandom::u64().unwrap_or(0) % (CLOSED_MS_MAX - CLOSED_MS_MIN);
        self.switch_at = Some(Instant::now() + Duration::from_millis(closed_ms));
        if self.listener.is_some() {
            self.close(serve);
            self.reserved = bind(self.address).ok();
        } else {
            self.listener = Some(listen(self.reserved.take().map_or_else(|| bind(self.address), Ok)?)?);
            self.switch_at = self.is_out_of_service.then(|| Instant::now() + OPEN_TIME);
        }
        Ok(())
    }

    /// Closes the port, and passes the connections in its backlog to `serve`. Their clients may
    /// have sent a request. A refusal tells them that the request wasn't executed.
    pub(super) fn close(&mut self, mut serve: impl FnMut(TcpStream, SocketAddr)) {
        // The runtime may not know of the latest connections yet, so this asks the kernel.
        let Some(Ok(listener)) = self.listener.take().map(TcpListener::into_std) else { return };
        let queued: Vec<_> = (0..BACKLOG).map_while(|_| listener.accept().ok()).collect();
        drop(listener);
        for (stream, address) in queued {
            if let Ok(stream) = stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream)) {
                serve(stream, address);
            }
        }
    }
}

fn bind(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    // Without this, binding would fail until the system has forgotten all earlier connections.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn listen(socket: Socket) -> io::Result<TcpListener> {
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}
