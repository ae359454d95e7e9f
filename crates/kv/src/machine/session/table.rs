//! All sessions of a group.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use super::{Client, Kind, Recorded, Server, Session, Verdict};
use crate::{
    ClusterTime, Limits, Outcome, Reader, Refusal, Seq, SessionId, SessionKind, StoreError, WriteId,
    WriteKind,
    codec::Encoding,
    data::{overlay::Overlay, record::Chunked},
    exec::blocking::Miss,
    store::{
        layout::{SESSION, damaged, session_key},
        try_scan,
    },
};

/// The outcome for a session that isn't open, or has the other kind.
const UNKNOWN: Outcome = Outcome::Refused(Refusal::SessionUnknown);

/// The open sessions.
///
/// - `by_active` has (active, id) of each session in `by_id`.
/// - `dirty` has all sessions that are marked as dirty. Between batches there are none, and the
///   store has the same sessions as `by_id`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Sessions {
    by_id: BTreeMap<SessionId, Session>,
    by_active: BTreeSet<(ClusterTime, SessionId)>,
    /// Number of the sessions that belong to clients.
    clients: usize,
    /// Sessions to write with the batch. Some may have been removed since.
    dirty: Vec<SessionId>,
    /// Number and cost of the recorded replies of all sessions.
    replies: Replies,
}

/// Number and cost of recorded replies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Replies {
    count: usize,
    cost: u64,
}

/// Limits for the recorded replies of all sessions together. They bound the memory, about 200 bytes
/// for each reply, and the work of a single log entry if all sessions expire at once.
const REPLIES_MAX: Replies = Replies { count: 1 << 20, cost: 1 << 20 };

/// A request in a server's session, at the session time `now`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Use {
    pub(crate) session: SessionId,
    pub(crate) seq: Seq,
    pub(crate) ack: Seq,
    pub(crate) now: ClusterTime,
}

impl Sessions {
    pub(crate) fn load(reader: &dyn Reader) -> Result<Sessions, StoreError> {
        let mut sessions = Sessions::default();
        try_scan(reader, &[SESSION], &[SESSION + 1], |key, record| {
            let id = <[u8; 8]>::try_from(&key[1..])
                .map_err(|_| damaged("a session's key", "it is not 9 bytes long"))?;
            let id = SessionId(u64::from_be_bytes(id));
            let session = Session::decode(record).map_err(|error| damaged("a session record", error))?;
            sessions.by_active.insert((session.active, id));
            sessions.count(Replies::default(), session.replies());
            sessions.clients += usize::from(session.is(SessionKind::Client));
            sessions.by_id.insert(id, session);
            Ok(())
        })?;
        Ok(sessions)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Each session's id and kind, and the lowest seq that it may still execute.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionId, SessionKind, Seq)> {
        self.by_id.iter().map(|(id, session)| match &session.kind {
            Kind::Client(client) => (*id, SessionKind::Client, client.floor),
            Kind::Server(server) => (*id, SessionKind::Server, server.next),
        })
    }

    pub(crate) fn chunked_replies(&self) -> impl Iterator<Item = Chunked> {
        let records = self.by_id.values().flat_map(|session| match &session.kind {
            Kind::Client(client) => client.records.iter(),
            Kind::Server(_) => Default::default(),
        });
        records.filter_map(|record| match &record.reply {
            Recorded::Chunked(chunked) => Some(**chunked),
            _ => None,
        })
    }

    pub(crate) fn open(
        &mut self,
        id: SessionId,
        kind: SessionKind,
        now: ClusterTime,
        limits: &Limits,
    ) -> Outcome {
        // A server without a session can't serve plain Redis clients, so it has no limit. Then the
        // sessions that its crashes leave must not take the room of clients.
        if kind == SessionKind::Client && self.clients >= limits.sessions_max as usize {
            return Outcome::Refused(Refusal::TooManySessions);
        }
        let Entry::Vacant(place) = self.by_id.entry(id) else {
            return Outcome::Refused(Refusal::SessionExists);
        };
        self.clients += usize::from(kind == SessionKind::Client);
        let kind = match kind {
            SessionKind::Client => Kind::Client(Client::new(limits.session_window)),
            SessionKind::Server => Kind::Server(Server::new()),
        };
        place.insert(Session { active: now, dirty: true, kind });
        self.by_active.insert((now, id));
        self.dirty.push(id);
        Outcome::Opened(id)
    }

