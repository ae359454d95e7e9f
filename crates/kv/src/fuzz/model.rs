//! A naive state machine for comparison: values in a map, and sessions that keep every reply.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    Change, Command, CommandError, Entry, Limits, Outcome, Proposal, Refusal, Reply, SessionId, SessionKind,
    Slot, SlotKind, blocking::Miss,
};

/// The expected behavior of the machine.
#[derive(Debug, Default)]
pub struct Model {
    limits: Limits,
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    sessions: BTreeMap<SessionId, Session>,
    clock: u64,
    /// Total size of the values in the replies to the current log entry, in bytes.
    entry_reply_bytes: u64,
    /// Remaining bytes for the reply of the current command.
    command_reply_bytes: u64,
}

#[derive(Debug)]
struct Session {
    kind: SessionKind,
    window: u64,
    active: u64,
    floor: u64,
    replies: BTreeMap<u64, Reply>,
}

impl Model {
    pub fn new() -> Model {
        Model::default()
    }

    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    pub fn apply(&mut self, entry: &Entry, proposals: &[Proposal]) -> Vec<Outcome> {
        self.clock = self.clock.max(entry.clock.0);
        let (clock, ttl) = (self.clock, self.limits.session_ttl_ms);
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
                if *kind == SessionKind::Client && self.sessions.len() >= self.limits.sessions_max as usize {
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
            Proposal::Admin { change, .. } => unreachable!("no author changes members: {change:?}"),
        };
        let found = self.sessions.get_mut(named.0).filter(|session| session.kind == named.1);
        let Some(session) = found else { return Outcome::Refused(Refusal::SessionUnknown) };
        session.active = clock;
        match proposal {
            Proposal::Open { .. } | Proposal::Admin { .. } => unreachable!("answered above"),
            Proposal::KeepAlive { .. } => Outcome::Done,
            Proposal::Close { session, .. } => {
                self.sessions.remove(session);
                Outcome::Done
            }
            Proposal::Server { seq, ack, attempt, slot, command, .. } => {
                session.floor = session.floor.max(ack.0);
                if seq.0 < session.floor || seq.0 == u64::MAX {
                    Outcome::Refused(Refusal::Stale)
                } else if seq.0 > session.floor {
                    Outcome::Refused(Refusal::Gap { attempt: *attempt })
                } else {
                    session.floor += 1;
                    match slot {
                        None => Outcome::Reply(self.execute(command)),
                        Some(slot) => self.in_slot(*slot, command),
                    }
                }
            }
        }
    }

    fn in_slot(&mut self, slot: Slot, command: &Command) -> Outcome {
        let Slot { session: id, seq, ack, kind } = slot;
        let session = self.sessions.get(&id).filter(|session| session.kind == SessionKind::Client);
        let Some(&Session { ref replies, floor, window, .. }) = session else {
            return Outcome::SlotRefused(Refusal::SessionUnknown);
        };
        let recorded = replies.get(&seq.0).cloned();
        if let SlotKind::Ordered { after } | SlotKind::Attempt { after } = kind
            && recorded.is_none()
        {
            if replies.keys().any(|recorded| *recorded > seq.0) {
                return Outcome::SlotRefused(Refusal::Stale);
            }
            if after.0 >= ack.0.max(floor) && !replies.contains_key(&after.0) {
                return Outcome::SlotRefused(Refusal::OutsideWindow);
            }
        }
        if seq.0 < floor {
            return Outcome::SlotRefused(Refusal::Stale);
        }
        if recorded.is_none() && seq.0 >= floor.max(ack.0).saturating_add(window) {
            return Outcome::SlotRefused(Refusal::OutsideWindow);
        }
        let reply = recorded.unwrap_or_else(|| self.execute(command));
        let session = self.sessions.get_mut(&id).expect("it was there");
        if !(matches!(kind, SlotKind::Attempt { .. }) && Miss::of(&reply).is_some()) {
            session.replies.insert(seq.0, reply.clone());
        }
        session.active = self.clock;
        session.floor = floor.max(ack.0);
        session.replies.retain(|seq, _| *seq >= session.floor);
        Outcome::Reply(reply)
    }

    /// The reply to a read that isn't in the log.
    pub fn read(&mut self, command: &Command) -> Reply {
        self.command_reply_bytes = self.limits.read_reply_bytes_max();
        self.execute_within(command)
    }

    fn execute(&mut self, command: &Command) -> Reply {
        self.command_reply_bytes = self.limits.write_reply_bytes_max();
        self.execute_within(command)
    }

