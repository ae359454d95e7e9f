//! Per-shard barriers, which make new connections wait for **abandoned writes**: writes whose
//! connection closed before their outcome was known.
//!
//! A client that times out typically closes its connection, opens another, performs its handshake
//! and retries the write. Without barriers, every attempt would leave a copy in flight, and a
//! delayed copy could overwrite a later write.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
    time::Duration,
};

use pontoon_kv::SessionId;

use crate::RelayId;

/// A kind of barrier, named for the requests that it holds back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Barrier {
    /// Holds all requests on open connections, so that a client can't finish its handshake and
    /// retry its write. Raised for the writes of clients that timed out, and while the shard is
    /// stalled.
    Requests,
    /// Holds writes on open connections. Raised for all abandoned writes.
    Writes,
    /// Holds writes on closed connections. Raised only for writes that have passed this barrier
    /// themselves, because strict ordering would limit clients that send and close to one write per
    /// commit.
    AbandonedWrites,
}

/// The time of an event and the relay that caused it, which is `None` for a shard stall.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamp(pub(crate) Duration, pub(crate) Option<RelayId>);

impl Stamp {
    /// The stamp of all the fences of a crashed predecessor, which precedes every connection.
    pub(crate) const INHERITED: Stamp = Stamp(Duration::ZERO, None);
    /// Stands for the predecessor's fences until their shards are known.
    pub(crate) const UNPLACED: Stamp = Stamp(Duration::from_nanos(1), None);
}

/// A shard's raised barriers and the relays waiting at them.
///
/// Invariant: a relay waits only for barriers raised before its first request, which rules out both
/// deadlock and starvation.
#[derive(Debug, Default)]
pub(crate) struct Barriers {
    raised: BTreeSet<(Barrier, Stamp)>,
    waiting: BTreeSet<(Barrier, Stamp)>,
    /// The **fences**: sessions being closed because a server may still hold a write that no relay
    /// is tracking. Each fence keeps all barriers raised. A shared session may have several.
    fences: BTreeMap<SessionId, Vec<Stamp>>,
    stall: Option<Stamp>,
    /// The closed relays that must lower their barriers as soon as a later write waits.
    yielding: BTreeSet<Stamp>,
    /// The relays whose wait has ended since the router last took this list.
    pub(crate) woken: Vec<RelayId>,
}

impl Barrier {
    pub(crate) const ALL: [Barrier; 3] = [Barrier::Requests, Barrier::Writes, Barrier::AbandonedWrites];
}

impl Barriers {
    pub(crate) fn raise(&mut self, barrier: Barrier, stamp: Stamp) {
        self.raised.insert((barrier, stamp));
    }

    pub(crate) fn lower(&mut self, barrier: Barrier, stamp: Stamp) {
        self.raised.remove(&(barrier, stamp));
        self.yielding.remove(&stamp);
        while let Some(&(awaited, opened)) = self.waiting.range((barrier, Stamp::default())..).next()
            && awaited == barrier
            && !self.holds(barrier, opened)
        {
            self.stop_waiting(barrier, opened);
            self.woken.extend(opened.1);
        }
    }

    pub(crate) fn raise_all(&mut self, stamp: Stamp) {
        for barrier in Barrier::ALL {
            self.raise(barrier, stamp);
        }
    }

    pub(crate) fn lower_all(&mut self, stamp: Stamp) {
        for barrier in Barrier::ALL {
            self.lower(barrier, stamp);
        }
    }

    /// Whether `barrier` holds back a relay whose first request arrived at `opened`.
    pub(crate) fn holds(&self, barrier: Barrier, opened: Stamp) -> bool {
        self.raised.range((barrier, Stamp::default())..(barrier, opened)).next().is_some()
    }

    pub(crate) fn has_writer_after(&self, closed: Stamp) -> bool {
        let first_after = |barrier| self.waiting.range((Excluded((barrier, closed)), Unbounded)).next();
        [Barrier::Writes, Barrier::AbandonedWrites]
            .into_iter()
            .filter_map(first_after)
            .any(|(_, opened)| closed < *opened)
    }

    pub(crate) fn wake_at_next_writer(&mut self, closed: Stamp) {
        self.yielding.insert(closed);
    }

    /// Number of closed connections whose writes are undecided.
    pub(crate) fn len(&self) -> usize {
        self.raised.iter().filter(|(barrier, _)| *barrier == Barrier::Writes).count()
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn wait(&mut self, barrier: Barrier, opened: Stamp) {
        self.waiting.insert((barrier, opened));
        if barrier != Barrier::Requests {
            self.woken.extend(self.yielding.extract_if(..opened, |_| true).filter_map(|closed| closed.1));
        }
    }

    pub(crate) fn stop_waiting(&mut self, barrier: Barrier, opened: Stamp) {
        self.waiting.remove(&(barrier, opened));
    }

    pub(crate) fn set_stalled(&mut self, is_stalled: bool, now: Duration) {
        if is_stalled {
            let stamp = *self.stall.get_or_insert(Stamp(now, None));
            self.raise(Barrier::Requests, stamp);
        } else if let Some(stamp) = self.stall.take() {
            self.lower(Barrier::Requests, stamp);
        }
    }

    pub(crate) fn begin_fence(&mut self, session: SessionId, closed: Stamp) {
        self.fences.entry(session).or_default().push(closed);
        self.raise_all(closed);
    }

    pub(crate) fn has_fences(&self) -> bool {
        !self.fences.is_empty()
    }

    pub(crate) fn is_fencing(&self, session: SessionId) -> bool {
        self.fences.contains_key(&session)
    }

    /// Records that the shard executes no further write of this session.
    pub(crate) fn on_session_closed(&mut self, session: SessionId) {
        for closed in self.fences.remove(&session).unwrap_or_default() {
            if closed != Stamp::INHERITED || !self.fences.values().any(|others| others.contains(&closed)) {
                self.lower_all(closed);
            }
        }
    }
}
