//! The reorder buffer, which holds replies that arrive out of order.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

/// The push that tells a client to empty its cache.
pub(super) const INVALIDATE_ALL: Bytes = Bytes::from_static(b">2\r\n$10\r\ninvalidate\r\n_\r\n");

/// Number of repeated invalidations at which one for all keys replaces them.
const REPEATED_MAX: usize = 64;

/// Invariant: the client has the replies to all requests before `next`.
#[derive(Debug, Default)]
pub(super) struct Reorder {
    pub(super) next: u64,
    /// One past the last position for which a full or partial reply has been held.
    pub(super) end: u64,
    held: BTreeMap<u64, Bytes>,
    pub(super) bytes: usize,
    /// Invalidations that overtook held replies, each with the value of `end` at the time. Each is
    /// sent again after those replies, because the client would otherwise cache stale values.
    repeated: Vec<(u64, Bytes)>,
}

impl Reorder {
    /// Passes on the replies to the request at a position, once it's their turn.
    #[inline]
    pub(super) fn pass(&mut self, position: u64, replies: &[Bytes], out: &mut BytesMut) {
        if position != self.next {
            return self.hold(position, replies);
        }
        for reply in replies {
            out.extend_from_slice(reply);
        }
        self.next += 1;
        if position < self.end {
            self.release(out);
        }
    }

    /// Records that a reply, or a part of it, has arrived and must wait.
    pub(super) fn on_early(&mut self, position: u64) {
        self.end = self.end.max(position + 1);
    }

    pub(super) fn invalidate(&mut self, mut push: Bytes, out: &mut BytesMut) {
        out.extend_from_slice(&push);
        if self.next < self.end {
            if self.repeated.len() == REPEATED_MAX {
                self.repeated.clear();
                push = INVALIDATE_ALL;
            }
            self.repeated.push((self.end, push));
        }
    }

    fn hold(&mut self, position: u64, replies: &[Bytes]) {
        let reply = joined(replies);
        self.on_early(position);
        self.bytes += reply.len();
        self.held.insert(position, reply);
    }

    fn release(&mut self, out: &mut BytesMut) {
        while let Some(reply) = self.held.remove(&self.next) {
            out.extend_from_slice(&reply);
            self.bytes -= reply.len();
            self.next += 1;
        }
        for (_, push) in &self.repeated {
            out.extend_from_slice(push);
        }
        self.repeated.retain(|(end, _)| self.next < *end);
    }
}

/// The bytes of a request's replies.
pub(super) fn joined(replies: &[Bytes]) -> Bytes {
    if let [only] = replies { only.clone() } else { replies.concat().into() }
}