    /// Marks a session of this kind as active.
    pub(crate) fn keep_alive(&mut self, id: SessionId, kind: SessionKind, now: ClusterTime) -> Outcome {
        let Some(session) = self.by_id.get_mut(&id).filter(|session| session.is(kind)) else {
            return UNKNOWN;
        };
        touch(id, session, now, &mut self.by_active, &mut self.dirty);
        if let Kind::Client(client) = &mut session.kind {
            // A client that only keeps its session alive is idle, so its session can give back
            // memory.
            client.shrink();
        }
        Outcome::Done
    }

    pub(crate) fn close(&mut self, id: SessionId, kind: SessionKind, state: &mut Overlay<'_>) -> Outcome {
        let Some(session) = self.by_id.get(&id).filter(|session| session.is(kind)) else { return UNKNOWN };
        self.by_active.remove(&(session.active, id));
        self.remove(id, state);
        Outcome::Done
    }

    /// Removes the sessions that have been idle for `ttl_ms` or longer.
    pub(crate) fn expire(&mut self, now: ClusterTime, ttl_ms: u64, state: &mut Overlay<'_>) {
        while let Some(&(active, id)) = self.by_active.first()
            && active.0.saturating_add(ttl_ms) <= now.0
        {
            self.by_active.pop_first();
            self.remove(id, state);
        }
    }

    /// Processes a write in a client's session. Calls `execute` if the write is new, and it's its
    /// turn.
    pub(crate) fn with_id<'s>(
        &mut self,
        write_id: WriteId,
        now: ClusterTime,
        state: &mut Overlay<'s>,
        execute: impl FnOnce(&mut Overlay<'s>) -> Result<Outcome, StoreError>,
    ) -> Result<Outcome, StoreError> {
        let refuse = |refusal| Ok(Outcome::IdRefused(refusal));
        let Some(session) = self.by_id.get_mut(&write_id.session) else {
            return refuse(Refusal::SessionUnknown);
        };
        let before = session.replies();
        let Kind::Client(client) = &mut session.kind else { return refuse(Refusal::SessionUnknown) };
        if let Err(refusal) = client.check_order(write_id) {
            return refuse(refusal);
        }
        let mut changed = false;
        let outcome = match client.judge(write_id.seq, write_id.ack) {
            Verdict::Refused(refusal) => return refuse(refusal),
            Verdict::Recorded(recorded) => Outcome::Reply(recorded.reply(state)?),
            // Above the limit for all sessions, each session may still record one reply.
            Verdict::Execute
                if self.replies.exceed(REPLIES_MAX) && write_id.seq > client.floor.max(write_id.ack) =>
            {
                return refuse(Refusal::OutsideWindow);
            }
            Verdict::Execute => {
                let outcome = execute(state)?;
                let is_attempt = matches!(write_id.kind, WriteKind::Attempt { .. });
                match &outcome {
                    Outcome::Reply(_) | Outcome::IdRefused(Refusal::Deferred)
                        if write_id.seq < write_id.ack => {}
                    Outcome::Reply(reply) if is_attempt && Miss::of(reply).is_some() => {}
                    Outcome::Reply(reply) => client.record(write_id.seq, Recorded::keep(reply, state)),
                    Outcome::IdRefused(Refusal::Deferred) => client.record(write_id.seq, Recorded::Deferred),
                    _ => return Ok(outcome),
                }
                changed = true;
                outcome
            }
        };
        changed |= client.acknowledge(write_id.ack, state);
        if changed {
            mark(write_id.session, &mut session.dirty, &mut self.dirty);
        }
        touch(write_id.session, session, now, &mut self.by_active, &mut self.dirty);
        let after = session.replies();
        self.count(before, after);
        Ok(outcome)
    }

    /// Whether a server's session would execute this request now.
    pub(crate) fn is_next(&self, id: SessionId, seq: Seq, ack: Seq) -> bool {
        let kind = self.by_id.get(&id).map(|session| &session.kind);
        matches!(kind, Some(Kind::Server(server)) if server.next.max(ack) == seq)
    }

    /// Counts a request in a server's session as executed, if it's the next one in order.
    pub(crate) fn server(&mut self, request: Use, attempt: u32) -> Result<(), Refusal> {
        let Some(session) = self.by_id.get_mut(&request.session) else { return Err(Refusal::SessionUnknown) };
        let Kind::Server(server) = &mut session.kind else { return Err(Refusal::SessionUnknown) };
        let (verdict, rose) = server.judge(request.seq, request.ack, attempt);
        if rose {
            mark(request.session, &mut session.dirty, &mut self.dirty);
        }
        touch(request.session, session, request.now, &mut self.by_active, &mut self.dirty);
        verdict
    }

