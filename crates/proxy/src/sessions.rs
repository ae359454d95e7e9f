//! The proxy's session pool. A relay holds a session only while it has writes in flight, so the
//! pool grows with the number of concurrent writers rather than connections.
//!
//! Blocked clients hold on to their sessions, so each user's pops are limited to a
//! [share](is_within_share) of the pool. The remainder stays idle, reserved for other users in case
//! the cluster runs out of sessions.

mod shared;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    mem,
};

use pontoon_kv::{
    Seq, SessionId,
    session::{is_within_share, spare_for},
};

pub(crate) use self::shared::Claim;
use self::shared::SharedSession;
use crate::journal::Journal;

/// A number above that of any write. A requeue with it only fences its session.
pub(crate) const FENCE: Seq = Seq(1 << 62);

/// Identifies a relay. Ids must be unique per router.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RelayId(pub u64);

/// A session that one relay at a time uses. Invariant: the writes from `ack` up to `next` are
/// unanswered.
#[derive(Debug)]
pub(crate) struct PooledSession {
    pub(crate) session: SessionId,
    pub(crate) ack: Seq,
    pub(crate) next: Seq,
    /// Whether the write before `next` is an undelivered pop, which the journal has marked.
    pub(crate) ends_with_pop: bool,
}

/// The purpose for which a relay needs a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// An ordinary write, which returns the session quickly.
    Write,
    /// A blocking command, which may hold the session indefinitely. The number identifies the user.
    Pop(u64),
}

/// A relay's place among those that wait for a session. Writes come before pops.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ticket(Need, u64);

/// A request that the router must make.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Call {
    Open,
    /// Requeues the elements of the pop before this number, and then closes the session.
    Requeue(SessionId, Seq),
    KeepAlive(SessionId),
    Close(SessionId),
}

/// One shard's session pool.
///
/// Invariant: no session is idle while a relay that is within its share is waiting.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// All sessions: in use, granted or idle. An idle one has [`Need::Write`].
    open: BTreeMap<SessionId, Need>,
    /// Number of the open sessions with each [`Need::Pop`].
    pops: BTreeMap<Need, u64>,
    /// The sessions whose [`Call::Requeue`] has no result yet.
    requeues: BTreeMap<SessionId, Seq>,
    /// The latest released session comes last, and is used first.
    idle: Vec<PooledSession>,
    /// Number of sessions at the start of `idle` that weren't used since the last sweep.
    unused: usize,
    /// The waiting relays for each [`Need`], by the numbers of their tickets.
    waiting: BTreeMap<Need, BTreeMap<u64, RelayId>>,
    /// Sessions that waiting relays haven't fetched yet, by the numbers of their tickets.
    granted: BTreeMap<u64, PooledSession>,
    next_ticket: u64,
    /// The sessions that have the writes of shared pipelines in flight, or are fencing one.
    shared: Vec<SharedSession>,
    /// The relays that were granted a session since the router last took this list.
    pub(crate) woken: Vec<RelayId>,
    /// The sessions that have ended without a fence, and that the journal may still have.
    pub(crate) ended: Vec<SessionId>,
    /// The sessions that are closed instead of being used again.
    retired: BTreeSet<SessionId>,
    /// Calls other than [`Call::Open`] that are due.
    calls: BTreeSet<Call>,
}

impl Sessions {
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn has_idle(&self) -> bool {
        !self.idle.is_empty()
    }

