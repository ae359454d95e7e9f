//! A lane's two optimizations for reads: numbering them before writes, and serving them locally.

use std::time::Duration;

use pontoon_connection::TRIAL_BACKOFF;

use crate::{
    local_reads::{LocalReads, Position},
    relay::{
        context::Context,
        frames::{QUEUED, is_error},
        link::Link,
        request::{Kind, PendingRequest, Scope},
    },
};

/// Decides whether a read before a write may get a sequence number, so that the write needn't wait
/// for it. The lane backs off after such a read was deferred or has failed.
#[derive(Debug, Default)]
pub(super) struct ReadNumbering {
    /// No trial read and no leading read gets a number before this time.
    trial_reads_from: Duration,
    /// No quick read before this position gets a number, because one in its pipeline was deferred.
    quick_reads_from: u64,
}

/// Chooses between local and linearizable reads, and tells the router when a linearizable read
/// shows that the server has caught up. See [`crate::local_reads`].
#[derive(Debug, Default)]
pub(super) struct CatchUp(Option<CatchUpRead>);

/// A linearizable read in flight.
#[derive(Debug)]
struct CatchUpRead {
    /// The request's position among its client's requests.
    position: u64,
    /// The proxy's position in the shard when the read was sent.
    sent_at: Position,
}

impl ReadNumbering {
    /// Whether `read` may get a sequence number now.
    pub(super) fn allows(&self, read: &PendingRequest, context: &Context, now: Duration) -> bool {
        // If a read is deferred, the lane may need another link.
        match read.kind {
            Kind::QuickRead => self.quick_reads_from <= read.position && !context.has_redirect(),
            _ => self.allows_trials(context, now),
        }
    }

    /// Whether a read may get a number although it isn't quick, or although no write precedes it.
    pub(super) fn allows_trials(&self, context: &Context, now: Duration) -> bool {
        self.trial_reads_from <= now && !context.is_bound_to_server() && !context.has_cache()
    }

    /// Records that a numbered read has got no reply. Without a number, it might have.
    pub(super) fn back_off(&mut self, now: Duration) {
        self.trial_reads_from = now + TRIAL_BACKOFF;
    }

    /// Records that the shard has deferred `read`, whose pipeline ends before `pipeline_end`.
    pub(super) fn on_deferred(&mut self, read: &PendingRequest, pipeline_end: u64, now: Duration) {
        self.back_off(now);
        if read.kind == Kind::QuickRead {
            self.quick_reads_from = pipeline_end;
        }
    }
}

impl CatchUp {
    /// Records that a request is being sent. Returns whether it may be a local read.
    #[inline]
    pub(super) fn on_send(
        &mut self,
        request: &PendingRequest,
        link: &Link,
        database: u8,
        local_reads: &LocalReads,
    ) -> bool {
        self.0.take_if(|read| request.position <= read.position);
        // A numbered read may be answered with the recorded reply to an earlier attempt.
        if !(local_reads.is_enabled(database) && request.kind.only_reads() && request.seq.is_none()) {
            return false;
        }
        let is_local = link.member().is_some_and(|server| local_reads.allows(server));
        // The parts of a split command share one position.
        if !is_local && matches!(request.scope, Scope::One) {
            self.0.get_or_insert(CatchUpRead { position: request.position, sent_at: local_reads.position() });
        }
        is_local
    }

    /// Takes a server's reply to the request at `position`. If the reply shows that the server has
    /// caught up, returns the proxy's position at the time of the request.
    #[inline]
    pub(super) fn on_reply(&mut self, position: u64, reply: &[u8]) -> Option<Position> {
        let read = self.0.take_if(|read| read.position <= position)?;
        // A server refuses or queues a read without asking a quorum.
        (read.position == position && !is_error(reply) && reply != QUEUED).then_some(read.sent_at)
    }
}
