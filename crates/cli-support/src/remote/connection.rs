//! A blocking connection to a Pontoon server, or to the source of a migration.

use std::{
    error::Error,
    io::{self, Read, Write},
    net::TcpStream,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bytes::BytesMut;
use pontoon_kv::ClusterId;
use pontoon_net::tls;
use pontoon_resp::{
    ErrorCode, Reply, ReplyLimits, ReplyParser,
    cluster::{ShardId, SlotRange},
    connect::DIALER,
};
use pontoon_wire::REOPEN_TIME;
use rustls::{AlertDescription, CertificateError, ClientConfig, ClientConnection};

use super::{access::Access, pin::Pin};
use crate::login::{Login, with_advice};

/// How long a server has to accept a connection or respond before it's considered dead. This allows
/// for one retransmission, which Linux sends after a second.
/// Tested by `cli/tests/drain.rs: a_dead_address_does_not_use_up_a_long_timeout`.
pub const DEAD_AFTER: Duration = Duration::from_millis(1_500);
/// Time between two connections to a port that refuses them.
pub(super) const REFUSED_PAUSE: Duration = Duration::from_millis(10);

/// The reason why a server gave no usable reply.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The server can't be reached, or didn't reply in time.
    #[error("{0}")]
    Unreachable(String),
    /// The server responded, but TLS failed, for example because of an untrusted certificate.
    #[error("{0}")]
    Tls(String),
    /// The connection was refused, because the server is down or out of service.
    #[error("connection refused")]
    NotListening,
    /// The server closed or reset the connection.
    #[error("the server closed the connection")]
    Closed,
    /// The server replied with this error, which starts with its error code.
    #[error("refused: {}", with_advice(.0))]
    Refused(String),
    /// The peer isn't a compatible Pontoon server, for the given reason.
    #[error("not a Pontoon server: {0}")]
    NotPontoon(String),
    /// The server doesn't belong to the pinned cluster.
    #[error("it belongs to cluster {found}, not {pinned}")]
    OtherCluster {
        /// The id that the server reported.
        found: ClusterId,
        /// The id that the command expects.
        pinned: ClusterId,
    },
    /// The server doesn't belong to the requested shard.
    #[error("it belongs to shard {found}, not shard {wanted}")]
    OtherShard {
        /// The shard that the server reported.
        found: ShardId,
        /// The shard that the command expects.
        wanted: ShardId,
    },
    /// The server can't be checked against the pin, because it has no cluster id yet.
    #[error("it doesn't know its cluster yet, because it's new or hasn't found a leader")]
    NoClusterId,
    /// The source of a migration has refused the login. The text includes advice.
    #[error("refused: {0}")]
    RefusedBySource(String),
    /// The source of a migration doesn't speak the Redis protocol.
    #[error("not a Redis server: {0}")]
    NotRedis(String),
}

impl ConnectionError {
    /// The error code of a Pontoon server's error reply, or `None` for any other error.
    pub fn code(&self) -> Option<ErrorCode> {
        if let ConnectionError::Refused(error) = self { ErrorCode::of(error) } else { None }
    }

    /// Whether the server gave no response at all, so it may be down.
    pub fn is_silence(&self) -> bool {
        matches!(
            self,
            ConnectionError::Unreachable(_) | ConnectionError::NotListening | ConnectionError::Closed
        )
    }

    pub(crate) fn is_not_listening(&self) -> bool {
        matches!(self, ConnectionError::NotListening)
    }
}

/// The cluster and the shard in the reply to `PONTOON ID`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster id, or `None` if the server doesn't know it yet.
    pub cluster: Option<ClusterId>,
    /// The slots of the server's shard.
    pub slots: SlotRange,
    /// Whether a later recovery or restore has replaced the server.
    pub is_superseded: bool,
}

impl Identity {
    /// Decodes the reply to `PONTOON ID`.
    ///
    /// # Errors
    ///
    /// Returns an error if the reply is an error, or doesn't come from a Pontoon server.
    pub fn from_reply(reply: Reply) -> Result<Identity, ConnectionError> {
        let not_pontoon = || ConnectionError::NotPontoon("it has no cluster id: check --servers".to_string());
        match reply {
            // For example, the server has too many clients, or needs TLS.
            Reply::Error(error) if !ErrorCode::UnknownCommand.begins(&error) => {
                Err(ConnectionError::Refused(error.into_owned()))
            }
            reply => Identity::decode(&reply).ok_or_else(not_pontoon),
        }
    }

