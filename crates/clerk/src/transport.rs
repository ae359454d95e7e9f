//! The sockets of a [`Pool`](crate::machine::Pool), for drivers. Each connection has its own task.

use std::{collections::BTreeMap, io, sync::Arc};

use bytes::{Bytes, BytesMut};
use pontoon_resp::Address;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    sync::mpsc,
    task::JoinHandle,
};
use tokio_rustls::TlsConnector;

use crate::{
    ClerkOptions, connection,
    machine::{ConnectionId, Input, Output},
};

/// The receiving side of a connection, with TLS or without.
pub type Reader = Box<dyn AsyncRead + Send + Unpin>;
/// The sending side of a connection. With TLS, bytes may stay in it until it's flushed.
pub type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// Maximum number of events in the queue from the connections to the driver.
const EVENTS_MAX: usize = 64;

/// Performs the outputs of a machine that concern connections, and receives their events.
#[derive(Debug)]
pub struct Transport {
    options: Arc<ClerkOptions>,
    connections: BTreeMap<ConnectionId, Connection>,
    sender: mpsc::Sender<Vec<Input>>,
    events: mpsc::Receiver<Vec<Input>>,
}

/// Handle of a connection's task. Dropping it ends the task.
#[derive(Debug)]
struct Connection {
    unsent: BytesMut,
    /// Unbounded, but contains each call in flight at most once.
    packets: mpsc::UnboundedSender<Bytes>,
    task: JoinHandle<()>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Transport {
    /// Creates a transport without connections. Its other methods need a tokio runtime.
    pub fn new(options: ClerkOptions) -> Transport {
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        Transport { options: Arc::new(options), connections: BTreeMap::new(), sender, events }
    }

    /// Performs an output of the machine. Returns the output instead if it isn't
    /// about a connection. Requests wait for [`flush`](Self::flush).
    pub fn perform(&mut self, output: Output) -> Option<Output> {
        match output {
            Output::Connect { connection, server } => {
                let (packets, queue) = mpsc::unbounded_channel();
                let options = self.options.clone();
                let task =
                    tokio::spawn(connection::run(options, server, connection, queue, self.sender.clone()));
                self.connections.insert(connection, Connection { unsent: BytesMut::new(), packets, task });
            }
            Output::Disconnect(connection) => drop(self.connections.remove(&connection)),
            Output::Send { connection, request } => {
                // A missing connection has ended. Its event is on the way to the machine.
                if let Some(connection) = self.connections.get_mut(&connection) {
                    request.encode(&mut connection.unsent);
                }
            }
            Output::Finish { .. } | Output::Closed => return Some(output),
        }
        None
    }

    /// Sends the requests since the last call, in one packet for each connection.
    pub fn flush(&mut self) {
        for connection in self.connections.values_mut().filter(|connection| !connection.unsent.is_empty()) {
            // An error means that the task has ended. Its event is on the way.
            let _ = connection.packets.send(connection.unsent.split().freeze());
        }
    }

    /// Waits for the machine's next inputs. Cancelling the wait loses none.
    pub async fn receive(&mut self) -> Vec<Input> {
        let inputs = self.events.recv().await.expect("the transport has a sender itself");
        self.forget_lost(inputs)
    }

    /// Returns the machine's next inputs, if some have arrived.
    pub(crate) fn try_receive(&mut self) -> Option<Vec<Input>> {
        self.events.try_recv().ok().map(|inputs| self.forget_lost(inputs))
    }

    fn forget_lost(&mut self, inputs: Vec<Input>) -> Vec<Input> {
        if let [Input::Lost(connection, _)] = &inputs[..] {
            self.connections.remove(connection);
        }
        inputs
    }
}

/// Prepares a new connection to the server with this `name`, which is `host:port`. If the options
/// ask for TLS, the server's certificate must be for that host.
///
/// # Errors
///
/// The connection has ended, or the TLS handshake fails.
pub async fn open(options: &ClerkOptions, name: &str, socket: TcpStream) -> io::Result<(Reader, Writer)> {
    // Drivers batch requests themselves. Nagle's algorithm would only delay them.
    socket.set_nodelay(true)?;
    let Some(config) = &options.tls else {
        let (reader, writer) = socket.into_split();
        return Ok((Box::new(reader), Box::new(writer)));
    };
    let host = Address::parse(name).map_or(name, |address| address.host);
    let host = ServerName::try_from(host.to_string()).map_err(io::Error::other)?;
    let (reader, writer) = tokio::io::split(TlsConnector::from(config.clone()).connect(host, socket).await?);
    Ok((Box::new(reader), Box::new(writer)))
}
