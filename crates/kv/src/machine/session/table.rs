//! The session table of a Raft group.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use super::{
    Client, Decision, Kind, Recorded, Server, Session,
    shares::{Held, Shares},
};
use crate::{
    ClusterTime, Command, Limits, Members, Outcome, Reader, Refusal, Reply, Seq, SessionId, SessionKind,
    StoreError, WriteId, WriteKind,
    codec::Encoding,
    commands::requeue::Pop,
    data::{overlay::Overlay, record::Chunked},
    exec::{acl::Users, blocking::Miss},
    store::{
        layout::{SESSION, corrupt, session_key},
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
    /// Sessions to write with the batch. Some may have been removed since.
    dirty: Vec<SessionId>,
    shares: Shares,
}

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
                .map_err(|_| corrupt("a session's key", "it is not 9 bytes long"))?;
            let id = SessionId(u64::from_be_bytes(id));
            let session = Session::decode(record).map_err(|error| corrupt("a session record", error))?;
            sessions.by_active.insert((session.active, id));
            if let Kind::Client(client) = &session.kind {
                sessions.shares.replace(client.owner, Held::NOTHING, Held::session(session.is_inherited));
                sessions.shares.replace(client.user(), Held::NOTHING, client.replies());
            }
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
            Kind::Client(client) => (*id, client.kind(), client.floor),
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
        if let SessionKind::Client(owner) = kind
            && !self.shares.may_open(owner.user, limits.sessions_max)
        {
            return Outcome::Refused(Refusal::TooManySessions);
        }
        let Entry::Vacant(place) = self.by_id.entry(id) else {
            return Outcome::Refused(Refusal::SessionExists);
        };
        let kind = match kind {
            SessionKind::Client(owner) => {
                self.shares.replace(owner.user, Held::NOTHING, Held::session(false));
                Kind::Client(Client::new(owner, limits.session_window))
            }
            SessionKind::Server => Kind::Server(Server::new()),
        };
        place.insert(Session { active: now, dirty: true, is_inherited: false, kind });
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
        let may_close = |session: &&Session| kind == SessionKind::Server || session.is(kind);
        let Some(session) = self.by_id.get(&id).filter(may_close) else { return UNKNOWN };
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

    /// Closes the sessions whose owners have been deleted.
    pub(crate) fn close_orphans(&mut self, users: &Users, state: &mut Overlay<'_>) {
        let known: BTreeSet<_> = users.iter().map(|user| user.principal()).collect();
        if self.shares.owners().all(|owner| known.contains(&owner)) {
            return;
        }
        let is_orphan = |kind| matches!(kind, SessionKind::Client(owner) if !known.contains(&owner.user));
        for (id, kind, _) in self.iter().filter(|(_, kind, _)| is_orphan(*kind)).collect::<Vec<_>>() {
            self.close(id, kind, state);
        }
    }

    /// Closes the sessions that a new shard doesn't need, and marks the others as inherited.
    #[cold]
    pub(crate) fn inherit(&mut self, shard: &Members, state: &mut Overlay<'_>) {
        let owns = |command: &Command| {
            command.slots(shard.pins, shard.limits.level).any(|slot| shard.slots.contains(slot))
        };
        let mut unneeded = Vec::new();
        for (id, session) in &mut self.by_id {
            match &session.kind {
                Kind::Client(client) if client.is_needed_after_split(owns) => {
                    self.shares.replace(
                        client.owner,
                        Held::session(session.is_inherited),
                        Held::session(true),
                    );
                    session.is_inherited = true;
                    mark(*id, &mut session.dirty, &mut self.dirty);
                }
                _ => unneeded.push(*id),
            }
        }
        for id in unneeded {
            self.close(id, SessionKind::Server, state);
        }
    }

    /// Whether the sender is within its share of stored replies under the full-disk limit.
    pub(crate) fn has_room_on_full_disks(&self, write_id: WriteId) -> bool {
        self.shares.may_store(write_id.sender.user, true)
    }

    /// Finds the pop that a [requeue](WriteKind::Requeue) undoes, and its recorded reply.
    pub(crate) fn pop_before(
        &self,
        requeue: WriteId,
        reader: &dyn Reader,
    ) -> Result<Option<(Pop, Reply)>, StoreError> {
        if let Some(Session { kind: Kind::Client(client), .. }) = self.by_id.get(&requeue.session)
            && client.authorize(requeue).is_ok()
            && let Some(pop) = client.loan.as_ref().and_then(|loan| loan.pop.clone())
            && let Some(last) = client.records.back()
            && last.seq.0.checked_add(1) == Some(requeue.seq.0)
        {
            return Ok(Some((pop, last.reply.reply(reader)?)));
        }
        Ok(None)
    }

    /// Processes a write in a client session. Calls `execute` if the write is new and in order.
    pub(crate) fn with_id<'s>(
        &mut self,
        write_id: WriteId,
        command: &Command,
        now: ClusterTime,
        state: &mut Overlay<'s>,
        execute: impl FnOnce(&mut Overlay<'s>) -> Result<Outcome, StoreError>,
    ) -> Result<Outcome, StoreError> {
        let refuse = |refusal| Ok(Outcome::IdRefused(refusal));
        let Some(session) = self.by_id.get_mut(&write_id.session) else {
            return refuse(Refusal::SessionUnknown);
        };
        let Kind::Client(client) = &mut session.kind else { return refuse(Refusal::SessionUnknown) };
        if let Err(refusal) = client.authorize(write_id).and_then(|()| client.check_order(write_id)) {
            return refuse(refusal);
        }
        let user = client.user();
        let before = client.replies();
        let mut changed = false;
        let outcome = match client.judge(write_id.seq, write_id.ack) {
            Decision::Refused(refusal) => return refuse(refusal),
            Decision::Recorded(recorded) => Outcome::Reply(recorded.reply(state)?),
            // Beyond its user's share, each session may still record one reply.
            Decision::Execute
                if write_id.seq > client.floor.max(write_id.ack)
                    && !self.shares.may_store(write_id.sender.user, state.entry.disks_full()) =>
            {
                return refuse(Refusal::OutsideWindow);
            }
            Decision::Execute => {
                let outcome = execute(state)?;
                let is_attempt = matches!(write_id.kind, WriteKind::Attempt { .. });
                match &outcome {
                    Outcome::Reply(_) | Outcome::IdRefused(Refusal::Deferred)
                        if write_id.seq < write_id.ack => {}
                    Outcome::Reply(reply) if is_attempt && Miss::of(reply).is_some() => {}
                    Outcome::Reply(reply) => {
                        let inline_bytes_max = client.inline_bytes_max(write_id.ack, state.level);
                        client.record(write_id.seq, Recorded::keep(reply, inline_bytes_max, state));
                    }
                    Outcome::IdRefused(Refusal::Deferred) => client.record(write_id.seq, Recorded::Deferred),
                    _ => return Ok(outcome),
                }
                if let Some(loan) = &mut client.loan {
                    let is_last = || client.records.back().is_some_and(|last| last.seq == write_id.seq);
                    loan.pop = match write_id.kind {
                        WriteKind::Attempt { .. } if is_last() => Pop::of_attempt(command),
                        WriteKind::Ordered { .. } => Pop::of_write(command)
                            .filter(|_| state.level.rules().requeues_non_blocking_pops && is_last()),
                        _ => None,
                    };
                    loan.borrower = write_id.sender.user;
                }
                changed = true;
                outcome
            }
        };
        changed |= client.acknowledge(write_id.ack, state);
        if user == client.user() {
            self.shares.replace(user, before, client.replies());
        } else {
            self.shares.replace(user, before, Held::NOTHING);
            self.shares.replace(client.user(), Held::NOTHING, client.replies());
        }
        if changed {
            mark(write_id.session, &mut session.dirty, &mut self.dirty);
        }
        touch(write_id.session, session, now, &mut self.by_active, &mut self.dirty);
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
        let (decision, rose) = server.judge(request.seq, request.ack, attempt);
        if rose {
            mark(request.session, &mut session.dirty, &mut self.dirty);
        }
        touch(request.session, session, request.now, &mut self.by_active, &mut self.dirty);
        decision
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
        if let Kind::Client(client) = session.kind {
            self.shares.replace(client.owner, Held::session(session.is_inherited), Held::NOTHING);
            self.shares.replace(client.user(), client.replies(), Held::NOTHING);
            for record in client.records {
                if let Recorded::Chunked(chunked) = record.reply {
                    state.discard_chunks(&chunked);
                }
            }
        }
        state.put(session_key(id), None);
    }
}