    fn decode(reply: &Reply) -> Option<Identity> {
        let pontoon_resp::Identity { cluster, slots, standing, .. } =
            pontoon_resp::Identity::from_reply(reply)?;
        Some(Identity {
            cluster: cluster.map(|id| id.parse()).transpose().ok()?,
            slots,
            is_superseded: standing == pontoon_resp::Standing::Superseded,
        })
    }
}

/// The kind of server at the other end of a connection. Errors name different flags for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remote {
    /// A Pontoon server or proxy.
    Pontoon,
    /// The Redis server that data is imported from, or compared with.
    Source,
}

/// A blocking RESP connection, with or without TLS.
#[derive(Debug)]
pub struct Connection {
    remote: Remote,
    stream: TcpStream,
    tls: Option<ClientConnection>,
    parser: ReplyParser,
    received: BytesMut,
    connect_time: Duration,
}

impl Connection {
    /// Connects to `host:port`, verifies the cluster id if `access` has a pin, and authenticates if
    /// it has a password. The deadline is extended by the [`connect_time`](Self::connect_time).
    ///
    /// # Errors
    ///
    /// Returns an error if the server doesn't accept the connection within [`DEAD_AFTER`] or reply
    /// by the deadline, belongs to another cluster or shard, or rejects the credentials.
    pub fn open(address: &str, access: &Access, deadline: Instant) -> Result<Connection, ConnectionError> {
        Connection::open_to(Remote::Pontoon, address, access, deadline)
    }

    /// Connects even to a server that is out of service, by retrying refused connections.
    ///
    /// # Errors
    ///
    /// See [`open`](Connection::open).
    pub fn visit(address: &str, access: &Access, deadline: Instant) -> Result<Connection, ConnectionError> {
        while_refused(ConnectionError::is_not_listening, || Connection::open(address, access, deadline))
    }

    /// Connects to either a Pontoon server or a migration source.
    ///
    /// # Errors
    ///
    /// See [`open`](Connection::open). A source has until the deadline to accept the connection.
    pub fn open_to(
        remote: Remote,
        address: &str,
        access: &Access,
        deadline: Instant,
    ) -> Result<Connection, ConnectionError> {
        let tls = access.tls.as_ref().map(|config| tls_connection(address, &config.get())).transpose()?;
        let timeout = match remote {
            Remote::Pontoon => time_left(deadline)?.min(DEAD_AFTER),
            // A source may be far away, and no other server can take its place.
            Remote::Source => time_left(deadline)?,
        };
        let started = Instant::now();
        let stream = DIALER.connect_blocking(address, timeout).map_err(|error| match error.kind() {
            io::ErrorKind::ConnectionRefused => ConnectionError::NotListening,
            _ => ConnectionError::Unreachable(error.to_string()),
        })?;
        let connect_time = started.elapsed();
        let deadline = deadline + connect_time;
        // Otherwise, the second request of a pipeline waits for the first reply.
        stream.set_nodelay(true).map_err(|error| remote.unreachable(error))?;
        let parser = ReplyParser::new(ReplyLimits::default());
        let mut connection =
            Connection { remote, stream, tls, parser, received: BytesMut::new(), connect_time };
        if let Some(pin) = &access.pin {
            let Identity { cluster, slots, .. } = connection.identity(deadline)?;
            pin.check(address, cluster)?;
            if let Some(wanted) = access.shard.filter(|wanted| *wanted != slots.shard()) {
                return Err(ConnectionError::OtherShard { found: slots.shard(), wanted });
            }
        }
        connection.authenticate(access.login.as_ref(), deadline)?;
        Ok(connection)
    }

    /// The time spent on finding an address that accepts connections. A slow name server or a dead
    /// address says nothing about the server, so add this to the deadline of the first request.
    pub fn connect_time(&self) -> Duration {
        self.connect_time
    }

    /// Waits until the cluster's id is pinned. A command that reconnects calls this before its
    /// first request, because a server of a new cluster may have no id yet.
    pub(super) fn await_pin(
        &mut self,
        address: &str,
        pin: &Pin,
        deadline: Instant,
    ) -> Result<(), ConnectionError> {
        const PAUSE: Duration = Duration::from_millis(20);
        while !pin.is_set() {
            if Instant::now() + 2 * PAUSE >= deadline {
                return Err(ConnectionError::NoClusterId);
            }
            thread::sleep(PAUSE);
            pin.check(address, self.identity(deadline)?.cluster)?;
        }
        Ok(())
    }

