//! The sessions of a proxy. A relay uses one only while it has writes in flight, so the number of
//! sessions follows that of concurrent writers, not that of connections.

use std::collections::{BTreeMap, BTreeSet};

use pontoon_kv::{Seq, SessionId};

/// Maximum number of sessions that are being opened for [`Need::Write`]. Meanwhile, most uses
/// end, so a crowd of clients shares a few sessions.
const SHARED_OPENING_MAX: usize = 16;

/// Identifies a relay among those of its router.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RelayId(pub u64);

/// A session that one relay at a time uses. Invariant: the writes from `ack` up to `next` are
/// unanswered.
#[derive(Debug)]
pub(crate) struct PooledSession {
    pub(crate) session: SessionId,
    pub(crate) ack: Seq,
    pub(crate) next: Seq,
}

/// The purpose for which a relay needs a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// The session comes back soon.
    Write,
    /// The session stays with a blocking command for any time.
    Pop,
}

/// A relay's place among those that wait for a session. Writes come before pops.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ticket(Need, u64);

/// A request that the router must make.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Call {
    Open,
    KeepAlive(SessionId),
    Close(SessionId),
}

/// Invariant: no session is idle while a relay waits.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// All sessions: in use, granted or idle.
    open: BTreeSet<SessionId>,
    /// The latest released session comes last, and is used first.
    idle: Vec<PooledSession>,
    /// Number of sessions at the start of `idle` that weren't used since the last sweep.
    unused: usize,
    /// The waiting relays for each [`Need`], by the numbers of their tickets.
    waiting: [BTreeMap<u64, RelayId>; 2],
    /// Sessions that waiting relays haven't fetched yet, by the numbers of their tickets.
    granted: BTreeMap<u64, PooledSession>,
    next_ticket: u64,
    /// The relays that were granted a session since the router last took this list.
    pub(crate) woken: Vec<RelayId>,
    /// Calls other than [`Call::Open`] that are due.
    calls: BTreeSet<Call>,
}

impl Sessions {
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    /// Number of relays that wait for a session.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.iter().map(BTreeMap::len).sum()
    }

    /// Takes an idle session. Otherwise the relay waits, and is woken when it may
    /// [`fetch`](Self::fetch) one.
    pub(crate) fn acquire(&mut self, relay: RelayId, need: Need) -> Result<PooledSession, Ticket> {
        if let Some(pooled) = self.idle.pop() {
            self.unused = self.unused.min(self.idle.len());
            return Ok(pooled);
        }
        self.next_ticket += 1;
        self.waiting[need as usize].insert(self.next_ticket, relay);
        Err(Ticket(need, self.next_ticket))
    }

    pub(crate) fn fetch(&mut self, ticket: Ticket) -> Result<PooledSession, Ticket> {
        self.granted.remove(&ticket.1).ok_or(ticket)
    }

    /// Ends the wait of a relay that needs no session any more.
    pub(crate) fn withdraw(&mut self, ticket: Ticket) {
        match self.fetch(ticket) {
            Ok(pooled) => self.release(pooled),
            Err(Ticket(need, number)) => drop(self.waiting[need as usize].remove(&number)),
        }
    }

    /// Returns a session whose writes have all ended.
    pub(crate) fn release(&mut self, pooled: PooledSession) {
        if !self.open.contains(&pooled.session) {
            return;
        }
        match self.waiting.iter_mut().find_map(BTreeMap::pop_first) {
            Some((number, relay)) => {
                self.granted.insert(number, pooled);
                self.woken.push(relay);
            }
            None => self.idle.push(pooled),
        }
    }

    pub(crate) fn on_opened(&mut self, session: SessionId) {
        self.open.insert(session);
        self.release(PooledSession { session, ack: Seq(1), next: Seq(1) });
    }

    /// Forgets a session that has expired, and the idle ones, which have probably expired with it.
    pub(crate) fn forget(&mut self, session: SessionId) {
        for id in self.idle.drain(..).map(|pooled| pooled.session).chain([session]) {
            self.open.remove(&id);
        }
        self.unused = 0;
    }

    /// Takes the next call. `opening` counts the sessions that are being opened.
    pub(crate) fn next_call(&mut self, opening: usize, opening_max: usize) -> Option<Call> {
        let [writes, pops] = &self.waiting;
        if opening < opening_max.min(writes.len().min(SHARED_OPENING_MAX) + pops.len()) {
            return Some(Call::Open);
        }
        self.calls.pop_first()
    }

    pub(crate) fn on_call_failed(&mut self, call: Call) {
        if matches!(call, Call::KeepAlive(session) if self.open.contains(&session)) {
            self.calls.insert(call);
        }
    }

    pub(crate) fn close(&mut self, session: SessionId) {
        self.open.remove(&session);
        self.calls.insert(Call::Close(session));
    }

    /// Closes the sessions that nobody has used since the last sweep, and keeps the others alive.
    pub(crate) fn sweep(&mut self) {
        for PooledSession { session, .. } in self.idle.drain(..self.unused).collect::<Vec<_>>() {
            self.close(session);
        }
        self.unused = self.idle.len();
        self.calls.extend(self.open.iter().copied().map(Call::KeepAlive));
    }

    pub(crate) fn close_all(&mut self) {
        let due = self.calls.iter().copied().filter(|call| matches!(call, Call::Close(_)));
        let calls = due.chain(self.open.iter().copied().map(Call::Close)).collect();
        *self = Sessions { calls, ..Sessions::default() };
    }
}
