//! A connection between two members: socket options, handshake and frames.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::BytesMut;
use pontoon_kv::NodeId;
use pontoon_resp::{
    Address,
    connect::{DIALER, LOOKUP_TIMEOUT},
};
use pontoon_wire::{
    handshake::{Admission, Handshake, HandshakeError, Identity, Nonce, Peer, Purpose, Refusal, refusal},
    peer::{Decoder, Frame, FrameError},
};
use socket2::{SockRef, TcpKeepalive};
use tokio::{io::AsyncReadExt, net::TcpStream, time::timeout};

use super::{
    Context,
    channel::{Channel, ReadHalf, WriteHalf},
    routes::Route,
    sink::Stopped,
};

/// Timeout for opening a TCP connection. The limit can be short, because members are close to
/// each other, and failed attempts are soon repeated.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a handshake, so that an attacker can't hold a connection for longer.
/// Tested by `server/tests/peer_handshakes.rs: garbage_and_silence_end_only_their_own_connections`.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// If a member's host name leads to no connection within this time, its source address is tried.
const NAME_HEAD_START: Duration = Duration::from_millis(200);
/// Timeout for connecting to an address, including its lookup and the handshake.
pub(super) const ATTEMPT_TIMEOUT: Duration =
    LOOKUP_TIMEOUT.saturating_add(CONNECT_TIMEOUT).saturating_add(HANDSHAKE_TIMEOUT);
/// A connection is closed after the other member has acknowledged nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(4);

/// Number of bytes to read from a socket at once, unless a frame is larger.
const READ_BYTES: usize = 128 << 10;
/// The read buffer grows when it has less free space than this.
const ROOM_BYTES_MIN: usize = 8 << 10;
/// Size of a read during the handshake, whose messages are short.
const HANDSHAKE_READ_BYTES: usize = 4 << 10;

