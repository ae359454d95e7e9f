//! Program order: a connection's plain requests take effect in the order in which they were sent.
//!
//! A request takes one of two paths. The core executes the requests in the log in order, and also
//! those that wait for a read index, but the two paths could overtake each other. So all requests
//! of a connection that are in flight are on the same path, and a request for the other path waits
//! for their answers.
//!
//! A mixed pipeline would change paths at each request. Therefore a quick read behind a write
//! becomes a [`Request::LoggedRead`], and stays on the path of the writes. Requests with `ONCE`
//! have no order.

use pontoon_kv::{
    Command,
    mutants::{Mutant, planted},
    registry::FAST,
};
use pontoon_replica::Request;

/// Maximum number of arguments of a quick read.
const QUICK_ARGUMENTS_MAX: usize = 8;

/// Counts a connection's requests in flight.
///
/// Invariant: while there are `reads`, there are no `writes` and no `logged_reads`.
#[derive(Debug, Default)]
pub(crate) struct Order {
    writes: u32,
    logged_reads: u32,
    reads: u32,
}

/// The way in which a request is ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Unordered,
    Write,
    /// A read in the log.
    LoggedRead,
    /// A read that waits for a read index.
    Read,
}

impl Order {
    /// Returns how a request can be submitted now, or `None` if it must wait for earlier requests.
    pub(crate) fn access(&self, request: &Request) -> Option<Access> {
        match request {
            Request::Plain(command) if command.is_read() => self.read_access(command),
            Request::WithId(..) if request.is_once() => Some(Access::Unordered),
            Request::Plain(_) | Request::WithId(..) => (self.reads == 0).then_some(Access::Write),
            Request::LoggedRead(_) => (self.reads == 0).then_some(Access::LoggedRead),
            _ => Some(Access::Unordered),
        }
    }

    fn read_access(&self, command: &Command) -> Option<Access> {
        if self.writes == 0 || planted(Mutant::PipelineOrderedByKey) {
            // If this read followed the logged reads into the log, one write could send an endless
            // stream of reads there.
            return (self.logged_reads == 0).then_some(Access::Read);
        }
        // All servers execute a logged read, with the limits of a write. So a read whose cost
        // depends on the data, such as `HGETALL`, waits instead.
        is_quick(command).then_some(Access::LoggedRead)
    }

    /// Counts a request that was submitted.
    pub(crate) fn enter(&mut self, access: Access) {
        if let Some(count) = self.count(access) {
            *count += 1;
        }
    }

    /// Removes an answered request from the counts.
    pub(crate) fn leave(&mut self, access: Access) {
        if let Some(count) = self.count(access) {
            *count -= 1;
        }
    }

    fn count(&mut self, access: Access) -> Option<&mut u32> {
        match access {
            Access::Unordered => None,
            Access::Write => Some(&mut self.writes),
            Access::LoggedRead => Some(&mut self.logged_reads),
            Access::Read => Some(&mut self.reads),
        }
    }
}

/// Whether a read is cheap, whatever the data is.
pub fn is_quick(read: &Command) -> bool {
    read.spec().has(FAST) && read.args().len() <= QUICK_ARGUMENTS_MAX && read.only_key().is_some()
}
