//! Refuses the requests that follow a refused one in a pipeline, and requests to a stopping server.

use std::{io, time::Duration};

use pontoon_connection::reply::Outcome;
use pontoon_replica::NotExecuted;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    task::unconstrained,
    time::{Instant, sleep, timeout_at},
};

use super::{Connection, Next, timer::RequestTimer};
use crate::client::reply;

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
    pub(super) fn refuse(&mut self, refusal: NotExecuted, timer: &RequestTimer) {
        self.count_error(&reply::refusal(&refusal, true));
        self.count(timer, None, Outcome::Rejected);
        self.pipeline.refuse(refusal, self.state.reply_protocol());
    }

    /// Refuses the requests that have arrived behind a request that was refused or timed out.
    /// Otherwise they could time out one after another. Or a write among them could be executed,
    /// and executed again when the client repeats its whole pipeline. The client sent all these
    /// requests before it learned of the first refusal, because no reply is written meanwhile.
    pub(super) async fn refuse_arrived(
        &mut self,
        refusal: NotExecuted,
        reader: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<Next> {
        self.refusal = Some(refusal);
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
                Next::TimeSlice => self.yield_to_others().await,
                Next::Progress => break Next::Progress,
            }
        };
        self.refusal = None;
        Ok(next)
    }

    /// Stops the connection: requests that haven't begun are refused, and the connection closes
    /// after the last reply.
    pub(super) async fn on_stop(
        &mut self,
        next: &Next,
        reader: &mut (impl AsyncRead + Unpin),
    ) -> io::Result<()> {
        if *next == Next::Bytes && self.pipeline.is_empty() {
            let connections = self.service.clients.len() as u64;
            let place = u64::from(self.core.id()) % connections.clamp(1, CLOSING_MS_MAX);
            self.input.make_room();
            tokio::select! {
                bytes = reader.read_buf(&mut self.input.buffer) => self.on_read(bytes?),
                () = sleep(Duration::from_millis(LAST_REQUEST_MS + place)) => {}
            }
        }
        self.refusal = Some(NotExecuted::Stopping);
        Ok(())
    }
}
