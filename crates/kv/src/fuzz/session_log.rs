//! Creates logs from arbitrary bytes.

use std::iter;

use bytes::Bytes;

use crate::{
    CallId, Change, ClusterTime, Command, Credentials, Entry, Grant, Guard, Index, Limits, NodeId, Principal,
    Proposal, Proposals, Seq, SessionId, SessionKind, Term, WriteId, WriteKind,
};

/// Limits so small that short logs reach them. The first entry of a log sets them.
const LIMITS: Limits = Limits {
    value_bytes_max: 18_000,
    sessions_max: 6,
    session_window: 8,
    session_ttl_ms: 1000,
    reply_bytes_max: 4_000,
    chunks_freed_max: 1,
    ..Limits::DEFAULT
};

/// Keys of the generated commands.
pub(super) const KEYS: [&str; 3] = ["", "a", "b"];

/// Changes of settings. The last three are refused.
const SETTINGS: [(&str, &str); 11] = [
    ("value-bytes-max", "90"),
    ("value-bytes-max", "9000"),
    ("value-bytes-max", "30000"),
    ("sessions-max", "3"),
    ("sessions-max", "6"),
    ("session-window", "4"),
    ("session-window", "8"),
    ("session-ttl", "2000"),
    ("session-ttl", "999"),
    ("session-window", "08"),
    ("session-windows", "8"),
];

const CALL: CallId = CallId { node: NodeId(1), nonce: 7 };

/// An entry, and the event after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The log entry to apply.
    pub entry: Entry,
    /// The decoded contents of `entry`.
    pub proposals: Vec<Proposal>,
    /// The event to simulate after applying the entry.
    pub then: Then,
}

/// Event between two log entries. It must not change the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Then {
    /// No event: the next entry follows.
    Next,
    /// The machine is opened again.
    Restart,
    /// The machine continues from its own snapshot.
    Restore,
}

/// Generates a log that tests every rule of sessions: repeated and late requests, gaps, and
/// sessions that are idle or never existed. The fuzzer's bytes determine all choices, and the log
/// ends when they are used up.
#[derive(Debug)]
pub struct SessionLog<'a> {
    choices: Choices<'a>,
    index: u64,
    clock: u64,
    /// Sessions that may be open, with the highest seq used.
    sessions: Vec<(SessionId, SessionKind, u64)>,
}

