//! The reorder buffer, which holds replies that arrive out of order.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use crate::relay::frames::{INVALIDATE_ALL, joined};

/// Number of repeated invalidations at which one for all keys replaces them.
const REPEATED_MAX: usize = 64;

/// Passes on replies in the order of their requests.
///
/// Invariant: the client has the replies to all requests before `next`.
#[derive(Debug, Default)]
pub(crate) struct Reorder {
    next: u64,
    end: u64,
    held: BTreeMap<u64, Bytes>,
    bytes: usize,
    /// Invalidations that overtook held replies, each with the value of `end` at the time. Each is
    /// sent again after those replies, because the client would otherwise cache stale values.
    repeated: Vec<(u64, Bytes)>,
}

impl Reorder {
    /// The position of the request whose reply the client gets next.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// One past the last position for which a full or partial reply has been held.
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// The size of the full and partial replies that are waiting.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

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

    /// Accounts for a part of a reply, which the caller keeps until it has the other parts.
    pub(super) fn add_partial(&mut self, position: u64, bytes: usize) {
        self.count_waiting(position, bytes);
    }

    /// Stops accounting for partial replies, because the caller has combined them.
    pub(super) fn remove_partial(&mut self, bytes: usize) {
        self.bytes -= bytes;
    }

    /// Passes on an invalidation at once, and again after the replies that it overtakes.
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
        self.count_waiting(position, reply.len());
        self.held.insert(position, reply);
    }

    fn count_waiting(&mut self, position: u64, bytes: usize) {
        self.end = self.end.max(position + 1);
        self.bytes += bytes;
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
