//! Program order: a connection's plain requests take effect in the order in which they were sent.
//!
//! A request takes one of two paths. The core executes the requests in the log in order, and also
//! those that wait for a read index, but the two paths could overtake each other. So all requests
//! of a connection that are in flight are on the same path, and a request for the other path waits
//! for their answers.
//!
//! A mixed pipeline would change paths at each request. Therefore a cheap read behind a write
//! becomes a [`Request::LoggedRead`], and stays on the path of the writes. Requests in sessions
//! have no order.

use pontoon_kv::{Command, registry::FAST};
use pontoon_replica::Request;

/// Maximum number of arguments of a quick read.
const QUICK_ARGUMENTS_MAX: usize = 8;

/// The cost of a read such as `HGETALL` depends on the data. All servers execute a logged read,
/// with the limits of a write. So such reads count as cheap only after this many in a row have had
/// short replies, in the same pipeline.
const SHORT_REPLIES_MIN: u32 = 4;

/// Maximum memory of a short reply, in bytes.
const SHORT_REPLY_BYTES_MAX: usize = 16 << 10;

/// Counts a connection's requests in flight.
///
/// Invariant: while there are `reads`, there are no `writes` and no `logged_reads`.
#[derive(Debug, Default)]
pub(crate) struct Order {
    writes: u32,
    logged_reads: u32,
    reads: u32,
    /// Number of consecutive short replies to reads that aren't quick.
    short_replies: u32,
}

/// The way in which a request is ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Unordered,
    Write,
    /// A read in the log.
    LoggedRead {
        is_quick: bool,
    },
    /// A read that waits for a read index.
    Read {
        is_quick: bool,
    },
}

impl Order {
    /// Returns how a request can be submitted now, or `None` if it must wait for earlier requests.
    pub(crate) fn access(&self, request: &Request) -> Option<Access> {
        let Request::Plain(command) = request else { return Some(Access::Unordered) };
        if !command.is_read() {
            return (self.reads == 0).then_some(Access::Write);
        }
        let is_quick = is_quick(command);
        if self.writes == 0 {
            // If this read followed the logged reads into the log, one write could send an endless
            // stream of reads there.
            return (self.logged_reads == 0).then_some(Access::Read { is_quick });
        }
        let is_cheap = is_quick || self.short_replies >= SHORT_REPLIES_MIN && !command.touches_any_key();
        is_cheap.then_some(Access::LoggedRead { is_quick })
    }

    /// Counts a request that was submitted.
    pub(crate) fn enter(&mut self, access: Access) {
        if let Some(count) = self.count(access) {
            *count += 1;
        }
    }

    /// Removes an answered request from the counts. `reply_bytes` is the memory of its reply.
    pub(crate) fn leave(&mut self, access: Access, reply_bytes: usize) {
        if let Some(count) = self.count(access) {
            *count -= 1;
        }
        if let Access::Read { is_quick: false } | Access::LoggedRead { is_quick: false } = access {
            let is_short = reply_bytes <= SHORT_REPLY_BYTES_MAX;
            self.short_replies = if is_short { self.short_replies.saturating_add(1) } else { 0 };
        }
    }

    /// Forgets the sizes of replies, because the client's next pipeline may read other data.
    pub(crate) fn on_idle(&mut self) {
        self.short_replies = 0;
    }

    fn count(&mut self, access: Access) -> Option<&mut u32> {
        match access {
            Access::Unordered => None,
            Access::Write => Some(&mut self.writes),
            Access::LoggedRead { .. } => Some(&mut self.logged_reads),
            Access::Read { .. } => Some(&mut self.reads),
        }
    }
}

/// Whether a read is cheap, whatever the data is.
fn is_quick(read: &Command) -> bool {
    read.spec().has(FAST) && read.args().len() <= QUICK_ARGUMENTS_MAX && read.only_key().is_some()
}