    /// Number of relays that wait for a session.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.values().map(BTreeMap::len).sum()
    }

    /// Takes an idle session. Otherwise the relay waits, and is woken when it may
    /// [`fetch`](Self::fetch) one.
    pub(crate) fn acquire(&mut self, relay: RelayId, need: Need) -> Result<PooledSession, Ticket> {
        if let Some(pooled) = self.lend(need) {
            return Ok(pooled);
        }
        self.next_ticket += 1;
        self.waiting.entry(need).or_default().insert(self.next_ticket, relay);
        Err(Ticket(need, self.next_ticket))
    }

    pub(crate) fn fetch(&mut self, ticket: Ticket) -> Result<PooledSession, Ticket> {
        self.granted.remove(&ticket.1).ok_or(ticket)
    }

    /// Ends the wait of a relay that needs no session any more.
    pub(crate) fn withdraw(&mut self, ticket: Ticket) {
        match self.fetch(ticket) {
            Ok(pooled) => self.release(pooled),
            Err(Ticket(need, number)) => self.stop_waiting(need, number),
        }
    }

    /// Returns a session whose writes have all ended.
    pub(crate) fn release(&mut self, pooled: PooledSession) {
        if self.retired.contains(&pooled.session) {
            self.close(pooled.session);
            self.ended.push(pooled.session);
        } else if let Some(need) = self.open.get_mut(&pooled.session) {
            let need = mem::replace(need, Need::Write);
            self.idle.push(pooled);
            self.end_use(need);
        }
    }

    /// Closes each open session once its writes have ended, so that no outdated journal can requeue
    /// its last pop.
    pub(crate) fn retire_all(&mut self) {
        self.retired.extend(self.open.keys());
        self.unused = 0;
        for pooled in mem::take(&mut self.idle) {
            self.release(pooled);
        }
    }

    pub(crate) fn on_opened(&mut self, session: SessionId) {
        self.open.insert(session, Need::Write);
        self.release(PooledSession { session, ack: Seq(1), next: Seq(1), ends_with_pop: false });
    }

    /// Forgets a session that has expired, and the idle ones, which have probably expired with it.
    pub(crate) fn forget(&mut self, session: SessionId) {
        for id in self.idle.drain(..).map(|pooled| pooled.session) {
            self.open.remove(&id);
            self.ended.push(id);
        }
        if self.open.contains_key(&session) {
            self.ended.push(session);
        }
        self.remove(session);
        self.unused = 0;
    }

    /// Takes the next call. `opening` counts the sessions that are being opened.
    pub(crate) fn next_call(&mut self, opening: usize, opening_max: usize) -> Option<Call> {
        let writes = self.waiting.get(&Need::Write).map_or(0, BTreeMap::len);
        let pops = match self.waiting() - writes {
            0 => 0,
            pops => pops + self.spares().saturating_sub(self.idle.len()),
        };
        if opening < opening_max.min(writes + pops) {
            return Some(Call::Open);
        }
        self.calls.pop_first()
    }

    pub(crate) fn on_call_failed(&mut self, call: Call) {
        let is_retried = match call {
            Call::KeepAlive(session) => self.open.contains_key(&session),
            Call::Requeue(session, _) => self.is_requeuing(session),
            Call::Close(session) => self.is_fencing(session),
            Call::Open => false,
        };
        if is_retried {
            self.calls.insert(call);
        }
    }

    pub(crate) fn requeue(&mut self, session: SessionId, seq: Seq) {
        self.requeues.insert(session, seq);
        self.calls.insert(Call::Requeue(session, seq));
    }

    pub(crate) fn on_requeued(&mut self, session: SessionId) {
        self.requeues.remove(&session);
        self.close(session);
    }

    pub(crate) fn is_requeuing(&self, session: SessionId) -> bool {
        self.requeues.contains_key(&session)
    }

    /// The sessions of the pops whose requeue has no result yet.
    pub(crate) fn requeues(&self) -> impl Iterator<Item = SessionId> {
        self.requeues.iter().filter(|(_, seq)| **seq != FENCE).map(|(session, _)| *session)
    }

    pub(crate) fn is_lent_for(&self, session: SessionId, need: Need) -> bool {
        self.open.get(&session) == Some(&need)
    }

    pub(crate) fn close(&mut self, session: SessionId) {
        self.remove(session);
        self.calls.insert(Call::Close(session));
    }

    /// Closes the sessions that nobody has used since the last sweep, and keeps the others alive.
    /// The last one stays, or a rare write would wait for a session while later reads overtake it.
    pub(crate) fn sweep(&mut self) {
        for PooledSession { session, .. } in
            self.idle.drain(..self.unused.saturating_sub(self.spares().max(1))).collect::<Vec<_>>()
        {
            self.close(session);
            self.ended.push(session);
        }
        self.unused = self.idle.len();
        self.calls.extend(self.open.keys().copied().map(Call::KeepAlive));
    }

    /// Closes all sessions, except for those with a requeue that the next proxy may still complete.
    pub(crate) fn close_all(&mut self) {
        let due = self.calls.iter().copied().filter(|call| matches!(call, Call::Close(_)));
        let open = self.open.keys().copied().filter(|session| !self.is_requeuing(*session));
        let calls = due.chain(open.map(Call::Close)).collect();
        let ended = self.idle.iter().map(|pooled| pooled.session).chain(self.ended.drain(..)).collect();
        *self = Sessions { calls, ended, ..Sessions::default() };
    }

    fn lend(&mut self, need: Need) -> Option<PooledSession> {
        if let Need::Pop(_) = need {
            if !is_within_share(self.pops.get(&need).copied().unwrap_or(0), self.idle.len() as u64) {
                return None;
            }
            self.open.insert(self.idle.last()?.session, need);
            *self.pops.entry(need).or_default() += 1;
        }
        let pooled = self.idle.pop()?;
        self.unused = self.unused.min(self.idle.len());
        Some(pooled)
    }

    /// Number of sessions that stay idle, because they're outside the largest user's share.
    fn spares(&self) -> usize {
        self.pops.values().max().map_or(0, |held| spare_for(*held) as usize)
    }

    fn stop_waiting(&mut self, need: Need, ticket: u64) {
        if let Entry::Occupied(mut relays) = self.waiting.entry(need) {
            relays.get_mut().remove(&ticket);
            if relays.get().is_empty() {
                relays.remove();
            }
        }
    }

    fn remove(&mut self, session: SessionId) {
        self.retired.remove(&session);
        if let Some(need) = self.open.remove(&session) {
            self.end_use(need);
        }
    }

    /// Counts a session as returned, and grants idle ones to the relays that are waiting.
    fn end_use(&mut self, need: Need) {
        if let Some(held) = self.pops.get_mut(&need) {
            *held -= 1;
            self.pops.retain(|_, held| *held > 0);
        }
        if self.waiting.is_empty() {
            return;
        }
        for need in self.waiting.keys().copied().collect::<Vec<_>>() {
            while let Some((&ticket, &relay)) = self.waiting.get(&need).and_then(BTreeMap::first_key_value)
                && let Some(pooled) = self.lend(need)
            {
                self.stop_waiting(need, ticket);
                self.granted.insert(ticket, pooled);
                self.woken.push(relay);
            }
        }
    }
}

