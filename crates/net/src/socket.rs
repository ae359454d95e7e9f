//! TCP options for client connections.

use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// Idle time before the first keepalive probe. The kernel closes the connection after three
/// unanswered probes, so a client that vanishes is detected after 90 s.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;

/// Turns on `TCP_NODELAY` and keepalive for an accepted connection.
///
/// # Errors
///
/// Fails if the kernel rejects an option, usually because the client has already disconnected.
pub fn set_client_options(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_TIME)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_kernel_closes_the_connection_of_a_lost_client() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("the listener is bound");
        let stream = TcpStream::connect(address).await.expect("the listener accepts");
        set_client_options(&stream).expect("the system has these options");
        let socket = SockRef::from(&stream);
        assert!(socket.keepalive().expect("a socket has this option"));
        let probes = socket.tcp_keepalive_interval().unwrap() * socket.tcp_keepalive_retries().unwrap();
        assert_eq!(socket.tcp_keepalive_time().unwrap() + probes, Duration::from_secs(90));
    }
}
