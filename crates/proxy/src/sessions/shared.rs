//! A session that numbers the writes of many clients, for a shared pipeline.
//!
//! Each write has a [`Claim`], which keeps its reply in the session. The claim can therefore move
//! to the client's own relay, which retries the write independently of all others.

use std::collections::VecDeque;

use pontoon_kv::{Seq, SessionId};

use super::{PooledSession, RelayId};

/// A write's number in a shared session. Its holder must [decide](super::Sessions::decide) or
/// [abandon](super::Sessions::abandon) it.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) session: SessionId,
    pub(crate) seq: Seq,
}

/// Invariant: `has_ended[i]` belongs to number `pooled.ack + i`, and the front is never true.
#[derive(Debug)]
pub(super) struct SharedSession {
    pooled: PooledSession,
    has_ended: VecDeque<bool>,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The session numbers the writes of this pipeline.
    Serving(RelayId),
    /// A write was abandoned and may still execute, so the session must be closed after its last
    /// claim. These relays are waiting for that.
    Fencing(Vec<RelayId>),
}

impl SharedSession {
    pub(super) fn new(pooled: PooledSession, pipeline: RelayId) -> SharedSession {
        SharedSession { pooled, has_ended: VecDeque::new(), state: State::Serving(pipeline) }
    }

    pub(super) fn id(&self) -> SessionId {
        self.pooled.session
    }

    /// The lowest number that has a claim.
    pub(super) fn ack(&self) -> Seq {
        self.pooled.ack
    }

    pub(super) fn serves(&self, pipeline: RelayId) -> bool {
        matches!(self.state, State::Serving(own) if own == pipeline)
    }

    pub(super) fn is_fencing(&self) -> bool {
        matches!(self.state, State::Fencing(_))
    }

    pub(super) fn has_claims(&self) -> bool {
        !self.has_ended.is_empty()
    }

    /// Numbers a write, unless the window is full.
    pub(super) fn claim(&mut self, window: u64) -> Option<Claim> {
        if self.has_ended.len() as u64 >= window {
            return None;
        }
        let seq = self.pooled.next;
        self.pooled.next.0 += 1;
        self.has_ended.push_back(false);
        Some(Claim { session: self.id(), seq })
    }

    /// Ends a claim, and acknowledges the numbers below the oldest remaining one.
    pub(super) fn end(&mut self, claim: Claim) {
        self.has_ended[(claim.seq.0 - self.pooled.ack.0) as usize] = true;
        while self.has_ended.pop_front_if(|has_ended| *has_ended).is_some() {
            self.pooled.ack.0 += 1;
        }
    }

    /// Stops numbering writes, and adds a relay to those that are waiting for the session's end.
    pub(super) fn begin_fence(&mut self, waiter: Option<RelayId>) {
        match &mut self.state {
            State::Serving(_) => self.state = State::Fencing(waiter.into_iter().collect()),
            State::Fencing(waiters) => waiters.extend(waiter),
        }
    }

    pub(super) fn into_pooled(self) -> PooledSession {
        self.pooled
    }

    pub(super) fn into_waiters(self) -> Vec<RelayId> {
        match self.state {
            State::Serving(_) => Vec::new(),
            State::Fencing(waiters) => waiters,
        }
    }
}