impl Client {
    fn replies(&self) -> Held {
        Held { replies: self.records.len() as u64, reply_cost: self.reply_cost.into(), ..Held::NOTHING }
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
    use crate::{Index, MemStore, data::databases::Databases, store::arena::Arena};
    use crate::{Principal, session::shares::REPLIES_MAX};

    const NOW: ClusterTime = ClusterTime(1);
    const ID: SessionId = SessionId(1);

    fn with_one_session() -> Sessions {
        let mut sessions = Sessions::default();
        sessions.open(ID, SessionKind::Client(Default::default()), NOW, &Limits::default());
        sessions
    }

    fn once(sessions: &mut Sessions, seq: u64, ack: u64) -> Outcome {
        let store = MemStore::new();
        let mut arena = Arena::default();
        let mut state = Overlay::new(&store, Index(0), Databases::default(), &mut arena);
        let write_id = WriteId {
            session: ID,
            seq: Seq(seq),
            ack: Seq(ack),
            kind: WriteKind::Unordered,
            sender: Default::default(),
        };
        sessions
            .with_id(write_id, &Command::barrier(), NOW, &mut state, |_| Ok(Outcome::Reply(Reply::Ok)))
            .expect("memory works")
    }

    fn recorded(sessions: &Sessions, id: SessionId) -> (usize, usize) {
        match &sessions.by_id[&id].kind {
            Kind::Client(client) => (client.records.len(), client.records.capacity()),
            Kind::Server(_) => panic!("not a client's session"),
        }
    }

    #[test]
    fn an_idle_session_holds_no_spare_memory() {
        let mut sessions = with_one_session();
        assert_eq!(recorded(&sessions, ID), (0, 0));
        once(&mut sessions, 1, 1);
        assert_eq!(recorded(&sessions, ID), (1, 1));
        for seq in 2..=200 {
            once(&mut sessions, seq, 1);
        }
        once(&mut sessions, 201, 201);
        sessions.keep_alive(ID, SessionKind::Client(Default::default()), NOW);
        assert_eq!(recorded(&sessions, ID), (1, 1));
    }

    #[test]
    fn above_the_limit_each_session_keeps_one_reply() {
        let mut sessions = with_one_session();
        let all = Held { replies: 2 * REPLIES_MAX, ..Held::NOTHING };
        sessions.shares.replace(Principal::default(), Held::NOTHING, all);
        assert!(sessions.shares.may_store(Principal(1), false), "other users still have room");
        assert_eq!(once(&mut sessions, 2, 1), Outcome::IdRefused(Refusal::OutsideWindow));
        assert_eq!(once(&mut sessions, 1, 1), Outcome::Reply(Reply::Ok));
        assert_eq!(once(&mut sessions, 2, 2), Outcome::Reply(Reply::Ok));
    }
}
