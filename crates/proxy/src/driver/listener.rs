//! The socket on which clients connect.

use std::{
    fs, io,
    net::{self, SocketAddr},
    os::unix::{
        self,
        fs::{FileTypeExt, PermissionsExt},
    },
    path::Path,
};

use pontoon_clerk::transport::{Reader, Writer};
use tokio::net::{TcpListener, UnixListener};

/// Number of connections that may wait to be accepted. The system may allow fewer.
const BACKLOG: i32 = 4096;

/// A TCP port or a Unix socket.
#[derive(Debug)]
pub struct Listener(Socket<net::TcpListener, unix::net::UnixListener>);

#[derive(Debug)]
pub(super) enum Socket<T, U> {
    Tcp(T),
    Unix(U),
}

impl Listener {
    /// Listens at `host:port`, or on a Unix socket if the address contains a slash. Everybody who
    /// can reach the socket's folder may connect. A socket on which nobody listens is replaced.
    ///
    /// # Errors
    ///
    /// The address is malformed or in use, or this process may not use it.
    pub fn bind(address: &str) -> io::Result<Listener> {
        if !address.contains('/') {
            let listener = net::TcpListener::bind(address)?;
            socket2::SockRef::from(&listener).listen(BACKLOG)?;
            return Ok(Listener(Socket::Tcp(listener)));
        }
        let path = Path::new(address);
        let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
        if path.metadata().is_ok_and(|file| file.file_type().is_socket())
            && unix::net::UnixStream::connect(path).is_err_and(is_refused)
        {
            fs::remove_file(path)?;
        }
        let listener = unix::net::UnixListener::bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
        Ok(Listener(Socket::Unix(listener)))
    }

    /// The IP address and the port. `None`: this is a Unix socket.
    pub fn address(&self) -> Option<SocketAddr> {
        if let Socket::Tcp(listener) = &self.0 { listener.local_addr().ok() } else { None }
    }

    /// The host's name and the socket's address, such as `web1/127.0.0.1:6379`.
    pub(super) fn name(&self) -> io::Result<String> {
        let address = match &self.0 {
            Socket::Tcp(own) => own.local_addr()?.to_string(),
            Socket::Unix(own) => {
                own.local_addr()?.as_pathname().unwrap_or(Path::new("")).display().to_string()
            }
        };
        Ok(format!("{}/{}", pontoon_os::host_name().unwrap_or_default(), address.trim_start_matches('/')))
    }

    /// Hands the socket to the runtime of the calling task.
    pub(super) fn register(self) -> io::Result<Socket<TcpListener, UnixListener>> {
        match self.0 {
            Socket::Tcp(own) => {
                own.set_nonblocking(true).and_then(|()| TcpListener::from_std(own)).map(Socket::Tcp)
            }
            Socket::Unix(own) => {
                own.set_nonblocking(true).and_then(|()| UnixListener::from_std(own)).map(Socket::Unix)
            }
        }
    }
}

impl Socket<TcpListener, UnixListener> {
    pub(super) async fn accept(&self) -> io::Result<(Reader, Writer)> {
        Ok(match self {
            Socket::Tcp(listener) => {
                let (stream, _) = listener.accept().await?;
                // An error means that the client is gone, which the first read shows.
                drop(stream.set_nodelay(true));
                let (reader, writer) = stream.into_split();
                (Box::new(reader), Box::new(writer))
            }
            Socket::Unix(listener) => {
                let (reader, writer) = listener.accept().await?.0.into_split();
                (Box::new(reader), Box::new(writer))
            }
        })
    }
}
