//! A naive model of sessions, which keeps every reply. The model of the commands is in the swarm.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    Change, Command, CommandError, Credentials, Entry, Limits, Outcome, Principal, Proposal, Refusal, Reply,
    SessionId, SessionKind, WriteId, WriteKind, blocking::Miss,
};

/// The expected behavior of the machine.
#[derive(Debug, Default)]
pub(super) struct SessionModel {
    limits: Limits,
    values: BTreeMap<Bytes, Bytes>,
    sessions: BTreeMap<SessionId, Session>,
    clock: u64,
    /// Total size of the values in the replies to the current log entry, in bytes.
    entry_reply_bytes: u64,
}

#[derive(Debug)]
struct Session {
    kind: SessionKind,
    window: u64,
    active: u64,
    floor: u64,
    replies: BTreeMap<u64, (Principal, Reply)>,
}

impl SessionModel {
    pub(super) fn sessions(&self) -> usize {
        self.sessions.len()
    }

    pub(super) fn apply(&mut self, entry: &Entry, proposals: &[Proposal]) -> Vec<Outcome> {
        self.clock = self.clock.max(entry.clock.0);
        let clock = self.clock;
        let ttl = self.limits.session_ttl_ms;
        self.sessions.retain(|_, session| session.active + ttl > clock);
        self.entry_reply_bytes = 0;
        (0..)
            .zip(proposals)
            .map(|(position, proposal)| {
                let outcome = self.proposal(entry.index.0 << 16 | position, proposal);
                if let Outcome::Reply(reply) = &outcome {
                    self.entry_reply_bytes += reply.value_bytes();
                }
                outcome
            })
            .collect()
    }

    fn proposal(&mut self, id: u64, proposal: &Proposal) -> Outcome {
        let clock = self.clock;
        let full = self.entry_reply_bytes > u64::from(self.limits.reply_bytes_max);
        let named = match proposal {
            Proposal::Server { attempt, .. } if full => {
                return Outcome::Refused(Refusal::Gap { attempt: *attempt });
            }
            Proposal::Open { kind, random, .. } => {
                let id = random ^ id;
                let owners = || self.sessions.values().filter_map(|session| owner(session.kind));
                let free = (self.limits.sessions_max as usize).saturating_sub(owners().count());
                if owner(*kind).is_some_and(|user| owners().filter(|own| *own == user).count() >= 15 * free) {
                    return Outcome::Refused(Refusal::TooManySessions);
                }
                if self.sessions.contains_key(&SessionId(id)) {
                    return Outcome::Refused(Refusal::SessionExists);
                }
                let window = self.limits.session_window.into();
                let session =
                    Session { kind: *kind, window, active: clock, floor: 1, replies: BTreeMap::new() };
                self.sessions.insert(SessionId(id), session);
                return Outcome::Opened(SessionId(id));
            }
            Proposal::KeepAlive { session, kind, .. } | Proposal::Close { session, kind, .. } => {
                (session, *kind)
            }
            Proposal::Server { session, .. } => (session, SessionKind::Server),
            Proposal::Admin { change: Change::Set { settings }, .. } => {
                let mut limits = self.limits;
                for (name, text) in settings {
                    match limits.with(name, text) {
                        Some(changed) => limits = changed,
                        None => return Outcome::Refused(Refusal::Setting),
                    }
                }
                self.limits = limits;
                return Outcome::Done;
            }
            Proposal::Admin { change, .. } => unreachable!("the log changes no members: {change:?}"),
        };
        let closes_any = matches!(proposal, Proposal::Close { kind: SessionKind::Server, .. });
        let found = self
            .sessions
            .get_mut(named.0)
            .filter(|session| closes_any || owner(session.kind) == owner(named.1));
        let Some(session) = found else { return Outcome::Refused(Refusal::SessionUnknown) };
        session.active = clock;
        match proposal {
            Proposal::Open { .. } | Proposal::Admin { .. } => unreachable!("answered above"),
            Proposal::KeepAlive { .. } => Outcome::Done,
            Proposal::Close { session, .. } => {
                self.sessions.remove(session);
                Outcome::Done
            }
            Proposal::Server { seq, ack, attempt, write_id, command, .. } => {
                session.floor = session.floor.max(ack.0);
                if seq.0 < session.floor || seq.0 == u64::MAX {
                    Outcome::Refused(Refusal::Stale)
                } else if seq.0 > session.floor {
                    Outcome::Refused(Refusal::Gap { attempt: *attempt })
                } else {
                    session.floor += 1;
                    match write_id {
                        None => Outcome::Reply(self.execute(command)),
                        Some(write_id) => self.with_id(*write_id, command),
                    }
                }
            }
        }
    }