#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("the other member closed the connection")]
    Closed,
    #[error("{operation} took longer than {} s", .limit.as_secs())]
    TimedOut { operation: &'static str, limit: Duration },
    #[error("{0}")]
    Handshake(#[from] HandshakeError),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("peer protocol violation: {0}")]
    Protocol(&'static str),
    #[error("{0}")]
    Stopped(#[from] Stopped),
    #[error("snapshot: {0}")]
    Snapshot(String),
    #[error("{0}")]
    NotJoined(String),
    #[error("that member belongs to another shard")]
    Redirected(Vec<String>),
}

impl ConnectionError {
    /// Whether an attempt to connect has found nothing listening. A relay in front of a closed
    /// port, such as a service mesh, accepts the connection and then closes it.
    pub(super) fn is_closed_port(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
        match self {
            ConnectionError::Io(error) => {
                matches!(error.kind(), ConnectionRefused | ConnectionReset | BrokenPipe | UnexpectedEof)
            }
            ConnectionError::Closed => true,
            _ => false,
        }
    }
}

/// Fails with [`ConnectionError::TimedOut`] if the operation takes longer than `limit`.
pub(super) async fn within<T>(
    limit: Duration,
    operation: &'static str,
    future: impl Future<Output = Result<T, ConnectionError>>,
) -> Result<T, ConnectionError> {
    timeout(limit, future).await.unwrap_or(Err(ConnectionError::TimedOut { operation, limit }))
}

pub(super) struct Connection {
    pub(super) peer: Peer,
    channel: Channel,
    /// Bytes that arrived together with the end of the handshake.
    read: BytesMut,
}

impl Connection {
    /// Opens a connection to a member, at its advertised address or at its [`source_address`].
    ///
    /// The advertised address goes first if it answers. Behind NAT, the source address is that of
    /// a router. And if a copy of the member runs elsewhere, the copy must get no messages.
    pub(super) async fn open(
        context: &Arc<Context>,
        route: &Route,
        purpose: Purpose,
    ) -> Result<Connection, ConnectionError> {
        let open_at = |address| {
            Connection::initiate(address, context.identity(), move |identity| {
                Handshake::initiator(identity, route.node, purpose, nonce()).admitting(context.admission())
            })
        };
        let advertised = route.address();
        let source = route.source.borrow().and_then(|ip| source_address(&advertised, ip));
        let Some(source) = &source else { return open_at(&advertised).await };
        let is_name_current =
            matches!(timeout(NAME_HEAD_START, Connection::reaches(&advertised)).await, Ok(Ok(())));
        if !is_name_current && let Ok(connection) = open_at(source).await {
            return Ok(connection);
        }
        match open_at(&advertised).await {
            // Another server may have received the member's old address.
            Err(error) if is_name_current => open_at(source).await.map_err(|_| error),
            result => result,
        }
    }

    /// Opens a connection to the server at this address. Its node id needn't be known.
    pub(super) async fn open_to(
        address: &str,
        identity: Identity,
        purpose: Purpose,
    ) -> Result<Connection, ConnectionError> {
        Connection::initiate(address, identity, |identity| {
            Handshake::initiator(identity, NodeId(0), purpose, nonce())
        })
        .await
    }

    /// Like [`open_to`](Connection::open_to), but the server must advertise this very address. An
    /// outdated name may lead to a server of another cluster, which may have the same secret.
    pub(super) async fn open_to_advertised(
        address: &str,
        identity: Identity,
        purpose: Purpose,
    ) -> Result<Connection, ConnectionError> {
        Connection::initiate(address, identity, |identity| {
            Handshake::initiator(identity, NodeId(0), purpose, nonce()).expecting(address)
        })
        .await
    }

    /// Opens a connection. Tries each secret until the other side accepts one.
    async fn initiate(
        address: &str,
        identity: Identity,
        handshake: impl Fn(Identity) -> Handshake,
    ) -> Result<Connection, ConnectionError> {
        let mut result = Connection::attempt(address, handshake(identity.clone())).await;
        for secret in &identity.other_secrets {
            match &result {
                Err(ConnectionError::Handshake(error)) if error.refuses_secret() => {}
                _ => break,
            }
            let identity = Identity { secret: secret.clone(), ..identity.clone() };
            result = Connection::attempt(address, handshake(identity)).await;
        }
        result
    }

    async fn attempt(address: &str, handshake: Handshake) -> Result<Connection, ConnectionError> {
        let stream = connect(address).await?;
        set_options(&stream)?;
        let shaken = async { run_handshake(Channel::open(stream).await?, handshake).await };
        within(HANDSHAKE_TIMEOUT, "the handshake", shaken).await
    }

    /// Checks that something listens at this address.
    pub(super) async fn reaches(address: &str) -> Result<(), ConnectionError> {
        connect(address).await.map(drop)
    }

    /// Authenticates a connection that the other side has opened.
    pub(super) async fn accept(
        context: &Arc<Context>,
        stream: TcpStream,
    ) -> Result<Connection, ConnectionError> {
        Connection::respond(context.identity(), context.admission(), stream).await
    }

    /// Like [`accept`](Connection::accept), for a server that needn't be a member.
    pub(super) async fn respond(
        identity: Identity,
        admits: Admission,
        stream: TcpStream,
    ) -> Result<Connection, ConnectionError> {
        set_options(&stream)?;
        let handshake = Handshake::responder(identity, nonce()).admitting(admits);
        let shaken = async { run_handshake(Channel::accept(stream).await?, handshake).await };
        within(HANDSHAKE_TIMEOUT, "the handshake", shaken).await
    }

    /// Tells a member that has authenticated why it's refused, and closes the connection.
    pub(super) async fn refuse(mut self, refusal: &Refusal) {
        let mut out = BytesMut::new();
        refusal.encode(&mut out);
        let told = async {
            self.channel.send(&mut out).await?;
            // Closing a socket with unread bytes could discard the refusal.
            while self.channel.receive(&mut self.read).await? > 0 {
                self.read.clear();
            }
            io::Result::Ok(())
        };
        let _ = timeout(CONNECT_TIMEOUT, told).await;
    }

    /// Returns the bytes that have arrived, and both directions, for a protocol without frames.
    pub(super) fn into_stream(self) -> (BytesMut, ReadHalf, WriteHalf) {
        let (reader, writer) = self.channel.split();
        (self.read, reader, writer)
    }

    /// Splits the connection into its two directions. Dropping the write half closes the
    /// connection.
    pub(super) fn into_frames(self, decoder: Decoder) -> (FrameReader, WriteHalf) {
        let (channel, write) = self.channel.split();
        (FrameReader { channel, read: self.read, decoder }, write)
    }
}

/// Cuts the incoming bytes of a connection into frames.
pub(super) struct FrameReader {
    channel: ReadHalf,
    read: BytesMut,
    decoder: Decoder,
}

impl FrameReader {
    /// Returns the next frame if all of it has been read.
    pub(super) fn next_buffered(&mut self) -> Result<Option<Frame>, ConnectionError> {
        self.decoder.decode(&mut self.read).map_err(|error| match refusal(&self.read) {
            Some(refusal) => refusal.into(),
            None => error.into(),
        })
    }

    /// The number of bytes that have been read, but aren't a whole frame yet.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.read.len()
    }

    /// Reads more bytes from the socket. Cancel safe.
    pub(super) async fn read(&mut self) -> Result<(), ConnectionError> {
        let missing = self.decoder.missing(&self.read);
        if self.read.capacity() - self.read.len() < missing.max(ROOM_BYTES_MIN) {
            self.read.reserve(missing.max(READ_BYTES));
        }
        match self.channel.read_buf(&mut self.read).await? {
            0 => Err(ConnectionError::Closed),
            _ => Ok(()),
        }
    }

    /// Waits for the next frame. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Frame, ConnectionError> {
        loop {
            if let Some(frame) = self.next_buffered()? {
                return Ok(frame);
            }
            self.read().await?;
        }
    }
}

/// The IP address from which a server has connected, with the port that it advertises. DNS may give
/// out the old address of a server that has moved for a long time. Returns `None` if the server
/// advertises no host name.
pub(super) fn source_address(advertised: &str, source: IpAddr) -> Option<String> {
    if advertised.parse::<SocketAddr>().is_ok() {
        return None;
    }
    let port = Address::parse(advertised)?.port;
    Some(SocketAddr::new(source.to_canonical(), port).to_string())
}

async fn connect(address: &str) -> Result<TcpStream, ConnectionError> {
    Ok(DIALER.connect(address, LOOKUP_TIMEOUT, CONNECT_TIMEOUT).await?)
}

fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // Detects a lost peer while this side only reads. While this side writes, missing
    // acknowledgements reveal a lost peer.
    let keepalive =
        TcpKeepalive::new().with_time(SILENCE_MAX / 2).with_interval(SILENCE_MAX / 4).with_retries(2);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Makes the system close a connection that carries messages if the peer acknowledges nothing for
/// [`SILENCE_MAX`]. Snapshot transfers have their own timeouts, because their receiver may wait
/// longer for its disk.
fn limit_silence(stream: &TcpStream, purpose: Purpose) -> io::Result<()> {
    if matches!(purpose, Purpose::Urgent | Purpose::Messages) {
        pontoon_os::limit_unacknowledged(stream, SILENCE_MAX)?;
    }
    Ok(())
}

async fn run_handshake(mut channel: Channel, handshake: Handshake) -> Result<Connection, ConnectionError> {
    let mut handshake = handshake.on_channel(channel.binding());
    let mut read = BytesMut::new();
    let mut out = BytesMut::new();
    loop {
        let result = handshake.step(&mut read, &mut out);
        if !out.is_empty() {
            let sent = channel.send(&mut out).await;
            // If the handshake has failed, its error matters more than a failure to send the
            // refusal.
            if result.is_ok() {
                sent?;
            }
        }
        if let Some(peer) = result? {
            limit_silence(channel.socket(), peer.purpose)?;
            return Ok(Connection { peer, channel, read });
        }
        read.reserve(HANDSHAKE_READ_BYTES);
        if channel.receive(&mut read).await? == 0 {
            return Err(ConnectionError::Closed);
        }
    }
}

/// Unpredictable bytes, which make each handshake unique.
fn nonce() -> Nonce {
    let mut nonce = Nonce::default();
    getrandom::fill(&mut nonce).expect("the operating system provides randomness");
    nonce
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::{
        io::{copy, copy_bidirectional},
        net::TcpListener,
    };

    use super::*;

    /// Connects two members over TLS, and returns whether each handshake succeeds. `between` gets
    /// two sockets, and must relay traffic between them.
    async fn run_handshake_over_tls(between: impl AsyncFnOnce(TcpStream, TcpStream)) -> [bool; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        let connect = async || {
            let opened = TcpStream::connect(address).await.expect("the listener is there");
            (opened, listener.accept().await.expect("a connection").0)
        };
        let (client, near) = connect().await;
        let (far, server) = connect().await;
        let identity =
            |node| Identity { node: NodeId(node), secret: b"secret".to_vec(), ..Identity::default() };
        let initiator = Handshake::initiator(identity(1), NodeId(2), Purpose::Messages, [1; 32]);
        let responder = Handshake::responder(identity(2), [2; 32]);
        let opened = async { run_handshake(Channel::encrypt(client).await?, initiator).await };
        let accepted = async { run_handshake(Channel::accept(server).await?, responder).await };
        tokio::select! {
            (opened, accepted) = async { tokio::join!(opened, accepted) } => [opened.is_ok(), accepted.is_ok()],
            () = async { between(near, far).await; pending().await } => unreachable!("it never ends"),
        }
    }

    #[tokio::test]
    async fn a_tls_handshake_between_members_fails_if_intercepted() {
        let relayed = run_handshake_over_tls(async |mut near, mut far| {
            let _ = copy_bidirectional(&mut near, &mut far).await;
        });
        let decrypted = run_handshake_over_tls(async |near, far| {
            let near = Channel::accept(near).await.expect("each certificate is accepted");
            let far = Channel::encrypt(far).await.expect("each certificate is accepted");
            let (mut from_near, mut to_near) = near.split();
            let (mut from_far, mut to_far) = far.split();
            let _ = tokio::join!(copy(&mut from_near, &mut to_far), copy(&mut from_far, &mut to_near));
        });
        assert_eq!(relayed.await, [true; 2]);
        assert_eq!(decrypted.await, [false; 2]);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_connection_attempt_times_out_after_a_second() {
        use socket2::{Domain, Socket, Type};

        // Linux doesn't answer connection attempts while the listener's queue is full.
        let listener = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        listener.bind(&std::net::SocketAddr::from(([127, 0, 0, 1], 0)).into()).expect("a free port");
        listener.listen(0).expect("it is bound");
        let address = listener.local_addr().expect("it is bound").as_socket().expect("an IP address");
        let _queued = TcpStream::connect(address).await.expect("the queue has one place");
        let error = connect(&address.to_string()).await.expect_err("the queue is full");
        assert_eq!(error.to_string(), "connection attempt timed out");
        assert_eq!(CONNECT_TIMEOUT, Duration::from_secs(1));
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn the_kernel_closes_a_connection_after_4_s_of_silence() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        let stream = TcpStream::connect(address).await.expect("the listener is there");
        set_options(&stream).expect("Linux has these options");
        limit_silence(&stream, Purpose::Messages).expect("Linux has this option");
        let socket = SockRef::from(&stream);
        let unacknowledged = socket.tcp_user_timeout().expect("it was set");
        let probes = socket.tcp_keepalive_interval().unwrap() * socket.tcp_keepalive_retries().unwrap();
        let idle = socket.tcp_keepalive_time().unwrap() + probes;
        assert_eq!((unacknowledged, idle), (Some(Duration::from_secs(4)), Duration::from_secs(4)));
    }
}
