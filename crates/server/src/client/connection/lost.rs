//! Finishes the requests of a client whose socket has failed.
//!
//! A client may send a pipeline and close its socket without reading the replies. Redis has
//! executed the whole pipeline by the time it writes, but here a write may fail while requests are
//! still waiting for their turn. So the connection goes on without its replies, until its input
//! ends or it reaches a blocking command.

use std::io::{self, ErrorKind};

use super::{Connection, Next, Output};

impl Connection<'_> {
    /// Handles a failed read or write. Returns the error if the connection must end at once.
    pub(super) fn on_socket_error(&mut self, error: io::Error) -> io::Result<()> {
        // After other errors, the socket may still be open, so its input might never end.
        let is_closed = matches!(
            error.kind(),
            ErrorKind::BrokenPipe
                | ErrorKind::ConnectionReset
                | ErrorKind::ConnectionAborted
                | ErrorKind::UnexpectedEof
        );
        // A proxy sends its unanswered requests again on another link.
        if !is_closed || self.multiplexed.is_some() || self.host.state.proxy.is_some() {
            return Err(error);
        }
        self.lost.get_or_insert(error);
        self.host.output = Output::default();
        self.skip_wait_if_lost();
        Ok(())
    }

    /// Closes the connection instead of starting a blocking command, which could take a job that
    /// nobody would receive.
    pub(super) fn skip_wait_if_lost(&mut self) {
        if self.lost.is_some() && self.machine.has_blocking_task() {
            self.machine.close();
        }
    }

    /// Drops the encoded replies and messages, and returns what the connection waits for now.
    pub(super) fn discard_output(&mut self, next: Next) -> Next {
        if self.host.output.is_empty() {
            return next;
        }
        self.host.output = Output::default();
        // The machine may have been waiting for room in the output.
        if next == Next::Bytes { next } else { Next::Turn }
    }

    /// Returns the socket's error, if there was one. The connection must then end.
    pub(super) fn fail_if_lost(&mut self) -> io::Result<()> {
        self.lost.take().map_or(Ok(()), Err)
    }
}
