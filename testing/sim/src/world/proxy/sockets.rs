//! The socket between a client and its relay, with the backpressure of the proxy's driver.

use std::{mem, time::Duration};

use bytes::{Buf, BytesMut};
use pontoon_proxy::{ClientHandle, Relay, Router};
use pontoon_resp::encode_request;

use crate::{command::words, world::connections::PASSWORD};

const READ_BYTES: usize = 16 << 10;

/// By default, a client reads all its replies at once.
#[derive(Debug, Default)]
pub(super) struct Socket {
    /// Bytes that the client has sent, and the proxy hasn't read.
    pub(super) input: BytesMut,
    /// Whether the client has closed its sending side after `input`.
    pub(super) is_shut_down: bool,
    /// Whether the client has stopped reading, and the kernel's buffers are full.
    pub(super) is_stalled: bool,
    /// Whether the proxy has no memory for this client's replies.
    pub(super) is_paused: bool,
    /// Set once the relay has advanced.
    pub(super) handle: Option<ClientHandle>,
    /// Number of bytes at the start of the relay's output that stand for earlier replies.
    filler_bytes: usize,
    /// Whether the first reply is for the client's library, which has sent `AUTH`.
    awaits_login: bool,
}

impl Socket {
    /// Logs a new client in, without waiting for the reply.
    pub(super) fn log_in(&mut self, relay: &mut Relay, user: u64) {
        encode_request(&words(&format!("AUTH {user} {PASSWORD}")), &mut relay.buffers().from_client);
        self.awaits_login = true;
    }

    /// Stops reading, with this many bytes of filler unread. Producing megabytes of real replies
    /// would take most of a run's time.
    pub(super) fn stall(&mut self, relay: &mut Relay, unread_bytes: usize) {
        // The spare room avoids a copy when replies are appended.
        relay.buffers().to_client = BytesMut::zeroed(unread_bytes + READ_BYTES);
        relay.buffers().to_client.truncate(unread_bytes);
        self.filler_bytes = unread_bytes;
        self.is_stalled = true;
    }

    /// Gives a relay the bytes that the driver would have read. Returns whether the input ends now.
    pub(super) fn read(&mut self, relay: &mut Relay, now: Duration) -> bool {
        if !self.is_readable(relay) {
            return false;
        }
        let bytes = self.input.len().min(READ_BYTES);
        match bytes {
            0 => relay.on_input_ended(now),
            _ => relay.buffers().from_client.unsplit(self.input.split_to(bytes)),
        }
        bytes == 0
    }

    /// Advances a relay, without the replies that the driver would have left unread.
    pub(super) fn advance(&mut self, relay: &mut Relay, now: Duration, router: &mut Router) {
        let mut unread = Vec::new();
        if (self.is_stalled || self.is_paused) && !relay.takes_replies() {
            unread.extend(relay.ends().1.each().map(|end| (end.id, mem::take(end.from_server))));
        }
        relay.advance(now, router);
        for (id, bytes) in unread {
            if let Some(end) = relay.ends().1.each().find(|end| end.id == id) {
                *end.from_server = bytes;
            }
        }
        if self.input.is_empty() {
            relay.on_input_idle();
        }
    }

    /// Whether the relay must advance again, once the client has [taken](Self::take) its replies.
    pub(super) fn is_ready(&self, relay: &mut Relay) -> bool {
        let is_writable = !self.is_stalled && !relay.buffers().to_client.is_empty();
        self.is_readable(relay) || is_writable && (relay.awaits_pop() || !relay.takes_replies())
    }

    /// Takes the relay's replies.
    pub(super) fn take(&mut self, relay: &mut Relay) -> BytesMut {
        let mut replies = relay.buffers().to_client.split();
        replies.advance(mem::take(&mut self.filler_bytes));
        if self.awaits_login
            && let Some(end) = replies.iter().position(|byte| *byte == b'\n')
        {
            // After an error, the proxy refuses the following requests, too.
            replies.advance(end + 1);
            self.awaits_login = false;
        }
        replies
    }

    fn is_readable(&self, relay: &Relay) -> bool {
        (self.is_shut_down || !self.input.is_empty()) && relay.takes_requests()
    }
}
