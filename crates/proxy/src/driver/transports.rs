//! Transports: one connection per server, which multiplexes all links as streams. The router uses
//! separate connections, so heartbeats never queue behind data.

use std::{
    cell::{Cell, RefCell},
    io,
    rc::{Rc, Weak},
    time::Duration,
};

use bytes::BytesMut;
use pontoon_clerk::{ClerkOptions, machine::Endpoint, transport};
use pontoon_connection::protocol::{PROXY, VERSION};
use pontoon_net::{Stream, Streams, Transport, multiplexer::Side};
use pontoon_resp::{connect::DIALER, encode_request};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    sync::Notify,
    task::spawn_local,
    time::timeout,
};

use crate::timing::{OPEN_TIMEOUT, SUCCESSOR_TIMEOUT};

/// A transport is dropped if sent data goes unacknowledged for this long. A firewall may have lost
/// the state of just this connection, which heartbeats wouldn't reveal.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after which TCP probes an idle transport.
const KEEPALIVE_TIME: Duration = Duration::from_secs(10);

/// Maximum length of a server's reply to `PROXY STREAMS`.
const REPLY_BYTES_MAX: u64 = 1024;

/// The transports that take new links. Each lives as long as its task runs.
#[derive(Default)]
pub(super) struct Transports(RefCell<Vec<Weak<TransportTask>>>);

struct TransportTask {
    server: Endpoint,
    streams: Streams,
    /// When the first link was opened since the server last sent anything.
    awaited_since: Cell<Option<Duration>>,
    /// Tells the task to end with its last stream.
    retired: Notify,
}

impl Transports {
    /// Opens a link to a server, and a transport if there's none. A transport that has ignored an
    /// earlier link is replaced, because the fault may be limited to that connection.
    pub(super) fn open(&self, link: u64, server: &Endpoint, options: &ClerkOptions, now: Duration) -> Stream {
        let mut all = self.0.borrow_mut();
        all.retain(|task| task.upgrade().is_some_and(|task| !task.retire_if_silent(now)));
        let found = all.iter().filter_map(Weak::upgrade).find(|task| task.server == *server);
        let task = found.unwrap_or_else(|| {
            let task = Rc::new(TransportTask {
                server: server.clone(),
                streams: Streams::new(Side::Proxy),
                awaited_since: Cell::new(None),
                retired: Notify::new(),
            });
            all.push(Rc::downgrade(&task));
            spawn_local(task.clone().run(options.clone()));
            task
        });
        task.awaited_since.update(|since| since.or(Some(now)));
        task.streams.open(link)
    }
}

impl TransportTask {
    fn retire_if_silent(&self, now: Duration) -> bool {
        let is_silent = self.awaited_since.get().is_some_and(|since| since + SUCCESSOR_TIMEOUT <= now);
        if is_silent {
            self.retired.notify_one();
        }
        is_silent
    }

    async fn run(self: Rc<TransportTask>, options: ClerkOptions) {
        let mut transport = match timeout(OPEN_TIMEOUT, self.connect(&options)).await {
            Ok(Ok(transport)) => transport,
            Ok(Err(error)) => return self.streams.lock().fail(&error.to_string()),
            Err(_) => return self.streams.lock().fail("connection attempt timed out"),
        };
        let on_step = |_: &Transport, received: Option<_>| {
            if received.is_some() {
                self.awaited_since.set(None);
            }
            false
        };
        let ended = tokio::select! {
            biased;
            ended = transport.run(on_step) => ended,
            () = self.retired.notified() => transport.run(|transport, _| transport.is_idle()).await,
        };
        if let Err(error) = ended {
            self.streams.lock().fail(&error.to_string());
        }
    }

    async fn connect(&self, options: &ClerkOptions) -> io::Result<Transport> {
        let socket = DIALER.connect(&self.server.address, OPEN_TIMEOUT, OPEN_TIMEOUT).await?;
        let keepalive =
            TcpKeepalive::new().with_time(KEEPALIVE_TIME).with_interval(UNACKNOWLEDGED_TIMEOUT / 3);
        SockRef::from(&socket).set_tcp_keepalive(&keepalive)?;
        pontoon_os::limit_unacknowledged(&socket, UNACKNOWLEDGED_TIMEOUT)?;
        let (mut reader, mut writer) = transport::open(options, &self.server.name, socket).await?;
        let mut request = BytesMut::new();
        let mut reply = String::new();
        encode_request(&[PROXY, "STREAMS", &VERSION.to_string()], &mut request);
        writer.write_all(&request).await?;
        writer.flush().await?;
        // The server sends no frame before the first stream is opened, so none is lost here.
        BufReader::new((&mut reader).take(REPLY_BYTES_MAX)).read_line(&mut reply).await?;
        match reply.trim_end() {
            "+OK" => Ok(Transport::new(self.streams.clone(), reader, writer)),
            "" => Err(io::ErrorKind::UnexpectedEof.into()),
            error => Err(io::Error::other(error.trim_start_matches('-'))),
        }
    }
}