impl<'a> SessionLog<'a> {
    /// Creates a generator that draws its choices from `data`.
    pub fn new(data: &'a [u8]) -> SessionLog<'a> {
        SessionLog { choices: Choices(data), index: 0, clock: 1000, sessions: Vec::new() }
    }

    fn step(&mut self) -> Step {
        self.index += 1;
        // Sometimes the clock jumps ahead, so that sessions expire, or goes back, like that of a
        // new leader.
        self.clock = match self.choices.below(20) {
            0 => self.clock + 400,
            1 => self.clock.saturating_sub(200),
            leap => self.clock + 2 * leap,
        };
        let proposals: Vec<_> = match self.index {
            1 => vec![set(LIMITS.settings())],
            _ => {
                let count = self.choices.below(6);
                (0..count).map(|position| self.proposal(self.index << 16 | position)).collect()
            }
        };
        let data = if proposals.is_empty() { Bytes::new() } else { Proposals::encode(&proposals) };
        let (index, term) = (Index(self.index), Term(1 + self.index / 50));
        let entry = Entry { index, term, clock: ClusterTime(self.clock), data };
        let then = match self.choices.below(16) {
            14 => Then::Restart,
            15 => Then::Restore,
            _ => Then::Next,
        };
        Step { entry, proposals, then }
    }

    fn proposal(&mut self, id: u64) -> Proposal {
        if self.choices.one_in(60) {
            let count = 1 + self.choices.below(2);
            let mut setting = || SETTINGS[self.choices.below(SETTINGS.len() as u64) as usize];
            return set((0..count)
                .map(|_| setting())
                .map(|(name, text)| (name.into(), text.into()))
                .collect());
        }
        if self.sessions.is_empty() || self.choices.one_in(20) {
            let kind = if self.choices.one_in(2) {
                SessionKind::Client(self.credentials())
            } else {
                SessionKind::Server
            };
            return self.open(id, kind);
        }
        let at = self.choices.below(self.sessions.len() as u64) as usize;
        let (session, kind, last) = self.sessions[at];
        match self.choices.below(40) {
            0 => return Proposal::Close { call: CALL, kind, session },
            1 => return Proposal::KeepAlive { call: CALL, kind, session },
            3 => return Proposal::Close { call: CALL, kind: other(kind), session },
            4 => return Proposal::KeepAlive { call: CALL, kind: other(kind), session },
            5 => {
                return Proposal::Close {
                    call: CALL,
                    kind: SessionKind::Client(self.credentials()),
                    session,
                };
            }
            2 => drop(self.sessions.remove(at)),
            _ => (),
        }
        let seq = self.seq(last);
        // Don't continue from the highest sequence numbers, because the session could execute
        // nothing else.
        if let Some(entry) = self.sessions.get_mut(at).filter(|entry| entry.0 == session && seq < 1 << 32) {
            entry.2 = last.max(seq);
        }
        // `ack` is rarely so low that `seq` is outside of the window, and rarely above `seq`.
        let behind = if self.choices.one_in(20) { 12 } else { 6 };
        let ack = seq.saturating_sub(self.choices.below(behind));
        let ack = Seq(ack.saturating_add(u64::from(self.choices.one_in(30))));
        let seq = Seq(seq);
        let other_kind = self.choices.one_in(50);
        let attempt = self.choices.below(9) as u32;
        let command = self.command();
        match (kind, other_kind) {
            (SessionKind::Client(_), false) | (SessionKind::Server, true) => {
                let sender = self.sender(kind);
                self.once(id, WriteId { session, seq, ack, kind: WriteKind::Unordered, sender }, command)
            }
            _ => Proposal::Server {
                session,
                seq,
                ack,
                attempt,
                guard: Guard::None,
                step_limit: None,
                write_id: self.write_id(),
                command,
            },
        }
    }

    fn credentials(&mut self) -> Credentials {
        let grant = self.choices.one_in(2).then(|| Grant::of(&[self.choices.below(2) as u8]));
        Credentials { user: Principal(self.choices.below(3)), grant }
    }

    /// Draws a write's sender: mostly the session's owner, sometimes a borrower or an intruder.
    fn sender(&mut self, kind: SessionKind) -> Credentials {
        match (kind, self.choices.below(10)) {
            (SessionKind::Client(owner), 0..8) => owner,
            (SessionKind::Client(owner), 8) => Credentials { grant: owner.grant, ..self.credentials() },
            _ => self.credentials(),
        }
    }

    fn open(&mut self, id: u64, kind: SessionKind) -> Proposal {
        // With only 8 different numbers, some session ids occur twice.
        let random = self.choices.below(8) << 16;
        // Remember the session even if the machine will refuse to open it, so that later requests
        // name a session that never existed.
        self.sessions.push((SessionId(random ^ id), kind, 0));
        Proposal::Open { call: CALL, kind, random }
    }

    /// Makes a `ONCE` the next write of the newest server's session, or else opens such a session.
    fn once(&mut self, id: u64, write_id: WriteId, command: Command) -> Proposal {
        let newest = self.sessions.iter_mut().rfind(|(_, kind, _)| *kind == SessionKind::Server);
        let Some((session, _, last)) = newest else { return self.open(id, SessionKind::Server) };
        *last += 1;
        let seq = Seq(*last);
        Proposal::Server {
            session: *session,
            seq,
            ack: seq,
            attempt: 0,
            guard: Guard::None,
            step_limit: None,
            write_id: Some(write_id),
            command,
        }
    }

    /// Sometimes draws the id of a proxy's write, in a session of any kind.
    fn write_id(&mut self) -> Option<WriteId> {
        if self.sessions.is_empty() || !self.choices.one_in(3) {
            return None;
        }
        let at = self.choices.below(self.sessions.len() as u64) as usize;
        let (session, kind, last) = self.sessions[at];
        let seq = (last + 2).saturating_sub(self.choices.below(4));
        let sender = self.sender(kind);
        if kind != SessionKind::Server {
            self.sessions[at].2 = last.max(seq);
        }
        let [ack, after] = [12, 4].map(|behind| Seq(seq.saturating_sub(self.choices.below(behind))));
        let kind =
            if self.choices.one_in(4) { WriteKind::Attempt { after } } else { WriteKind::Ordered { after } };
        Some(WriteId { session, seq: Seq(seq), ack, kind, sender })
    }

    fn seq(&mut self, last: u64) -> u64 {
        match self.choices.below(24) {
            0..4 => last.saturating_sub(self.choices.below(5)),
            4..8 => last + self.choices.below(12),
            8 if self.choices.one_in(4) => u64::MAX - self.choices.below(3),
            _ => last + 1,
        }
    }

    /// Draws a command whose reply shows how often each earlier one was executed. The replies are
    /// short or long, nested, missing, or errors.
    fn command(&mut self) -> Command {
        match self.choices.below(8) {
            0 | 1 => Command::get(self.key()),
            2 => Command::mget((0..=self.choices.below(12)).map(|_| self.key()).collect::<Vec<_>>()),
            3 | 4 => Command::del([self.key()]),
            _ => Command::append(self.key(), self.value()),
        }
    }

    fn key(&mut self) -> Bytes {
        Bytes::from_static(KEYS[self.choices.below(KEYS.len() as u64) as usize].as_bytes())
    }

    /// Creates a value. Some lengths are close to a multiple of the chunk size.
    fn value(&mut self) -> Bytes {
        let len = match self.choices.below(8) {
            0 => self.choices.below(20_000),
            1 => 4090 + self.choices.below(10),
            2 => 4096 * (1 + self.choices.below(3)),
            3 => 0,
            _ => self.choices.below(100),
        };
        let first = self.choices.byte();
        // The bytes repeat after 251, so no two chunks are equal.
        (0..len).map(|at| first.wrapping_add((at % 251) as u8)).collect()
    }
}

fn other(kind: SessionKind) -> SessionKind {
    match kind {
        SessionKind::Client(_) => SessionKind::Server,
        SessionKind::Server => SessionKind::Client(Default::default()),
    }
}

fn set(settings: Vec<(Bytes, Bytes)>) -> Proposal {
    Proposal::Admin { call: CALL, change: Change::Set { settings } }
}

impl Iterator for SessionLog<'_> {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        (!self.choices.0.is_empty()).then(|| self.step())
    }
}

/// Turns the fuzzer's bytes into choices. After the last byte, reads zeros.
#[derive(Debug)]
struct Choices<'a>(&'a [u8]);

impl Choices<'_> {
    fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }

    /// Draws a number below `bound`, from as few bytes as possible.
    fn below(&mut self, bound: u64) -> u64 {
        let bytes = iter::repeat_with(|| self.byte()).take(if bound <= 256 { 1 } else { 2 });
        bytes.fold(0, |number, byte| number << 8 | u64::from(byte)) % bound
    }

    /// Returns true in one of `n` cases, and never for a zero byte.
    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == n - 1
    }
}
