//! The socket on which clients connect.

use std::{
    fs, io, iter,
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

use pontoon_clerk::transport::{Reader, Writer};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

/// Number of connections that may wait to be accepted. The system may allow fewer.
const BACKLOG: u16 = 4096;

/// Suffix of the name that a Unix socket has until it atomically replaces another.
const NEW: &str = ".new";

/// A TCP port or a Unix socket.
#[derive(Debug)]
pub struct Listener(Socket);

/// A listener of the calling task's runtime.
pub(super) enum Acceptor {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    /// Listens at `host:port`, or on a Unix socket if the address contains a slash. Everybody who
    /// can reach the socket's directory may connect. A socket on which nobody listens is replaced.
    /// With `reuses_port`, a port is shared with other such listeners of the same user, and a Unix
    /// socket is replaced even while it's in use.
    ///
    /// # Errors
    ///
    /// The address is malformed or in use, or this process may not use it.
    pub fn bind(address: &str, reuses_port: bool) -> io::Result<Listener> {
        Ok(Listener(match address.contains('/') {
            true => bind_path(Path::new(address), reuses_port)?.into(),
            false => bind_port(address, reuses_port)?.into(),
        }))
    }

    /// Uses a listening socket that the service manager has passed to this process.
    ///
    /// # Errors
    ///
    /// The descriptor isn't a stream socket, or it's a single connection.
    pub fn inherit(descriptor: OwnedFd) -> io::Result<Listener> {
        let socket = Socket::from(descriptor);
        if socket.r#type()? != Type::STREAM || socket.peer_addr().is_ok() {
            return Err(io::Error::other("it doesn't listen for streams"));
        }
        Ok(Listener(socket))
    }

    /// The IP address and the port. `None`: this is a Unix socket.
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.local_addr().ok()?.as_socket()
    }

    /// The IP address and the port as text, or the path of a Unix socket.
    pub fn location(&self) -> String {
        let path =
            || Some(self.0.local_addr().ok()?.as_pathname()?.to_str()?.trim_end_matches(NEW).to_string());
        self.address().map(|address| address.to_string()).or_else(path).unwrap_or_default()
    }

    /// The host's name and the socket's address, such as `web1/127.0.0.1:6379`.
    pub(super) fn name(&self) -> String {
        format!("{}/{}", pontoon_os::host_name().unwrap_or_default(), self.location().trim_start_matches('/'))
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
    pub(super) async fn accept(&self) -> io::Result<(Reader, Writer)> {
        Ok(match self {
            Acceptor::Tcp(listener) => split_tcp(listener.accept().await?.0),
            Acceptor::Unix(listener) => split_unix(listener.accept().await?.0),
        })
    }

    /// Stops listening. Returns the connections that have waited, which would otherwise be reset.
    pub(super) fn close(self) -> Vec<(Reader, Writer)> {
        // The runtime may not know of the latest ones yet.
        let accept = |listener: SockRef<'_>| {
            let (socket, _) = listener.accept().ok()?;
            socket.set_nonblocking(true).ok().map(|()| socket)
        };
        let next = || match &self {
            Acceptor::Tcp(own) => TcpStream::from_std(accept(own.into())?.into()).ok().map(split_tcp),
            Acceptor::Unix(own) => UnixStream::from_std(accept(own.into())?.into()).ok().map(split_unix),
        };
        iter::from_fn(next).take(BACKLOG.into()).collect()
    }
}

/// Listens at the first address of `host:port` that works. `reuses_port` sets `SO_REUSEPORT`.
///
/// # Errors
///
/// The address is malformed or in use, or this process may not use it.
pub fn bind_port(address: &str, reuses_port: bool) -> io::Result<net::TcpListener> {
    let bind = |address: SocketAddr| {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(reuses_port)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG.into())?;
        Ok(socket.into())
    };
    let mut bound = Err(io::Error::other("the name has no address"));
    for address in address.to_socket_addrs()? {
        bound = bound.or_else(|_| bind(address));
    }
    bound
}

fn bind_path(path: &Path, replaces: bool) -> io::Result<unix::net::UnixListener> {
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if path.metadata().is_ok_and(|file| file.file_type().is_socket()) {
        if replaces {
            let new = format!("{}{NEW}", path.display());
            let listener = bind_path(Path::new(&new), false)?;
            return fs::rename(new, path).map(|()| listener);
        }
        if unix::net::UnixStream::connect(path).is_err_and(is_refused) {
            fs::remove_file(path)?;
        }
    }
    let listener = unix::net::UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
    Ok(listener)
}

fn split_tcp(stream: TcpStream) -> (Reader, Writer) {
    // An error means that the client is gone, which the first read shows.
    drop(pontoon_net::set_client_options(&stream));
    let (reader, writer) = stream.into_split();
    (Box::new(reader), Box::new(writer))
}

fn split_unix(stream: UnixStream) -> (Reader, Writer) {
    let (reader, writer) = stream.into_split();
    (Box::new(reader), Box::new(writer))
}