    /// Asks for the server's cluster and shard.
    ///
    /// # Errors
    ///
    /// Returns an error if the request fails, or the peer isn't a Pontoon server.
    pub fn identity(&mut self, deadline: Instant) -> Result<Identity, ConnectionError> {
        Identity::from_reply(self.call(&["PONTOON", "ID"], deadline)?)
    }

    fn authenticate(&mut self, login: Option<&Login>, deadline: Instant) -> Result<(), ConnectionError> {
        let Some(login) = login else { return Ok(()) };
        match self.call(&login.request(), deadline)? {
            // The server needs no password.
            Reply::Error(error) if ErrorCode::NoPassword.begins(&error) => Ok(()),
            Reply::Error(error) => Err(self.remote.refused(&error)),
            _ => Ok(()),
        }
    }

    /// Sends a request and waits for the next reply. Error replies are returned as `Ok`.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection fails, the deadline passes, or the reply isn't valid
    /// RESP.
    pub fn call(&mut self, words: &[impl AsRef<[u8]>], deadline: Instant) -> Result<Reply, ConnectionError> {
        self.send(words, deadline)?;
        self.receive(deadline)
    }

    /// Sends a request without waiting for its reply.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection fails, or the deadline passes.
    pub fn send(&mut self, words: &[impl AsRef<[u8]>], deadline: Instant) -> Result<(), ConnectionError> {
        let mut request = BytesMut::new();
        pontoon_resp::encode_request(words, &mut request);
        self.send_encoded(&request, deadline)
    }

    /// Sends any number of encoded requests without waiting for their replies.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection fails, or the deadline passes.
    pub fn send_encoded(&mut self, requests: &[u8], deadline: Instant) -> Result<(), ConnectionError> {
        let remote = self.remote;
        let unreachable = |error| remote.unreachable(error);
        self.stream.set_write_timeout(Some(time_left(deadline)?)).map_err(unreachable)?;
        // The first write includes the TLS handshake, which also reads.
        if self.tls.as_ref().is_some_and(|tls| tls.is_handshaking()) {
            self.stream.set_read_timeout(Some(time_left(deadline)?)).map_err(unreachable)?;
        }
        match &mut self.tls {
            Some(tls) => rustls::Stream::new(tls, &mut self.stream).write_all(requests),
            None => self.stream.write_all(requests),
        }
        .map_err(unreachable)
    }

    /// Waits for the next reply. Some requests, such as `PONTOON BACKUP`, have several replies.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection fails, the deadline passes, or the reply isn't valid
    /// RESP.
    pub fn receive(&mut self, deadline: Instant) -> Result<Reply, ConnectionError> {
        let remote = self.remote;
        let unreachable = |error| remote.unreachable(error);
        loop {
            let reply = self.parser.parse(&mut self.received);
            if let Some(reply) = reply.map_err(|error| remote.wrong_protocol(error.to_string()))? {
                return Ok(reply);
            }
            self.stream.set_read_timeout(Some(time_left(deadline)?)).map_err(unreachable)?;
            let mut chunk = [0; 16 << 10];
            let read = match &mut self.tls {
                Some(tls) => rustls::Stream::new(tls, &mut self.stream).read(&mut chunk),
                None => self.stream.read(&mut chunk),
            };
            match read {
                // A process that was suspended gets this error when it continues.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(unreachable(error)),
                Ok(0) => return Err(ConnectionError::Closed),
                Ok(count) => self.received.extend_from_slice(&chunk[..count]),
            }
        }
    }

    /// Returns the socket and its TLS state. Call this only after all replies have been read.
    pub fn into_parts(self) -> (TcpStream, Option<ClientConnection>) {
        (self.stream, self.tls)
    }
}

/// Repeats an attempt while its error is a refused connection, for up to [`REOPEN_TIME`]. A server
/// that is out of service opens its port only briefly.
pub(crate) fn while_refused<T, E>(
    is_refused: impl Fn(&E) -> bool,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let end = Instant::now() + REOPEN_TIME;
    loop {
        match attempt() {
            Err(error) if is_refused(&error) && Instant::now() < end => thread::sleep(REFUSED_PAUSE),
            result => return result,
        }
    }
}

