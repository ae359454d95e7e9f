//! A relay's use of a session.

use std::mem;

use pontoon_kv::{Seq, SessionId};

use crate::{
    Router,
    sessions::{Lease, Need, RelayId, Ticket},
};

#[derive(Debug, Default)]
pub(super) enum Session {
    #[default]
    None,
    /// A write waits for a session.
    Wanted(Ticket),
    /// The session goes back once all its writes are answered.
    Leased(Lease),
    /// A write has ended as unknown. Only this session keeps it from overtaking a later one.
    Kept(Lease),
}

impl Session {
    pub(super) fn has_writes_in_flight(&self) -> bool {
        matches!(self, Session::Leased(lease) | Session::Kept(lease) if lease.ack < lease.next)
    }

    /// Returns the session, the number and the acknowledgement for a write that may have a number
    /// already. `None`: the write must wait for a session, or for room in its window.
    pub(super) fn number(
        &mut self,
        known: Option<Seq>,
        (relay, need): (RelayId, Need),
        router: &mut Router,
    ) -> Option<(SessionId, Seq, Seq)> {
        match *self {
            Session::None => {
                *self = router.sessions.lease(relay, need).map_or_else(Session::Wanted, Session::Leased);
                if matches!(self, Session::Wanted(_)) {
                    router.on_session_wanted();
                }
            }
            Session::Wanted(ticket) => {
                *self = router.sessions.fetch(ticket).map_or_else(Session::Wanted, Session::Leased)
            }
            Session::Leased(_) | Session::Kept(_) => {}
        }
        let Lease { session, ack, next } = self.lease()?;
        let seq = known.unwrap_or(*next);
        if seq.0 >= ack.0 + router.window {
            return None;
        }
        next.0 = next.0.max(seq.0 + 1);
        Some((*session, seq, *ack))
    }

    /// Records that the requests up to this number have ended.
    pub(super) fn acknowledge(&mut self, seq: Option<Seq>) {
        if let (Some(lease), Some(seq)) = (self.lease(), seq) {
            lease.ack = Seq(seq.0 + 1);
        }
    }

    /// Records that all requests have ended.
    pub(super) fn acknowledge_all(&mut self) {
        if let Some(lease) = self.lease() {
            lease.ack = lease.next;
        }
    }

    pub(super) fn keep(&mut self) {
        *self = match mem::take(self) {
            Session::Leased(lease) => Session::Kept(lease),
            other => other,
        };
    }

    pub(super) fn on_expired(&mut self, router: &mut Router) {
        if let Some(lease) = self.lease() {
            router.sessions.forget(lease.session);
            *self = Session::None;
        }
    }

    /// Gives up the session, or the wait for one.
    pub(super) fn end(&mut self, router: &mut Router) {
        match mem::take(self) {
            Session::None => {}
            Session::Wanted(ticket) => router.sessions.withdraw(ticket),
            Session::Leased(lease) | Session::Kept(lease) => router.sessions.release(lease),
        }
    }

    fn lease(&mut self) -> Option<&mut Lease> {
        if let Session::Leased(lease) | Session::Kept(lease) = self { Some(lease) } else { None }
    }
}