    /// Returns the reply, or an error if its values are longer than `command_reply_bytes`.
    fn bounded(&mut self, reply: Reply) -> Result<Reply, CommandError> {
        let replies = match &reply {
            Reply::Nil => 0,
            Reply::Array(replies) => replies.len() as u64,
            _ => 1,
        };
        let left = self.command_reply_bytes.checked_sub(reply.value_bytes() + 64 * replies);
        self.command_reply_bytes = left.ok_or(CommandError::REPLY_TOO_LARGE)?;
        Ok(reply)
    }

    fn execute_within(&mut self, command: &Command) -> Reply {
        let before = self.command_reply_bytes;
        let reply = self.execute_named(command);
        match reply {
            Ok(reply) => reply,
            Err(error) => {
                self.command_reply_bytes = before;
                error.into()
            }
        }
    }

    fn execute_named(&mut self, command: &Command) -> Result<Reply, CommandError> {
        let args = command.args();
        let value = args.get(1).cloned().unwrap_or_default();
        Ok(match command.name() {
            "get" => {
                let value = self.get(&args[0]);
                self.bounded(value)?
            }
            "strlen" => length(self.values.get(&args[0][..]).map_or(0, Vec::len)),
            "exists" => length(args.iter().filter(|key| self.values.contains_key(&key[..])).count()),
            "mget" => {
                let values = args.iter().map(|key| self.get(key)).collect();
                self.bounded(Reply::Array(values))?
            }
            "set" => self.set(&args[0], &value, &args[2..])?,
            "append" => {
                let whole =
                    [&self.values.get(&args[0][..]).cloned().unwrap_or_default(), &value[..]].concat();
                let len = whole.len();
                self.put(&args[0], whole)?;
                length(len)
            }
            "del" => length(args.iter().filter(|key| self.values.remove(&key[..]).is_some()).count()),
            "mset" => {
                let pairs: Vec<_> = args.chunks(2).collect();
                for pair in &pairs {
                    self.check(&pair[0], &pair[1])?;
                }
                for pair in pairs {
                    self.put(&pair[0], pair[1].to_vec())?;
                }
                Reply::Ok
            }
            "incrby" => {
                let text =
                    self.values.get(&args[0][..]).map_or("0".into(), |value| String::from_utf8_lossy(value));
                let number = text.parse::<i64>().ok().filter(|number| number.to_string() == text);
                let delta: i64 = String::from_utf8_lossy(&value).parse().expect("the author adds integers");
                let sum = number.ok_or(CommandError::NOT_AN_INTEGER)?.checked_add(delta);
                let sum = sum.ok_or(CommandError::new("ERR increment or decrement would overflow"))?;
                self.put(&args[0], sum.to_string().into())?;
                Reply::Integer(sum)
            }
            "batch" => Reply::Array(command.parts().iter().map(|part| self.execute_within(part)).collect()),
            other => panic!("the author uses no {other}"),
        })
    }

    fn set(&mut self, key: &[u8], value: &[u8], options: &[Bytes]) -> Result<Reply, CommandError> {
        let has = |name: &str| options.iter().any(|option| option.eq_ignore_ascii_case(name.as_bytes()));
        if has("nx") && has("xx") {
            return Err(CommandError::SYNTAX);
        }
        let old = self.get(key);
        let sets = if old == Reply::Nil { !has("xx") } else { !has("nx") };
        let old = if has("get") { self.bounded(old)? } else { Reply::Nil };
        if sets {
            self.put(key, value.to_vec())?;
        }
        Ok(if sets && !has("get") { Reply::Ok } else { old })
    }

    fn get(&self, key: &[u8]) -> Reply {
        self.values.get(key).map_or(Reply::Nil, |value| Reply::Bytes(value.clone().into()))
    }

    fn put(&mut self, key: &[u8], value: Vec<u8>) -> Result<(), CommandError> {
        self.check(key, &value)?;
        self.values.insert(key.to_vec(), value);
        Ok(())
    }

    fn check(&self, key: &[u8], value: &[u8]) -> Result<(), CommandError> {
        let Limits { key_bytes_max, value_bytes_max, .. } = self.limits;
        match () {
            () if key.len() > key_bytes_max as usize => Err(CommandError::KEY_TOO_LARGE),
            () if value.len() > value_bytes_max as usize => Err(CommandError::VALUE_TOO_LARGE),
            () => Ok(()),
        }
    }
}

fn length(length: usize) -> Reply {
    Reply::Integer(length as i64)
}
