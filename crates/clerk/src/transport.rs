//! Socket I/O for drivers of a [`Pool`](crate::machine::Pool), with one task per connection.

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

/// The read half of a plain or TLS connection.
pub type Reader = Box<dyn AsyncRead + Send + Unpin>;
/// The write half of a plain or TLS connection. With TLS, data may be buffered until it is flushed.
pub type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// Maximum number of events in the queue from the connections to the driver.
const EVENTS_MAX: usize = 64;

/// Performs a machine's connection outputs on real sockets, and collects the resulting inputs.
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

    /// Performs a connection output, or returns any other output to the caller. Requests are
    /// buffered until [`flush`](Self::flush).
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

    /// Sends the buffered requests, in one batch per connection.
    pub fn flush(&mut self) {
        for connection in self.connections.values_mut().filter(|connection| !connection.unsent.is_empty()) {
            // An error means that the task has ended. Its event is on the way.
            let _ = connection.packets.send(connection.unsent.split().freeze());
        }
    }

    /// Waits for the machine's next inputs. This method is cancel safe.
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

/// Sets up a new connection to the server `name`, given as `host:port`. If TLS is configured, the
/// server's certificate must be valid for that host.
///
/// # Errors
///
/// Fails if the connection is lost or the TLS handshake fails.
pub async fn open(options: &ClerkOptions, name: &str, socket: TcpStream) -> io::Result<(Reader, Writer)> {
    // Drivers batch requests themselves. Nagle's algorithm would only delay them.
    socket.set_nodelay(true)?;
    let Some(config) = options.current_tls() else {
        let (reader, writer) = socket.into_split();
        return Ok((Box::new(reader), Box::new(writer)));
    };
    let host = Address::parse(name).map_or(name, |address| address.host);
    let host = ServerName::try_from(host.to_string()).map_err(io::Error::other)?;
    let (reader, writer) = tokio::io::split(TlsConnector::from(config).connect(host, socket).await?);
    Ok((Box::new(reader), Box::new(writer)))
}