fn tls_connection(address: &str, config: &Arc<ClientConfig>) -> Result<ClientConnection, ConnectionError> {
    let name = tls::server_name(address).map_err(ConnectionError::Unreachable)?;
    let connection = ClientConnection::new(config.clone(), name);
    connection.map_err(|error| ConnectionError::Unreachable(error.to_string()))
}

/// Returns the time until the deadline. Fails at the deadline, because a socket's timeout can't be
/// zero.
fn time_left(deadline: Instant) -> Result<Duration, ConnectionError> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(timed_out()) } else { Ok(left) }
}

impl Remote {
    /// Returns the error for a server's refusal of a login or a request.
    pub fn refused(self, refusal: &str) -> ConnectionError {
        let advice = match ErrorCode::of(refusal) {
            _ if self == Remote::Pontoon => return ConnectionError::Refused(refusal.to_string()),
            Some(ErrorCode::NoAuth) => " (set PONTOON_SOURCE_PASSWORD or --source-password-file)",
            Some(ErrorCode::WrongPass) => " (check --source-user and the source's password)",
            _ => "",
        };
        ConnectionError::RefusedBySource(format!("{refusal}{advice}"))
    }

    fn wrong_protocol(self, reason: String) -> ConnectionError {
        match self {
            Remote::Pontoon => ConnectionError::NotPontoon(reason),
            Remote::Source => ConnectionError::NotRedis(reason),
        }
    }

    /// Returns the error for a failure of the socket or of TLS.
    pub fn unreachable(self, error: io::Error) -> ConnectionError {
        const PIN: &str = "pin the certificate with --source-cert-fingerprint";
        let (without_tls, certificate) = match self {
            Remote::Pontoon => (
                "omit --tls-ca-cert-file and unset PONTOON_CA_CERT_FILE",
                "set --tls-cert-file and --tls-key-file",
            ),
            Remote::Source => ("use redis://", "set --source-cert-file and --source-key-file"),
        };
        ConnectionError::Tls(match (error.kind(), tls_cause(&error)) {
            (io::ErrorKind::ConnectionRefused, _) => return ConnectionError::NotListening,
            (io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut, _) => return timed_out(),
            (
                io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof,
                _,
            ) => {
                return ConnectionError::Closed;
            }
            // The server's first bytes aren't a TLS record.
            (_, Some(rustls::Error::InvalidMessage(_))) => {
                format!("the server isn't using TLS: {without_tls}")
            }
            (_, Some(rustls::Error::AlertReceived(AlertDescription::CertificateRequired))) => {
                format!("the server needs a client certificate: {certificate}")
            }
            _ if self == Remote::Source && is_unknown_issuer(&error) => {
                format!("{}: specify its CA with --source-ca-cert-file, or {PIN}", tls::explain(&error))
            }
            (_, Some(rustls::Error::InvalidCertificate(_))) if self == Remote::Source => {
                format!("{}. Alternatively, {PIN}", tls::explain(&error))
            }
            (_, Some(_)) => tls::explain(&error),
            (_, None) => return ConnectionError::Unreachable(error.to_string()),
        })
    }
}

/// Whether an error was caused by a certificate that no trusted CA has signed.
pub fn is_unknown_issuer(error: &(dyn Error + 'static)) -> bool {
    tls_cause(error) == Some(&rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer))
}

fn tls_cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    // The `source` of an `io::Error` skips the error that it wraps.
    let cause = match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as _),
        None => error.source(),
    };
    error.downcast_ref().or_else(|| tls_cause(cause?))
}

fn timed_out() -> ConnectionError {
    ConnectionError::Unreachable("no reply in time".to_string())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_tls_handshake_with_a_silent_server_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let access = Access {
            tls: tls::client_config(rustls::RootCertStore::empty(), None).ok().map(Into::into),
            ..Access::default()
        };
        assert!(access.tls.is_some());
        let address = listener.local_addr().unwrap().to_string();
        let mut connection =
            Connection::open(&address, &access, Instant::now() + Duration::from_secs(60)).unwrap();
        assert!(connection.call(&["PING"], Instant::now() + Duration::from_millis(50)).is_err());
    }
}
