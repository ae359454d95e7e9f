//! Tells TLS connections from plain ones, which share a port.

use std::{io, net::SocketAddr};

use tokio::net::TcpStream;

/// Type of the first record of a TLS connection. Neither the Redis protocol nor the protocol
/// between members begins with this byte.
const HANDSHAKE_RECORD: u8 = 22;

/// Waits for the first byte, and returns whether the other side wants TLS. The byte stays in the
/// socket.
///
/// # Errors
///
/// Fails if the connection ends before the first byte.
pub async fn is_offered(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    match stream.peek(&mut first).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0] == HANDSHAKE_RECORD),
    }
}

/// Whether the other side is on this machine, so that the connection needs no TLS. `own` is the
/// address of this side. If both sides have the same network address, they're on one machine.
pub fn is_local(address: SocketAddr, own: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    ip.is_loopback() || ip == own.ip().to_canonical()
}
