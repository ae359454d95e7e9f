//! Refuses the requests that follow a refused one in a pipeline, and requests to a stopping server.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt},
    task::unconstrained,
    time::{Instant, sleep, timeout_at},
};

use super::{Connection, Next};

/// How long a stopping server waits for the next request of an idle client. A refusal tells the
/// client that this request wasn't executed. If the connection just closed, the client couldn't
/// know.
const LAST_REQUEST_MS: u64 = 100;
/// A stopping server closes about one idle connection per millisecond, but all of them within this
/// time. So their clients don't all reconnect to the other servers at the same moment.
const CLOSING_MS_MAX: u64 = 900;
/// After a refusal, the server also refuses the rest of the client's pipeline. If a request has
/// arrived only in part, the server waits this long for more of the pipeline.
const REST_TIMEOUT: Duration = Duration::from_millis(20);

impl Connection<'_> {
    /// Passes the requests that have arrived to the machine, which refuses them
    /// ([`refusal`](pontoon_connection::ConnectionMachine::refusal)). The client sent all these
    /// requests before it learned of the first refusal, because no reply is written meanwhile.
    pub(super) async fn refuse_arrived(&mut self, reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Next> {
        let started = Instant::now();
        let next = loop {
            match self.process_requests() {
                Next::Bytes => {
                    // If the last request is complete, read only the bytes that have already
                    // arrived.
                    let is_incomplete = !self.input.buffer.is_empty();
                    let end = if is_incomplete { started + REST_TIMEOUT } else { started };
                    self.input.make_room();
                    match timeout_at(end, unconstrained(reader.read_buf(&mut self.input.buffer))).await {
                        Ok(bytes) => self.on_read(bytes?),
                        Err(_elapsed) => break Next::Bytes,
                    }
                }
                Next::Turn => self.yield_to_others().await,
                Next::Progress => break Next::Progress,
            }
        };
        self.machine.end_refusal();
        Ok(next)
    }

    /// Stops the connection: requests that haven't begun are refused, and the connection closes
    /// after the last reply.
    pub(super) async fn on_stop(
        &mut self,
        next: Next,
        reader: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<()> {
        if next == Next::Bytes && !self.machine.is_busy() {
            let connections = self.host.service.clients.len() as u64;
            let place = u64::from(self.host.core.id()) % connections.clamp(1, CLOSING_MS_MAX);
            self.input.make_room();
            tokio::select! {
                bytes = reader.read_buf(&mut self.input.buffer) => self.on_read(bytes?),
                () = sleep(Duration::from_millis(LAST_REQUEST_MS + place)) => {}
            }
        }
        self.machine.stop();
        Ok(())
    }
}
