//! Reserves the memory of a large request before reading it.
//!
//! Without this, a burst of uploads would fill the memory with halves of requests, and none could
//! finish. A connection that is waiting reads nothing, so TCP or its stream's credit holds the
//! client back. Short requests, such as heartbeats, never wait.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::time::{Sleep, sleep};

use super::{Connection, Next};

/// Shorter requests need no reservation.
pub(super) const UPLOAD_BYTES_MIN: usize = 16 << 10;

/// To keep its reservation, a client must send a [`LEASES_MAX`]th of it in each such period.
const LEASE: Duration = Duration::from_millis(500);
const LEASES_MAX: usize = 32;

/// The admission of the request that is arriving.
pub(super) enum Upload<'a> {
    None,
    Waiting(Pin<Box<dyn Future<Output = ()> + Send + 'a>>),
    /// This many bytes are reserved. A request that outgrows them doesn't wait again, because
    /// connections that wait while holding memory could deadlock.
    Admitted {
        bytes: usize,
        lease: Pin<Box<Sleep>>,
        due_bytes: usize,
    },
    /// The request is arriving too slowly for others to wait for it, so it risks eviction instead.
    Slow,
}

impl Upload<'_> {
    pub(super) fn reserved_bytes(&self) -> usize {
        if let Upload::Admitted { bytes, .. } = self { *bytes } else { 0 }
    }

    /// Resolves when a wait or a lease ends. Call [`Connection::advance_upload`] next.
    pub(super) fn poll_changed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        match self {
            Upload::Waiting(turn) => turn.as_mut().poll(context),
            Upload::Admitted { lease, .. } => lease.as_mut().poll(context),
            Upload::None | Upload::Slow => Poll::Pending,
        }
    }
}

impl Connection<'_> {
    /// Decides whether to read more of an incomplete request.
    pub(super) fn admit_upload(&mut self) -> Next {
        if let (Upload::None, (UPLOAD_BYTES_MIN.., bytes)) = (&self.upload, self.input.incomplete_bytes()) {
            let memory = self.host.service.core.memory();
            if memory.admits_at_once(bytes) {
                self.advance_upload();
            } else {
                self.input.shrink();
                self.upload = Upload::Waiting(Box::pin(memory.wait_for_room(bytes)));
            }
        }
        if matches!(self.upload, Upload::Waiting(_)) { Next::Progress } else { Next::Bytes }
    }

    /// Admits the request, or reviews its reservation.
    pub(super) fn advance_upload(&mut self) {
        let (received, bytes) = (self.input.buffer.len(), self.input.incomplete_bytes().1);
        if matches!(self.upload, Upload::Admitted { due_bytes, .. } if received < due_bytes) {
            self.upload = Upload::Slow;
            return self.input.shrink();
        }
        let due_bytes = received + bytes / LEASES_MAX;
        self.upload = Upload::Admitted { bytes, lease: Box::pin(sleep(LEASE)), due_bytes };
        self.input.reserve_request();
    }

    /// Ends the reservation of a request that has been parsed. From now on, the pipeline counts it.
    pub(super) fn end_upload(&mut self, request_bytes: usize) {
        self.upload = Upload::None;
        // With a large buffer, the next request would arrive before it could be admitted.
        if request_bytes >= UPLOAD_BYTES_MIN && !self.memory.is_ample() {
            self.input.shrink();
        }
    }
}
