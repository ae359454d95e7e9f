//! The session that a lane borrows from the pool.

use std::mem;

use pontoon_kv::{
    Seq, SessionId,
    mutants::{Mutant, planted},
};
use pontoon_resp::cluster::ShardId;

use crate::{
    Router,
    barriers::Stamp,
    journal::Journal,
    relay::request::PendingRequest,
    router::Shard,
    sessions::{Claim, Need, PooledSession, RelayId, Sessions, Ticket},
};

#[derive(Debug, Default)]
pub(super) enum Session {
    #[default]
    None,
    /// A write waits for a session.
    Wanted(Ticket),
    /// The session returns to the pool once all of its writes are answered.
    InUse(PooledSession),
    /// A write's outcome is unknown. Keeping the session prevents it from executing after a later
    /// write.
    Kept(PooledSession),
    /// The last write is a pop whose client won't get the reply. The router will requeue it.
    Abandoned(PooledSession),
    /// The first request is a write that a shared pipeline has handed back with its number.
    Shared(Claim, Fate),
    /// The outcome of a shared write is unknown. Later writes wait until its session is closed.
    Fencing(SessionId),
}

/// What the lane has learned about a shared write. [`Session::settle`] tells the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Pending,
    /// The write has its reply, or can never execute under this number.
    Decided,
    /// The client was told that the outcome is unknown.
    Unknown,
}

impl Session {
    pub(super) fn has_writes_in_flight(&self) -> bool {
        matches!(self, Session::InUse(pooled) | Session::Kept(pooled) if pooled.ack < pooled.next)
            || self.has_shared_write()
    }

    pub(super) fn has_shared_write(&self) -> bool {
        matches!(self, Session::Shared(_, Fate::Pending))
    }

    /// Whether a request would get its number without waiting, unless writes are in flight.
    pub(super) fn is_at_hand(&self, pool: &Sessions) -> bool {
        match self {
            Session::None => pool.has_idle(),
            session => matches!(session, Session::InUse(_)),
        }
    }

    /// Whether a server may still execute a write of this session.
    pub(super) fn is_undecided(&self) -> bool {
        self.has_writes_in_flight()
            || matches!(
                self,
                Session::Kept(_)
                    | Session::Abandoned(_)
                    | Session::Shared(_, Fate::Unknown)
                    | Session::Fencing(_)
            )
    }

    /// Returns the session id, sequence number and acknowledgement for a write, which keeps its
    /// number on a retry. Returns `None` if it must wait for a session or for room in the window.
    pub(super) fn number(
        &mut self,
        request: &PendingRequest,
        relay: RelayId,
        need: Need,
        shard: ShardId,
        router: &mut Router,
    ) -> Option<(SessionId, Seq, Seq)> {
        let known = request.seq;
        if let Session::Shared(claim, _) = self {
            assert_eq!(known, Some(claim.seq), "a shared session gets no other write of the lane");
            let ack = match planted(Mutant::SharedRetryAcknowledgesOthers) {
                true => claim.seq,
                false => router.shard(shard).sessions.ack_for(claim),
            };
            return Some((claim.session, claim.seq, ack));
        }
        assert!(known.is_none() || self.pooled().is_some(), "a write's number has outlived its session");
        if let Need::Pop(_) = need
            && let Session::InUse(pooled) = self
            && pooled.ack == pooled.next
            && !router.shard(shard).sessions.is_lent_for(pooled.session, need)
        {
            // A pop behind a write must not escape its user's share.
            self.end(router.shard_mut(shard));
        }
        let Shard { sessions, window, .. } = router.shard_mut(shard);
        let window = *window;
        match *self {
            Session::None => {
                *self = sessions.acquire(relay, need).map_or_else(Session::Wanted, Session::InUse);
                if matches!(self, Session::Wanted(_)) {
                    router.ask_for_step();
                }
            }
            Session::Wanted(ticket) => {
                *self = sessions.fetch(ticket).map_or_else(Session::Wanted, Session::InUse)
            }
            _ => {}
        }
        let PooledSession { session, ack, next, ends_with_pop } = self.pooled()?;
        let seq = known.unwrap_or(*next);
        assert!(seq >= *ack, "the session may have forgotten the reply to an unanswered write");
        if seq.0 >= ack.0 + window {
            return None;
        }
        if seq >= *next {
            *next = Seq(seq.0 + 1);
            // A requeue can undo only the session's last write.
            let is_pop = request.is_requeueable(router.shard(shard));
            if mem::replace(ends_with_pop, is_pop) || is_pop {
                router.journal.set_requeue(*session, is_pop.then_some(*next));
            }
        }
        Some((*session, seq, *ack))
    }

