//! A TCP connection to a server.

use std::{future::pending, io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use pontoon_resp::{ErrorCode, Reply, ReplyLimits, ReplyParser, connect::DIALER, encode_request};
use rustls::ClientConfig;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::mpsc,
    time::{sleep, timeout},
};
use tracing::debug;

use crate::{
    ClerkOptions,
    machine::{ConnectionId, Input},
    transport::{self, Writer},
};

const READ_BYTES: usize = 64 << 10;

/// Maximum nesting of a reply. Servers allow a script 120 levels, and a transaction adds one.
const DEPTH_MAX: usize = 128;

/// Interval at which an open connection looks for a renewed certificate.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Connects, then sends packets and receives replies until the connection ends.
pub(crate) async fn run(
    options: Arc<ClerkOptions>,
    server: String,
    connection: ConnectionId,
    packets: mpsc::UnboundedReceiver<Bytes>,
    events: mpsc::Sender<Vec<Input>>,
) {
    let events = Events { connection, events };
    let tls = options.credentials.as_ref().and_then(|source| source.tls());
    let reason = match open(&options, &server).await {
        Err(error) => error,
        Ok((address, mut reader, mut writer)) => match authenticate(&options, &mut reader, &mut writer).await
        {
            Err(error) => error,
            Ok(Err(refusal)) => {
                events.send(vec![Input::AuthFailed(connection, refusal.clone())]).await;
                io::Error::other(refusal)
            }
            Ok(Ok(())) => {
                events.send(vec![Input::Connected(connection, address.to_string())]).await;
                tokio::select! {
                    error = write(packets, &mut writer, &events) => error,
                    error = read(&mut reader, &events) => error,
                    never = present_renewals(&options, &server, tls) => match never {},
                }
            }
        },
    };
    debug!(server, %reason, "connection ended");
    events.send(vec![Input::Lost(connection, reason.to_string())]).await;
}

/// Performs an extra handshake after each change to the TLS configuration. A connection may stay
/// open for months, during which the server would keep warning about the previous certificate.
async fn present_renewals(options: &ClerkOptions, server: &str, first: Option<Arc<ClientConfig>>) -> ! {
    let Some(mut presented) = first else { pending::<!>().await };
    loop {
        sleep(RENEWAL_INTERVAL).await;
        let Some(renewed) = options.current_tls().filter(|tls| !Arc::ptr_eq(tls, &presented)) else {
            continue;
        };
        let handshake = async {
            let (_, mut reader, mut writer) = open(options, server).await?;
            writer.shutdown().await?;
            // Closing the socket now could reset the connection before the server has finished.
            drop(reader.receive().await);
            io::Result::Ok(())
        };
        if let Ok(Ok(())) = timeout(options.silence_max, Box::pin(handshake)).await {
            presented = renewed;
        }
    }
}

struct Events {
    connection: ConnectionId,
    events: mpsc::Sender<Vec<Input>>,
}

impl Events {
    async fn send(&self, inputs: Vec<Input>) {
        // An error means that the driver has ended.
        let _ = self.events.send(inputs).await;
    }
}

struct Reader {
    socket: transport::Reader,
    parser: ReplyParser,
    buffer: BytesMut,
}

async fn open(options: &ClerkOptions, server: &str) -> io::Result<(SocketAddr, Reader, Writer)> {
    // Both steps end before the pool's own timeout, so that the error names the cause. A slow
    // lookup continues meanwhile, and a later attempt uses its result.
    let lookup_timeout = options.connect_timeout * 2 / 5;
    let socket = DIALER.connect(server, lookup_timeout, options.connect_timeout / 2).await?;
    let address = socket.peer_addr()?;
    let (socket, writer) = transport::open(options, server, socket).await?;
    let limits = ReplyLimits {
        bulk_bytes_max: options.reply_bytes_max,
        reply_bytes_max: options.reply_bytes_max,
        // A script's error is a line of any length.
        line_bytes_max: options.reply_bytes_max,
        // The length of a reply on the wire doesn't bound the memory of many short elements.
        elements_max: (options.reply_bytes_max / size_of::<Reply>()).max(ReplyLimits::default().elements_max),
        depth_max: DEPTH_MAX,
    };
    Ok((address, Reader { socket, parser: ReplyParser::new(limits), buffer: BytesMut::new() }, writer))
}

/// Sends the password, if there is one. The inner error is the server's refusal.
async fn authenticate(
    options: &ClerkOptions,
    reader: &mut Reader,
    writer: &mut Writer,
) -> io::Result<Result<(), String>> {
    let Some(password) = &options.current_password() else { return Ok(Ok(())) };
    let mut request = BytesMut::new();
    let words: Vec<&str> = ["AUTH"].into_iter().chain(options.user.as_deref()).chain([&**password]).collect();
    encode_request(&words, &mut request);
    writer.write_all(&request).await?;
    writer.flush().await?;
    let reply = loop {
        match reader.parsed()? {
            Some(reply) => break reply,
            None => reader.receive().await?,
        }
    };
    match reply {
        // While an operator introduces a password, some servers have none yet.
        Reply::Error(error) if ErrorCode::NoPassword.begins(&error) => Ok(Ok(())),
        Reply::Error(error) => Ok(Err(error.into_owned())),
        _ => Ok(Ok(())),
    }
}

async fn write(
    mut packets: mpsc::UnboundedReceiver<Bytes>,
    writer: &mut Writer,
    events: &Events,
) -> io::Error {
    while let Some(mut packet) = packets.recv().await {
        // The first part may only have reached the system's buffer, which says nothing about the
        // server. Later parts prove that the server reads.
        let mut is_first = true;
        while packet.has_remaining() {
            if let Err(error) = writer.write_buf(&mut packet).await {
                return error;
            }
            if !is_first {
                events.send(vec![Input::Progress(events.connection)]).await;
            }
            is_first = false;
        }
        if let Err(error) = writer.flush().await {
            return error;
        }
    }
    io::Error::other("the clerk closed the connection")
}

async fn read(reader: &mut Reader, events: &Events) -> io::Error {
    loop {
        if let Err(error) = reader.receive().await {
            return error;
        }
        let mut inputs = Vec::new();
        let error = loop {
            match reader.parsed() {
                Ok(Some(value)) => inputs.push(Input::Reply(events.connection, value)),
                Ok(None) => break None,
                Err(error) => break Some(error),
            }
        };
        events.send(if inputs.is_empty() { vec![Input::Progress(events.connection)] } else { inputs }).await;
        if let Some(error) = error {
            return error;
        }
    }
}

impl Reader {
    async fn receive(&mut self) -> io::Result<()> {
        self.buffer.reserve(READ_BYTES);
        match self.socket.read_buf(&mut self.buffer).await? {
            0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection")),
            _ => Ok(()),
        }
    }

    /// Takes the next reply, if all of it has arrived.
    fn parsed(&mut self) -> io::Result<Option<Reply>> {
        self.parser.parse(&mut self.buffer).map_err(io::Error::other)
    }
}