    /// Adds the records of all changed sessions to the batch.
    pub(crate) fn write_changed(&mut self, state: &mut Overlay<'_>) {
        for id in self.dirty.drain(..) {
            if let Some(session) = self.by_id.get_mut(&id) {
                session.dirty = false;
                state.put(session_key(id), Some(session.encode()));
            }
        }
    }

    /// Removes a session that is no longer in `by_active`, together with its replies.
    fn remove(&mut self, id: SessionId, state: &mut Overlay<'_>) {
        let session = self.by_id.remove(&id).expect("a session in the order of expiry is open");
        self.count(session.replies(), Replies::default());
        if let Kind::Client(client) = session.kind {
            self.clients -= 1;
            for record in client.records {
                if let Recorded::Chunked(chunked) = record.reply {
                    state.discard_chunks(&chunked);
                }
            }
        }
        state.put(session_key(id), None);
    }

    /// Updates the totals of all sessions after the replies of one session have changed from
    /// `before` to `now`.
    fn count(&mut self, before: Replies, now: Replies) {
        self.replies.count = self.replies.count + now.count - before.count;
        self.replies.cost = self.replies.cost + now.cost - before.cost;
    }
}

impl Session {
    fn replies(&self) -> Replies {
        match &self.kind {
            Kind::Client(client) => {
                Replies { count: client.records.len(), cost: u64::from(client.reply_cost) }
            }
            Kind::Server(_) => Replies::default(),
        }
    }
}

impl Replies {
    fn exceed(self, max: Replies) -> bool {
        self.count >= max.count || self.cost >= max.cost
    }
}

fn touch(
    id: SessionId,
    session: &mut Session,
    now: ClusterTime,
    by_active: &mut BTreeSet<(ClusterTime, SessionId)>,
    dirty: &mut Vec<SessionId>,
) {
    assert!(session.active <= now, "the cluster clock went back from {} to {now}", session.active);
    if session.active < now {
        by_active.remove(&(session.active, id));
        by_active.insert((now, id));
        session.active = now;
        mark(id, &mut session.dirty, dirty);
    }
}

fn mark(id: SessionId, dirty: &mut bool, list: &mut Vec<SessionId>) {
    if !*dirty {
        *dirty = true;
        list.push(id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Reply;
    use crate::{Index, MemStore, data::databases::Databases, store::arena::Arena};

    const NOW: ClusterTime = ClusterTime(1);
    const ID: SessionId = SessionId(1);

    fn with_one_session() -> Sessions {
        let mut sessions = Sessions::default();
        sessions.open(ID, SessionKind::Client, NOW, &Limits::default());
        sessions
    }

    fn once(sessions: &mut Sessions, seq: u64, ack: u64) -> Outcome {
        let (store, mut arena) = (MemStore::new(), Arena::default());
        let mut state = Overlay::new(&store, Index(0), Databases::default(), &mut arena);
        let write_id = WriteId { session: ID, seq: Seq(seq), ack: Seq(ack), kind: WriteKind::Unordered };
        sessions.with_id(write_id, NOW, &mut state, |_| Ok(Outcome::Reply(Reply::Ok))).expect("memory works")
    }

    fn recorded(sessions: &Sessions, id: SessionId) -> (usize, usize) {
        match &sessions.by_id[&id].kind {
            Kind::Client(client) => (client.records.len(), client.records.capacity()),
            Kind::Server(_) => panic!("not a client's session"),
        }
    }

    #[test]
    fn an_idle_session_holds_no_memory_but_for_what_it_must_remember() {
        let mut sessions = with_one_session();
        assert_eq!(recorded(&sessions, ID), (0, 0));
        once(&mut sessions, 1, 1);
        assert_eq!(recorded(&sessions, ID), (1, 1));
        for seq in 2..=200 {
            once(&mut sessions, seq, 1);
        }
        once(&mut sessions, 201, 201);
        sessions.keep_alive(ID, SessionKind::Client, NOW);
        assert_eq!(recorded(&sessions, ID), (1, 1));
    }

    #[test]
    fn above_the_limit_each_session_keeps_one_reply() {
        let mut sessions = with_one_session();
        sessions.replies = REPLIES_MAX;
        assert_eq!(once(&mut sessions, 2, 1), Outcome::IdRefused(Refusal::OutsideWindow));
        assert_eq!(once(&mut sessions, 1, 1), Outcome::Reply(Reply::Ok));
        assert_eq!(once(&mut sessions, 2, 2), Outcome::Reply(Reply::Ok));
    }
}