    /// Whether the request with this number is a pop that a requeue would undo.
    #[inline]
    pub(super) fn is_last_pop(&self, seq: Option<Seq>) -> bool {
        matches!(self, Session::InUse(pooled) | Session::Kept(pooled)
            if pooled.ends_with_pop && seq.is_some_and(|seq| seq.0 + 1 == pooled.next.0))
    }

    /// Records that the reply to the request with this number is about to be passed on.
    #[inline]
    pub(super) fn on_delivery(&mut self, seq: Option<Seq>, journal: &mut Journal) {
        if self.is_last_pop(seq)
            && !planted(Mutant::JournalMissesDelivery)
            && let Some(pooled) = self.pooled()
        {
            pooled.ends_with_pop = false;
            journal.set_requeue(pooled.session, None);
        }
    }

    /// Records that the requests up to this number have ended.
    pub(super) fn acknowledge(&mut self, seq: Option<Seq>) {
        if let Some(seq) = seq {
            self.acknowledge_below(Some(Seq(seq.0 + 1)));
        }
    }

    /// Acknowledges all requests before `unanswered`, or every request if it is `None`.
    pub(super) fn acknowledge_below(&mut self, unanswered: Option<Seq>) {
        match self {
            Session::InUse(pooled) | Session::Kept(pooled) => pooled.ack = unanswered.unwrap_or(pooled.next),
            Session::Shared(claim, fate @ Fate::Pending) if unanswered != Some(claim.seq) => {
                *fate = Fate::Decided;
            }
            _ => {}
        }
    }

    pub(super) fn keep(&mut self) {
        *self = match mem::take(self) {
            Session::InUse(pooled) => Session::Kept(pooled),
            Session::Shared(claim, Fate::Pending) => Session::Shared(claim, Fate::Unknown),
            other => other,
        };
    }

    /// Gives up the claim of a shared write that has ended. If that write may still execute,
    /// `waiter` is woken once later writes may follow.
    #[inline]
    pub(super) fn settle(&mut self, waiter: Option<RelayId>, shard: ShardId, router: &mut Router) {
        if !matches!(self, Session::Shared(..) | Session::Fencing(_)) {
            return;
        }
        let sessions = &mut router.shard_mut(shard).sessions;
        *self = match mem::take(self) {
            Session::Shared(claim, Fate::Decided) => {
                sessions.decide(claim);
                Session::None
            }
            Session::Shared(claim, Fate::Unknown) => {
                let session = claim.session;
                sessions.abandon(claim, waiter);
                Session::Fencing(session)
            }
            Session::Fencing(session) if !sessions.is_fencing(session) => Session::None,
            other => other,
        };
    }

    pub(super) fn abandon_pop(&mut self) {
        if let Session::InUse(pooled) | Session::Kept(pooled) = mem::take(self) {
            *self = Session::Abandoned(pooled);
        }
    }

    pub(super) fn on_expired(&mut self, shard: &mut Shard) {
        if let Some(pooled) = self.pooled() {
            shard.sessions.forget(pooled.session);
            *self = Session::None;
        } else if let Session::Shared(claim, fate) = self {
            shard.sessions.forget(claim.session);
            *fate = Fate::Decided;
        }
    }

    /// Closes the session in the shard. Connections that came after `closed` wait for that.
    pub(super) fn fence(&mut self, closed: Stamp, shard: &mut Shard) {
        match mem::take(self) {
            Session::InUse(pooled) | Session::Kept(pooled) | Session::Abandoned(pooled) => {
                // A pop may have been executed even while it seemed to wait behind other requests.
                if pooled.ends_with_pop {
                    shard.sessions.requeue(pooled.session, pooled.next);
                } else {
                    shard.sessions.close(pooled.session);
                }
                shard.barriers.begin_fence(pooled.session, closed);
            }
            Session::Shared(claim, _) => {
                shard.barriers.begin_fence(claim.session, closed);
                shard.sessions.abandon(claim, None);
            }
            Session::Fencing(session) => shard.barriers.begin_fence(session, closed),
            Session::None | Session::Wanted(_) => unreachable!("only an undecided write is fenced"),
        }
    }

    /// Gives up the session, or the wait for one.
    pub(super) fn end(&mut self, shard: &mut Shard) {
        match mem::take(self) {
            Session::None => {}
            Session::Wanted(ticket) => shard.sessions.withdraw(ticket),
            Session::InUse(pooled) => shard.sessions.release(pooled),
            Session::Kept(_) | Session::Abandoned(_) | Session::Shared(..) | Session::Fencing(_) => {
                unreachable!("an undecided write is fenced")
            }
        }
    }

    fn pooled(&mut self) -> Option<&mut PooledSession> {
        if let Session::InUse(pooled) | Session::Kept(pooled) = self { Some(pooled) } else { None }
    }
}
