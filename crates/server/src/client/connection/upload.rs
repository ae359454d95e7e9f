//! Grows the input buffer of a large request as it arrives, by the rule in [`pontoon_net::memory`].
//!
//! A connection that is waiting for memory reads nothing, so TCP or its stream's credit holds the
//! client back. Short requests, such as heartbeats, never wait.

use super::{Connection, Next};

/// The state of a connection's latest request or transaction that has asked for memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Upload {
    None,
    Waiting,
    Receiving,
    /// The request needs no more memory, but may not have been answered yet.
    Finished,
}

impl Connection<'_> {
    /// Decides whether to read more of an incomplete request.
    pub(super) fn admit_upload(&mut self) -> Next {
        if !self.input.is_uploading() {
            self.end_complete_upload();
        } else if let Some(bytes) = self.input.needed_bytes(self.memory.has_headroom()) {
            if !self.memory.grow(bytes) {
                self.upload = Upload::Waiting;
                return Next::Memory;
            }
            self.input.grow(bytes);
            self.upload = Upload::Receiving;
        } else if self.upload == Upload::Waiting {
            // Reading ahead has made room meanwhile.
            self.end_upload();
        }
        Next::Bytes
    }

    /// Ends the upload of a complete request, unless a transaction has queued it. That frees no
    /// memory before `EXEC`, so its commands are one transfer.
    pub(super) fn end_complete_upload(&mut self) {
        let is_queued = || self.host.state.transaction.queue.as_ref().is_some_and(|queue| !queue.is_broken);
        if self.upload != Upload::Receiving || !is_queued() {
            self.end_upload();
        }
    }

    /// Gives up the connection's claim to more memory.
    pub(super) fn end_upload(&mut self) {
        if matches!(self.upload, Upload::Waiting | Upload::Receiving) {
            self.memory.finish();
            self.upload = Upload::Finished;
        }
    }
}
