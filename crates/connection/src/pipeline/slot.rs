//! A request's place in a pipeline.

use std::sync::Arc;

use pontoon_replica::{NotExecuted, Request};
use pontoon_resp::{Protocol, Reply};

use super::{Access, REPLY_OVERHEAD_BYTES, RequestTimer};
use crate::notify::{Invalidation, Mailbox};

#[derive(Debug)]
pub(super) struct Slot {
    /// The protocol of this reply. `None` if the client wants no reply.
    pub(super) protocol: Option<Protocol>,
    /// Whether this is a write without a session that may have been executed. The client must not
    /// retry such a write.
    pub(super) may_write: bool,
    pub(super) state: State,
}

#[derive(Debug)]
pub(super) enum State {
    Waiting(Waiting),
    Postponed(Waiting),
    /// The request wasn't executed. The client gets this error, unless a later request makes it
    /// unsafe to retry the pipeline.
    Refused(NotExecuted, Reply),
    Done(Reply),
    /// The reply has been encoded ahead of its turn.
    Sent,
    /// Invalidations for another connection, which wait for the earlier replies of this one.
    Redirected(Arc<Mailbox>, Vec<Invalidation>),
}

#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) bytes: u64,
    pub(super) values: usize,
    /// Whether this is a read that the log defers if its reply is large.
    pub(super) is_trial: bool,
    pub(super) access: Access,
    /// A copy of a request that may be postponed.
    pub(super) copy: Option<Box<Request>>,
    pub(super) timer: RequestTimer,
}

impl Waiting {
    /// Whether the request is one of [`super::Pipeline::reads`].
    pub(super) fn is_unlogged_read(&self) -> bool {
        self.copy.is_some() && !matches!(self.access, Access::Guarded(_))
    }
}

impl State {
    pub(super) fn reply_bytes(&self) -> usize {
        match self {
            State::Waiting(_) | State::Postponed(_) => 0,
            State::Refused(..) | State::Sent => REPLY_OVERHEAD_BYTES,
            State::Done(reply) => REPLY_OVERHEAD_BYTES + reply.bytes() as usize,
            State::Redirected(_, invalidations) => invalidations.iter().map(Invalidation::bytes).sum(),
        }
    }
}
