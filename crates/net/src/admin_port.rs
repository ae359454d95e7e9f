//! Connection limits for the admin port of a server or a proxy. Anyone may connect, so idle
//! connections must not keep the health checks out.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    net::{TcpListener, TcpStream},
    task::yield_now,
    time::{sleep, timeout},
};

use crate::unauthenticated::{Unauthenticated, UnauthenticatedList};

/// Maximum number of open connections. Beyond that, each new connection replaces the oldest one.
pub const CONNECTIONS_MAX: usize = 32;
/// Timeout for a connection, which carries only one request.
pub const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a request's header.
pub const HEADER_BYTES_MAX: usize = 16 << 10;
/// Pause after a failed accept, probably for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A connection's place under the port's limit.
pub struct Place(Unauthenticated);

impl Place {
    /// Serves the connection until it ends, times out or is replaced.
    pub async fn run(self, serve: impl Future) {
        tokio::select! {
            _ = timeout(CONNECTION_TIMEOUT, serve) => {}
            () = self.0.evicted() => {}
        }
    }
}

/// Accepts connections forever. For each one, `spawn` must start a task with [`Place::run`].
pub async fn accept(listener: TcpListener, spawn: impl Fn(TcpStream, SocketAddr, Place)) {
    let open = Arc::new(UnauthenticatedList::default());
    loop {
        let Ok((stream, address)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        if open.count() >= CONNECTIONS_MAX {
            open.evict_oldest();
        }
        spawn(stream, address, Place(open.enter()));
        // Lets open connections respond before a flood of new ones evicts them.
        yield_now().await;
    }
}
