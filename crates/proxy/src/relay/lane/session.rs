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
    sessions::{Need, PooledSession, RelayId, Ticket},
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
}

impl Session {
    pub(super) fn has_writes_in_flight(&self) -> bool {
        matches!(self, Session::InUse(pooled) | Session::Kept(pooled) if pooled.ack < pooled.next)
    }

    /// Whether a server may still execute a write of this session.
    pub(super) fn is_undecided(&self) -> bool {
        self.has_writes_in_flight() || matches!(self, Session::Kept(_) | Session::Abandoned(_))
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
            Session::InUse(_) | Session::Kept(_) | Session::Abandoned(_) => {}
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
        if let Some(pooled) = self.pooled()
            && let Some(seq) = seq
        {
            pooled.ack = Seq(seq.0 + 1);
        }
    }

    /// Acknowledges all requests before `unanswered`, or every request if it is `None`.
    pub(super) fn acknowledge_below(&mut self, unanswered: Option<Seq>) {
        if let Some(pooled) = self.pooled() {
            pooled.ack = unanswered.unwrap_or(pooled.next);
        }
    }

    pub(super) fn keep(&mut self) {
        *self = match mem::take(self) {
            Session::InUse(pooled) => Session::Kept(pooled),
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
        }
    }

    /// Closes the session in the shard. Connections that came after `closed` wait for that.
    pub(super) fn fence(&mut self, closed: Stamp, shard: &mut Shard) {
        match mem::take(self) {
            Session::Abandoned(pooled) => {
                shard.sessions.requeue(pooled.session, pooled.next);
                shard.barriers.begin_fence(pooled.session, closed);
            }
            Session::InUse(pooled) | Session::Kept(pooled) => {
                shard.sessions.close(pooled.session);
                shard.barriers.begin_fence(pooled.session, closed);
            }
            Session::None | Session::Wanted(_) => unreachable!("only an undecided write is fenced"),
        }
    }

    /// Gives up the session, or the wait for one.
    pub(super) fn end(&mut self, shard: &mut Shard) {
        match mem::take(self) {
            Session::None => {}
            Session::Wanted(ticket) => shard.sessions.withdraw(ticket),
            Session::InUse(pooled) => shard.sessions.release(pooled),
            Session::Kept(_) | Session::Abandoned(_) => unreachable!("an undecided write is fenced"),
        }
    }

    fn pooled(&mut self) -> Option<&mut PooledSession> {
        if let Session::InUse(pooled) | Session::Kept(pooled) = self { Some(pooled) } else { None }
    }
}