    fn with_id(&mut self, write_id: WriteId, command: &Command) -> Outcome {
        let WriteId { session: id, seq, ack, kind, sender } = write_id;
        let admits = |session: &&Session| match session.kind {
            SessionKind::Client(Credentials { user, grant: None }) => user == sender.user,
            SessionKind::Client(Credentials { grant, .. }) => grant == sender.grant,
            SessionKind::Server => false,
        };
        let session = self.sessions.get(&id).filter(admits);
        let Some(&Session { ref replies, floor, window, .. }) = session else {
            return Outcome::IdRefused(Refusal::SessionUnknown);
        };
        let has_foreign = |from| replies.range(from..).any(|(_, (user, _))| *user != sender.user);
        if has_foreign(seq.0) {
            return Outcome::IdRefused(Refusal::OtherUser);
        }
        if has_foreign(ack.0) {
            return Outcome::IdRefused(Refusal::OutsideWindow);
        }
        let recorded = replies.get(&seq.0).map(|(_, reply)| reply.clone());
        if let WriteKind::Ordered { after } | WriteKind::Attempt { after } = kind
            && recorded.is_none()
        {
            if replies.keys().any(|recorded| *recorded > seq.0) {
                return Outcome::IdRefused(Refusal::Stale);
            }
            if after.0 >= ack.0.max(floor) && !replies.contains_key(&after.0) {
                return Outcome::IdRefused(Refusal::OutsideWindow);
            }
        }
        if seq.0 < floor {
            return Outcome::IdRefused(Refusal::Stale);
        }
        if recorded.is_none() && seq.0 >= floor.max(ack.0).saturating_add(window) {
            return Outcome::IdRefused(Refusal::OutsideWindow);
        }
        let reply = recorded.unwrap_or_else(|| self.execute(command));
        let session = self.sessions.get_mut(&id).expect("it was there");
        if !(matches!(kind, WriteKind::Attempt { .. }) && Miss::of(&reply).is_some()) {
            session.replies.insert(seq.0, (sender.user, reply.clone()));
        }
        session.active = self.clock;
        session.floor = floor.max(ack.0);
        session.replies.retain(|seq, _| *seq >= session.floor);
        Outcome::Reply(reply)
    }

    pub(super) fn get(&self, key: &[u8]) -> Reply {
        self.values.get(key).map_or(Reply::Nil, |value| Reply::Bytes(value.clone()))
    }

    fn execute(&mut self, command: &Command) -> Reply {
        let key = &command.args()[0];
        let args = command.args();
        match command.name() {
            "get" => self.bounded(self.get(key)),
            "mget" => self.bounded(Reply::Array(args.iter().map(|key| self.get(key)).collect())),
            "del" => Reply::Integer(self.values.remove(key).is_some().into()),
            "append" => {
                let value = [self.values.get(key).cloned().unwrap_or_default(), args[1].clone()].concat();
                let len = value.len() as u64;
                if len > self.limits.value_bytes_max.into() {
                    return CommandError::VALUE_TOO_LARGE.into();
                }
                self.values.insert(key.clone(), value.into());
                Reply::length(len)
            }
            other => panic!("the log has no {other}"),
        }
    }

    /// Returns the reply, or an error if it's too large for a command in the log.
    fn bounded(&self, reply: Reply) -> Reply {
        let parts = match &reply {
            Reply::Nil => 0,
            Reply::Array(replies) => replies.len() as u64,
            _ => 1,
        };
        let fits = reply.value_bytes() + 64 * parts <= self.limits.write_reply_bytes_max();
        if fits { reply } else { CommandError::REPLY_TOO_LARGE.into() }
    }
}

fn owner(kind: SessionKind) -> Option<Principal> {
    if let SessionKind::Client(owner) = kind { Some(owner.user) } else { None }
}
