//! The pool of sessions. A relay leases one only while it has writes in flight, so the number of
//! sessions follows that of concurrent writers, not that of connections.

use std::collections::BTreeSet;

use pontoon_kv::{Seq, SessionId};

/// Maximum number of sessions that are being opened. Meanwhile, most leases end, so a crowd of
/// clients shares a few sessions.
const OPENING_MAX: usize = 16;

/// The use of a session by one relay. Invariant: the writes from `ack` up to `next` are unanswered.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) session: SessionId,
    pub(crate) ack: Seq,
    pub(crate) next: Seq,
}

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// All sessions, leased or idle.
    open: BTreeSet<SessionId>,
    /// The latest released session comes last, and is leased first.
    idle: Vec<Lease>,
    /// Number of sessions at the start of `idle` that weren't leased since the last sweep.
    unused: usize,
    /// Number of sessions that the monitor must open.
    wanted: usize,
    opening: usize,
}

impl Sessions {
    /// Takes a session. If none is idle, the monitor will open one.
    pub(crate) fn lease(&mut self) -> Option<Lease> {
        let lease = self.idle.pop();
        self.unused = self.unused.min(self.idle.len());
        self.wanted += usize::from(lease.is_none() && self.wanted + self.opening < OPENING_MAX);
        lease
    }

    /// Returns a session. Its next write makes sure that no unanswered one is executed afterward.
    pub(crate) fn release(&mut self, lease: Lease) {
        if self.open.contains(&lease.session) {
            self.idle.push(Lease { ack: lease.next, ..lease });
        }
    }

    /// Forgets a session that has expired, and the idle ones, which have probably expired with it.
    pub(crate) fn forget(&mut self, session: SessionId) {
        for id in self.idle.drain(..).map(|lease| lease.session).chain([session]) {
            self.open.remove(&id);
        }
        self.unused = 0;
    }

    pub(crate) fn are_wanted(&self) -> bool {
        self.wanted > 0
    }

    /// Returns the number of sessions to open now.
    pub(crate) fn start_opening(&mut self) -> usize {
        self.opening += self.wanted;
        std::mem::take(&mut self.wanted)
    }

    /// Records the end of an attempt to open a session.
    pub(crate) fn on_opened(&mut self, session: Option<SessionId>) {
        self.opening -= 1;
        self.open.extend(session);
        self.idle.extend(session.map(|session| Lease { session, ack: Seq(1), next: Seq(1) }));
    }

    /// Returns the sessions to close, because nobody has used them since the last call, and the
    /// sessions to keep alive.
    pub(crate) fn sweep(&mut self) -> [Vec<SessionId>; 2] {
        let unused: Vec<SessionId> = self.idle.drain(..self.unused).map(|lease| lease.session).collect();
        for session in &unused {
            self.open.remove(session);
        }
        self.unused = self.idle.len();
        [unused, self.open.iter().copied().collect()]
    }

    /// Returns all sessions, to be closed.
    pub(crate) fn take_all(&mut self) -> BTreeSet<SessionId> {
        (self.idle, self.unused) = (Vec::new(), 0);
        std::mem::take(&mut self.open)
    }
}
