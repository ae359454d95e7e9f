//! Refuses the requests that follow a refused one in a pipeline.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt},
    task::unconstrained,
    time::{Instant, timeout_at},
};

use super::{Connection, Next};

/// After a refusal, the server also refuses the rest of the client's pipeline. If a request has
/// arrived only in part, the server waits this long for more of the pipeline.
const REST_TIMEOUT: Duration = Duration::from_millis(20);

impl Connection<'_> {
    /// Passes the requests that have arrived to the machine, which refuses them
    /// ([`pontoon_connection::ConnectionMachine::refuses_pipeline`]). The client sent all these
    /// requests before it learned of the first refusal, because no reply is written meanwhile.
    pub(super) async fn refuse_arrived(&mut self, reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Next> {
        let started = Instant::now();
        let next = loop {
            let next = self.process_requests();
            self.count_memory(next);
            match next {
                Next::Bytes => {
                    // If the last request is complete, read only the bytes that have already
                    // arrived.
                    let is_incomplete = !self.input.buffer.is_empty();
                    let end = if is_incomplete { started + REST_TIMEOUT } else { started };
                    self.input.make_room();
                    match timeout_at(end, unconstrained(reader.read_buf(&mut self.input.buffer))).await {
                        Ok(read) => self.on_read(read)?,
                        Err(_elapsed) => break Next::Bytes,
                    }
                }
                Next::Turn => self.yield_to_others().await,
                Next::Progress | Next::Messages | Next::Memory => break Next::Progress,
            }
        };
        self.machine.end_refusal();
        Ok(next)
    }
}
