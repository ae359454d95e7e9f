//! Program order: a connection's plain requests take effect in the order they were sent.
//!
//! A request either goes through the log or waits for a read index. The core preserves order within
//! each path, but not between them. All of a connection's in-flight requests therefore use the same
//! path, and a request for the other path waits until they are answered.
//!
//! To keep a mixed pipeline from switching paths on every request, a quick read that follows a
//! write goes through the log as a [`Request::LoggedRead`]. `ONCE` requests are unordered.
//!
//! A read whose cost depends on the data, such as `HGETALL`, is logged as a [trial](Guard::Trial).
//! A trial starts a **chain**, in which the following requests are executed only if the trial was.
//! The core must receive a whole chain at once, so requests that arrive later wait for its answers.
//! A read that [leads](Order::may_lead) a write starts a chain too, so that the write needn't wait.

use std::time::Duration;

use pontoon_kv::{
    Command, Guard,
    mutants::{Mutant, planted},
    registry::QUERY,
};
use pontoon_replica::Request;

use super::WRITE_VALUES_MAX;

/// Requests of at least this many bytes are never chained, so a driver is free to delay them.
pub const UNCHAINED_BYTES: u64 = 4 << 10;
/// A read is logged for the sake of a write only if that is among this many requests behind it.
pub const LOOKAHEAD_REQUESTS: usize = 32;
/// A deferred read costs more round trips than one that was never logged, so a connection avoids
/// trials for this long afterward.
pub const TRIAL_BACKOFF: Duration = Duration::from_secs(10);
/// A chain ends once its requests have this size. It must fit into one log entry.
/// Tested by `server/tests/client_order.rs: a_chain_takes_only_small_requests`.
const CHAIN_BYTES_MAX: u64 = 64 << 10;
/// A search query waits while this many reads are in flight, so that it doesn't spend its timeout
/// behind a long pipeline of other queries.
/// Tested by `server/tests/client_order.rs: queries_stay_out_of_the_log_and_run_a_few_at_a_time`.
const READS_BEFORE_QUERY_MAX: u32 = 16;

/// Counts a connection's requests in flight.
///
/// Invariant: while there are `reads`, no request is in the log.
#[derive(Debug, Default)]
pub(crate) struct Order {
    writes: u32,
    logged_reads: u32,
    reads: u32,
    /// The number of `reads` that have [`Access::RecentRead`].
    recent_reads: u32,
    chained: u32,
    /// Size of all requests of the latest chain.
    chain_bytes: u64,
}

/// Whether a connection's next request may start or continue a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Chaining {
    Never,
    Begin,
    /// The core will get the request together with the one before it.
    BeginOrContinue,
}

/// The way in which a request is ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Unordered,
    /// A read whose reply is unordered too.
    UnorderedRead,
    Write,
    /// A read in the log.
    LoggedRead,
    /// A read that waits for a read index.
    Read,
    /// A read that may reuse a recent read index.
    RecentRead,
    /// A read or a write in a chain.
    Guarded(Guard),
}

impl Order {
    /// Returns how a request can be submitted now, or `None` if it must wait for earlier requests.
    pub(crate) fn access(&self, request: &Request, chaining: impl FnOnce() -> Chaining) -> Option<Access> {
        if self.chained > 0 {
            let is_open = self.chain_bytes < CHAIN_BYTES_MAX && chaining() == Chaining::BeginOrContinue;
            let continues = is_open
                && matches!(request, Request::Plain(command) | Request::RecentRead(command) if fits_chain(command));
            return continues.then_some(Access::Guarded(Guard::Chained));
        }
        match request {
            Request::Plain(command) if command.is_read() => self.read_access(command, chaining),
            Request::RecentRead(command) => match self.read_access(command, chaining)? {
                Access::Read => Some(Access::RecentRead),
                logged => Some(logged),
            },
            Request::WithId(..) if request.is_once() => Some(Access::Unordered),
            Request::Plain(_) | Request::WithId(..) => (self.reads == 0).then_some(Access::Write),
            Request::LoggedRead(_) => (self.reads == 0).then_some(Access::LoggedRead),
            Request::UnorderedRead { .. } => Some(Access::UnorderedRead),
            _ => Some(Access::Unordered),
        }
    }

    fn read_access(&self, command: &Command, chaining: impl FnOnce() -> Chaining) -> Option<Access> {
        if self.reads >= READS_BEFORE_QUERY_MAX && command.spec().has(QUERY) {
            return None;
        }
        if self.writes == 0 || planted(Mutant::PipelineOrderedByKey) {
            // If this read followed the logged reads into the log, one write could send an endless
            // stream of reads there.
            return (self.logged_reads == 0).then_some(Access::Read);
        }
        if command.is_quick() {
            return Some(Access::LoggedRead);
        }
        (fits_chain(command) && chaining() != Chaining::Never).then_some(Access::Guarded(Guard::Trial))
    }

    /// Whether the request is a read that would stay out of the log, but could start a chain.
    #[inline]
    pub(crate) fn may_lead(&self, request: &Request) -> bool {
        self.reads + self.writes + self.chained == 0
            && matches!(request, Request::Plain(read) if read.is_read() && fits_chain(read))
    }

    /// Whether any read is in flight, in the log or outside it.
    pub(crate) fn has_reads(&self) -> bool {
        self.reads + self.logged_reads + self.chained > 0
    }

    /// Whether a read in flight needs a new read index.
    pub(crate) fn has_linearizable_reads(&self) -> bool {
        self.reads > self.recent_reads
    }

    /// Counts a request of this size that was submitted.
    pub(crate) fn enter(&mut self, access: Access, bytes: u64) {
        self.recent_reads += u32::from(access == Access::RecentRead);
        if let Access::Guarded(guard) = access {
            self.chain_bytes = bytes + if guard == Guard::Chained { self.chain_bytes } else { 0 };
        }
        if let Some(count) = self.count(access) {
            *count += 1;
        }
    }

    /// Removes an answered request from the counts.
    pub(crate) fn leave(&mut self, access: Access) {
        self.recent_reads -= u32::from(access == Access::RecentRead);
        if let Some(count) = self.count(access) {
            *count -= 1;
        }
    }

    fn count(&mut self, access: Access) -> Option<&mut u32> {
        match access {
            Access::Unordered | Access::UnorderedRead => None,
            Access::Write => Some(&mut self.writes),
            Access::LoggedRead => Some(&mut self.logged_reads),
            Access::Read | Access::RecentRead => Some(&mut self.reads),
            Access::Guarded(_) => Some(&mut self.chained),
        }
    }
}

/// Whether a command is small enough for a chain, and can run under a guard.
pub(crate) fn fits_chain(command: &Command) -> bool {
    let is_bounded =
        if command.is_read() { command.is_triable() } else { command.values() <= WRITE_VALUES_MAX };
    is_bounded && command.bytes() < UNCHAINED_BYTES
}
