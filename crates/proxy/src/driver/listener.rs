//! The listening socket for client connections.

use std::{
    cell::Cell,
    fs,
    future::pending,
    io, iter,
    net::{self, SocketAddr, ToSocketAddrs},
    os::{
        fd::OwnedFd,
        unix::{
            self,
            fs::{FileTypeExt, PermissionsExt},
        },
    },
    path::Path,
};

use socket2::{Domain, SockAddr, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use super::handshake::Incoming;

/// Number of connections that may wait to be accepted. The system may allow fewer.
const BACKLOG: u16 = 4096;

/// Suffix for the temporary name of a Unix socket that will atomically replace another.
const NEW: &str = ".new";

/// A listening TCP or Unix socket.
#[derive(Debug)]
pub struct Listener(Socket);

/// A listener that is registered with the runtime.
pub(super) enum Acceptor {
    Tcp(TcpListener),
    Unix(UnixListener),
    /// The only connection of an embedded proxy, until it has been accepted.
    Single(Cell<Option<UnixStream>>),
}

impl Listener {
    /// Listens on `host:port`, or on a Unix socket if the address contains a slash.
    ///
    /// A Unix socket gets the permissions in `socket_mode`, and a stale socket file is
    /// replaced. With `reuses_port`, a TCP port is shared with the same user's other listeners, and
    /// a Unix socket is replaced even if it is in use.
    ///
    /// # Errors
    ///
    /// Fails if the address is malformed or in use, or if permission is denied.
    pub fn bind(address: &str, reuses_port: bool, socket_mode: u32) -> io::Result<Listener> {
        Ok(Listener(match address.contains('/') {
            true => bind_path(Path::new(address), reuses_port, socket_mode)?,
            false => bind_port(address, reuses_port)?.into(),
        }))
    }

    /// Adopts a listening socket passed in by the service manager.
    ///
    /// # Errors
    ///
    /// Fails if the descriptor isn't a stream socket, or is connected rather than listening.
    pub fn inherit(descriptor: OwnedFd) -> io::Result<Listener> {
        let socket = Socket::from(descriptor);
        if socket.r#type()? != Type::STREAM || socket.peer_addr().is_ok() {
            return Err(io::Error::other("not a listening stream socket"));
        }
        Ok(Listener(socket))
    }

    /// Returns the bound IP address and port, or `None` for a Unix socket.
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.local_addr().ok()?.as_socket()
    }

    /// The IP address and the port as text, or the path of a Unix socket.
    pub fn location(&self) -> String {
        let path =
            || Some(self.0.local_addr().ok()?.as_pathname()?.to_str()?.trim_end_matches(NEW).to_string());
        self.address().map(|address| address.to_string()).or_else(path).unwrap_or_default()
    }

    pub(super) fn register(self) -> io::Result<Acceptor> {
        self.0.set_nonblocking(true)?;
        match self.address() {
            Some(_) => TcpListener::from_std(self.0.into()).map(Acceptor::Tcp),
            None => UnixListener::from_std(self.0.into()).map(Acceptor::Unix),
        }
    }
}

impl Acceptor {
    pub(super) fn single(socket: unix::net::UnixStream) -> io::Result<Acceptor> {
        socket.set_nonblocking(true)?;
        Ok(Acceptor::Single(Cell::new(Some(UnixStream::from_std(socket)?))))
    }

    pub(super) async fn accept(&self) -> io::Result<Incoming> {
        Ok(match self {
            Acceptor::Tcp(listener) => {
                let (socket, address) = listener.accept().await?;
                Incoming::Tcp(socket, address)
            }
            Acceptor::Unix(listener) => Incoming::Unix(listener.accept().await?.0),
            Acceptor::Single(socket) => match socket.take() {
                Some(socket) => Incoming::Unix(socket),
                None => pending().await,
            },
        })
    }

    /// Stops listening and returns the connections still in the accept queue, which would otherwise
    /// be reset.
    pub(super) fn close(self) -> Vec<Incoming> {
        // The runtime may not know of the latest ones yet.
        let accept = |listener: SockRef<'_>| {
            let (socket, address) = listener.accept().ok()?;
            socket.set_nonblocking(true).ok().map(|()| (socket, address))
        };
        let next = || match &self {
            Acceptor::Tcp(own) => {
                let (socket, address) = accept(own.into())?;
                Some(Incoming::Tcp(TcpStream::from_std(socket.into()).ok()?, address.as_socket()?))
            }
            Acceptor::Unix(own) => {
                UnixStream::from_std(accept(own.into())?.0.into()).ok().map(Incoming::Unix)
            }
            Acceptor::Single(socket) => socket.take().map(Incoming::Unix),
        };
        iter::from_fn(next).take(BACKLOG.into()).collect()
    }
}

/// Listens on the first usable address that `host:port` resolves to. `reuses_port` sets
/// `SO_REUSEPORT`.
///
/// # Errors
///
/// Fails if the address is malformed or in use, or if permission is denied.
pub fn bind_port(address: &str, reuses_port: bool) -> io::Result<net::TcpListener> {
    let bind = |address: SocketAddr| {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(reuses_port)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG.into())?;
        Ok(socket.into())
    };
    let mut bound = Err(io::Error::other("the host name doesn't resolve to any address"));
    for address in address.to_socket_addrs()? {
        bound = bound.or_else(|_| bind(address));
    }
    bound
}

fn bind_path(path: &Path, replaces: bool, mode: u32) -> io::Result<Socket> {
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if path.metadata().is_ok_and(|file| file.file_type().is_socket()) {
        if replaces {
            let new = format!("{}{NEW}", path.display());
            let listener = bind_path(Path::new(&new), false, mode)?;
            return fs::rename(new, path).map(|()| listener);
        }
        if unix::net::UnixStream::connect(path).is_err_and(is_refused) {
            fs::remove_file(path)?;
        }
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    // Nobody can connect before `listen`, whatever the umask allows.
    fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    socket.listen(BACKLOG.into())?;
    Ok(socket)
}