// The writes of shared pipelines.
impl Sessions {
    /// Numbers a pipeline's next write, and returns its acknowledgement too. Like a relay, a
    /// pipeline holds a session only while it has writes in flight, but it never waits for one.
    pub(crate) fn claim(
        &mut self,
        pipeline: RelayId,
        window: u64,
        journal: &mut Journal,
    ) -> Option<(Claim, Seq)> {
        let shared = match self.shared.iter().position(|shared| shared.serves(pipeline)) {
            Some(at) => &mut self.shared[at],
            None => {
                let mut pooled = self.lend(Need::Write)?;
                if mem::take(&mut pooled.ends_with_pop) {
                    journal.set_requeue(pooled.session, None);
                }
                self.shared.push(SharedSession::new(pooled, pipeline));
                self.shared.last_mut()?
            }
        };
        Some((shared.claim(window)?, shared.ack()))
    }

    /// The acknowledgement for a retry, which must leave the other claims' replies in the session.
    pub(crate) fn ack_for(&self, claim: &Claim) -> Seq {
        self.find_shared(claim.session).map_or(Seq(0), |at| self.shared[at].ack())
    }

    /// Ends the claim of a write that has its reply, or can never execute.
    pub(crate) fn decide(&mut self, claim: Claim) {
        let Some(at) = self.find_shared(claim.session) else { return };
        let shared = &mut self.shared[at];
        shared.end(claim);
        if shared.has_claims() {
            return;
        }
        if shared.is_fencing() {
            let session = shared.id();
            self.close(session);
        } else {
            let pooled = self.shared.swap_remove(at).into_pooled();
            self.release(pooled);
        }
    }

    /// Ends the claim of a write that may still execute. Its session is closed once the other
    /// clients have their outcomes too, and `waiter` is then woken.
    pub(crate) fn abandon(&mut self, claim: Claim, waiter: Option<RelayId>) {
        if let Some(at) = self.find_shared(claim.session) {
            self.shared[at].begin_fence(waiter);
        }
        self.decide(claim);
    }

    /// Whether an [abandoned](Self::abandon) write of this session may still execute.
    pub(crate) fn is_fencing(&self, session: SessionId) -> bool {
        self.find_shared(session).is_some_and(|at| self.shared[at].is_fencing())
    }

    /// Records that the shard executes no further write of this session.
    pub(crate) fn on_closed(&mut self, session: SessionId) {
        if let Some(at) = self.find_shared(session) {
            self.woken.extend(self.shared.swap_remove(at).into_waiters());
        }
    }

    fn find_shared(&self, session: SessionId) -> Option<usize> {
        self.shared.iter().position(|shared| shared.id() == session)
    }
}
