//! A member that a test drives by hand, and that reports its outputs as lines of text.
//!
//! The member is n1, with a real state machine. The test plays all other members. Indexes count
//! from the end of the log when the script begins, so the first new entry is 1.
//!
//! | line | output |
//! | --- | --- |
//! | `write 0+3` | writes three entries after entry 0 to the disk |
//! | `write term 6` | writes a term, a vote or a commit index |
//! | `trim to 7` | removes the entries up to 7 from the disk |
//! | `apply 1-3` | applies the entries 1 to 3 |
//! | `n2 < append 0+3 commit 0` | sends the same entries to n2, with the commit index |
//! | `n2 < acknowledge 3` | acknowledges the entries up to 3 |
//! | `n2 < synced 3` | announces that its own disk has the entries up to 3 |
//! | `n2 < confirm a` | asks n2 to confirm the leader, for the ReadIndex round a |
//! | `n2 < repeat after 3` | has dropped proposals of n2; the accepted ones end with entry 3 |
//! | `1: 42` | answers the client with ticket 1 |

#![allow(unreachable_pub, reason = "a module of a test")]

mod lines;
mod peers;

use bytes::Bytes;
use pontoon_kv::{
    Applied, ClusterTime, Command, ConfState, Database, Entry, FeatureLevel, GroupId, Guard, Index, Levels,
    Machine, MemStore, NodeId, Proposal, Proposals, Seq, SessionId, Term,
};
use pontoon_replica::{
    Answer, Config, HardState, Input, LogRead, Message, MessageKind, Output, Persist, Replica, Request,
    Restored, Role, SnapshotMeta, Ticket,
};

use self::{lines::describe_answer, peers::Network};

pub const NOTHING: [&str; 0] = [];

/// The leader in scripts where n1 is a follower.
const LEADER: u64 = 2;

pub struct Script {
    pub replica: Replica,
    pub machine: Machine<MemStore>,
    /// Whether n1's disk is hung.
    pub disk_hangs: bool,
    /// Whether the other members' disks are hung.
    pub other_disks_hang: bool,
    /// Whether n1's state machine applies no entries.
    pub applies_nothing: bool,
    pub network: Network,
    /// The time between two ticks. A member that lacks CPU time gets fewer than it should.
    pub tick_ms: u64,
    /// The speed of n1's state disk.
    pub state_delay_us: u64,
    /// Whether the state machine reports a long write at each tick.
    pub is_in_long_write: bool,
    /// The commit index in the last write with an fsync that had one.
    pub stored_commit: Index,
    unapplied: Vec<Entry>,
    /// The number and size of each unfinished write.
    writes: Vec<(u64, usize)>,
    log: Vec<Entry>,
    sent: Vec<Message>,
    /// The names of n1's ReadIndex rounds: a, b, c...
    rounds: Vec<Bytes>,
    first: u64,
    /// The clock of all members, in milliseconds.
    clock_ms: u64,
}

/// Matches an empty member record, so that no announcement appears in the transcripts. Each
/// entry is applied in the step that commits it.
pub fn config() -> Config {
    Config { levels: Levels::default(), apply_batch_bytes_max: 0, ..Config::new(GroupId(1), NodeId(1), 7) }
}

/// Parses a command, such as `INCR key`.
pub fn command(text: &str) -> Command {
    let words: Vec<Bytes> = text.split(' ').map(|word| Bytes::from(word.to_string())).collect();
    Command::parse(Database::default(), &words).expect("the test writes valid commands")
}

/// An `APPEND` of this many bytes.
pub fn append_of(bytes: usize) -> Command {
    command(&format!("APPEND k {}", "x".repeat(bytes)))
}

pub fn once(session: SessionId, seq: u64, command: Command) -> Request {
    Request::once(Default::default(), session, Seq(seq), Seq(1), command)
}

/// A write in the session of another server.
pub fn write(session: SessionId, seq: u64, command: Command) -> Proposal {
    Proposal::Server {
        session,
        seq: Seq(seq),
        ack: Seq(seq),
        attempt: 0,
        guard: Guard::None,
        step_limit: None,
        write_id: None,
        command,
    }
}

impl Script {
    /// A new member of a group of this size.
    pub fn new(config: Config, members: u64) -> Script {
        Script::restored(config, members, Vec::new())
    }

    /// A member that starts with this log, and with an empty state.
    pub fn restored(config: Config, members: u64, entries: Vec<Entry>) -> Script {
        Script::at_level(Levels::KNOWN.highest, config, members, entries)
    }

    /// Like [`Script::restored`], but at a given feature level instead of the newest.
    pub fn at_level(level: FeatureLevel, config: Config, members: u64, entries: Vec<Entry>) -> Script {
        let conf_state = ConfState { voters: (1..=members).map(NodeId).collect(), ..ConfState::default() };
        let term = entries.last().map_or(Term(0), |entry| entry.term);
        let hard_state = HardState { term, ..HardState::default() };
        let applied = Applied { conf_state, ..Applied::at_level(level) };
        Script::of(config, Restored { hard_state, applied, entries, ..Restored::default() })
    }

    /// An initial member of a cluster of this size, at its first start.
    pub fn initial_member(members: u64) -> Script {
        let applied = Applied::initial((1..=members).map(NodeId));
        let hard_state = HardState { term: applied.term, vote: NodeId(0), commit: applied.index };
        let trimmed = (applied.index, applied.term);
        Script::of(
            config(),
            Restored { hard_state, durable: applied.index, applied, trimmed, entries: Vec::new() },
        )
    }

    fn of(config: Config, restored: Restored) -> Script {
        let (applied, entries) = (restored.applied.clone(), restored.entries.clone());
        Script {
            replica: Replica::new(config, restored),
            machine: Machine::open(MemStore::new(), applied).expect("an empty state opens"),
            disk_hangs: false,
            other_disks_hang: false,
            applies_nothing: false,
            network: Network::default(),
            tick_ms: self::config().tick_ms,
            state_delay_us: 0,
            is_in_long_write: false,
            stored_commit: Index(0),
            unapplied: Vec::new(),
            writes: Vec::new(),
            log: entries,
            sent: Vec::new(),
            rounds: Vec::new(),
            first: 0,
            clock_ms: 0,
        }
    }

    /// n1 leads a group of this many members, has opened its session, and is idle.
    pub fn leader(members: u64) -> Script {
        Script::leader_with(config(), members)
    }

    pub fn leader_with(config: Config, members: u64) -> Script {
        let mut script = Script::new(config, members);
        while script.replica.session().is_none() {
            script.pass(1);
        }
        script.pass(3);
        assert_eq!(script.replica.status().role, Role::Leader);
        script.begin()
    }

    /// n1 follows n2 in a group of three, has opened its session, and is idle.
    pub fn follower() -> Script {
        Script::follower_with(config())
    }

    pub fn follower_with(config: Config) -> Script {
        Script::follower_among(config, 3)
    }

    pub fn follower_among(config: Config, members: u64) -> Script {
        let mut script = Script::new(config, members);
        script.heartbeat(LEADER, 5);
        script.commit_forwarded();
        assert!(script.replica.session().is_some(), "the leader has committed its opening");
        script.begin()
    }

    fn begin(mut self) -> Script {
        self.first = self.replica.status().last.0;
        self.rounds.clear();
        self
    }

    pub fn step(&mut self, input: Input) -> Vec<String> {
        if matches!(input, Input::Tick) {
            self.clock_ms += self.tick_ms;
            self.replica.step(Input::Clock { unix_ms: self.clock_ms, uptime_us: 1_000 * self.clock_ms });
            self.replica.step(Input::StateDisk { delay_us: self.state_delay_us });
            if self.is_in_long_write {
                self.replica.step(Input::LongWrite);
            }
        }
        self.replica.step(input);
        let mut lines = Vec::new();
        loop {
            let outputs = self.replica.outputs();
            if outputs.is_empty() {
                return lines;
            }
            outputs.into_iter().for_each(|output| self.perform(output, &mut lines));
        }
    }

    pub fn request(&mut self, ticket: u64, request: Request) -> Vec<String> {
        self.step(Input::Request(Ticket(ticket), Default::default(), request))
    }

    /// A plain client's command.
    pub fn client(&mut self, ticket: u64, text: &str) -> Vec<String> {
        self.request(ticket, Request::Plain(command(text)))
    }

    /// Ticks while all members exchange heartbeats. Returns the other lines, each with its tick.
    pub fn pass(&mut self, ticks: u64) -> Vec<String> {
        let mut lines = Vec::new();
        for tick in 1..=ticks {
            let mut new = self.step(Input::Tick);
            let status = self.replica.status();
            if status.role == Role::Follower && status.leader.is_some() {
                new.extend(self.heartbeat(LEADER, status.term.0));
            }
            let probes: Vec<_> = self.sent.extract_if(.., |sent| sent.kind == MessageKind::Probe).collect();
            for probe in probes {
                for answer in self.network.answer(&probe, &status, self.other_disks_hang) {
                    new.extend(self.step(Input::Message(answer)));
                }
            }
            while let Some(response) = self.next_response() {
                new.extend(self.step(Input::Message(response)));
            }
            new.retain(|line| !line.ends_with("heartbeat") && !line.ends_with("heartbeat response"));
            lines.extend(new.into_iter().map(|line| format!("+{tick} {line}")));
        }
        lines
    }

    /// Ticks without delivering any messages to n1.
    pub fn pass_in_silence(&mut self, ticks: u64) -> Vec<String> {
        (0..ticks).flat_map(|_| self.step(Input::Tick)).collect()
    }

    /// Responds to n1's oldest message as a healthy member.
    fn next_response(&mut self) -> Option<Message> {
        let is_request = |message: &Message| message.kind != MessageKind::Propose;
        while let Some(oldest) = self.sent.iter().position(is_request) {
            let request = self.sent.remove(oldest);
            let (kind, index) = match request.kind {
                MessageKind::RequestPreVote => (MessageKind::RequestPreVoteResponse, 0),
                MessageKind::RequestVote => (MessageKind::RequestVoteResponse, 0),
                MessageKind::Heartbeat => (MessageKind::HeartbeatResponse, 0),
                MessageKind::Append
                    if !self.other_disks_hang && self.network.delivers_appends(request.to) =>
                {
                    (MessageKind::AppendResponse, request.index.0 + request.entries.len() as u64)
                }
                _ => continue,
            };
            let is_heartbeat = kind == MessageKind::HeartbeatResponse;
            let context = if is_heartbeat { request.context } else { Bytes::new() };
            let response = message(kind, request.to.0, request.term.0);
            return Some(Message {
                index: Index(index),
                context,
                clock: ClusterTime(self.clock_ms),
                origin_ms: request.origin_ms,
                ..response
            });
        }
        None
    }

    pub fn heartbeat(&mut self, from: u64, term: u64) -> Vec<String> {
        self.step(Input::Message(message(MessageKind::Heartbeat, from, term)))
    }

    /// The leader n2 sends one entry of this size. It's committed up to `commit`.
    pub fn append(&mut self, index: u64, bytes: usize, commit: u64) -> Vec<String> {
        let data = Proposals::encode(&[write(SessionId(1), 1, append_of(bytes))]);
        let index = self.first + index;
        self.append_entries(vec![Entry { index: Index(index), data, ..Entry::default() }], commit)
    }

    /// The leader n2 appends and commits a proposal of its own.
    pub fn commit_proposal(&mut self, proposal: Proposal) -> Vec<String> {
        let (index, data) = (self.last() + 1, Proposals::encode(&[proposal]));
        self.append_entries(vec![Entry { index: Index(self.first + index), data, ..Entry::default() }], index)
    }

    /// The leader n2 sends one entry with this membership. It's committed.
    pub fn commit_membership(&mut self, index: u64, membership: &ConfState) -> Vec<String> {
        self.append_membership(index, membership, index)
    }

    /// The leader n2 sends one entry with this membership. The log is committed up to `commit`.
    pub fn append_membership(&mut self, index: u64, membership: &ConfState, commit: u64) -> Vec<String> {
        let entry =
            Entry { index: Index(self.first + index), data: membership.to_payload(), ..Entry::default() };
        self.append_entries(vec![entry], commit)
    }

    fn append_entries(&mut self, mut entries: Vec<Entry>, commit: u64) -> Vec<String> {
        let status = self.replica.status();
        entries.iter_mut().for_each(|entry| entry.term = status.term);
        let before = Index(entries[0].index.0 - 1);
        let log_term = if before.0 == 0 { Term(0) } else { status.term };
        let commit = Index(self.first + commit);
        let append = message(MessageKind::Append, LEADER, status.term.0);
        self.step(Input::Message(Message { index: before, log_term, entries, commit, ..append }))
    }

    /// Returns an entry of n1's log.
    pub fn entry(&self, index: u64) -> &Entry {
        self.log.iter().find(|entry| entry.index.0 == self.first + index).expect("n1 has written it")
    }

    /// Advances the clock between two ticks.
    pub fn wait(&mut self, ms: u64) -> Vec<String> {
        self.clock_ms += ms;
        self.step(Input::Clock { unix_ms: self.clock_ms, uptime_us: 1_000 * self.clock_ms })
    }

    /// Returns n1's latest message of this kind.
    pub fn latest(&self, kind: MessageKind) -> Message {
        self.sent.iter().rfind(|message| message.kind == kind).expect("n1 has sent one").clone()
    }

    /// The leader loses all proposals that n1 has forwarded. Returns them.
    pub fn lose_forwarded(&mut self) -> Vec<Proposal> {
        let forwarded = self.sent.extract_if(.., |message| message.kind == MessageKind::Propose);
        let entries = forwarded.flat_map(|message| message.entries);
        entries.flat_map(|entry| Proposals::decode(entry.data).expect("n1 forwards valid payloads")).collect()
    }

    /// The leader n2 appends and commits all proposals that n1 has forwarded.
    pub fn commit_forwarded(&mut self) -> Vec<String> {
        let last = self.replica.status().last.0;
        let forwarded = std::mem::take(&mut self.sent).into_iter();
        let forwarded = forwarded.filter(|message| message.kind == MessageKind::Propose);
        let entries = forwarded.flat_map(|message| message.entries).zip(last + 1..);
        let entries: Vec<_> = entries.map(|(entry, index)| Entry { index: Index(index), ..entry }).collect();
        let commit = last + entries.len() as u64 - self.first;
        self.append_entries(entries, commit)
    }

    /// A follower acknowledges the entries up to `index`.
    pub fn acknowledge(&mut self, from: u64, index: u64) -> Vec<String> {
        let response = message(MessageKind::AppendResponse, from, self.term());
        self.step(Input::Message(Message { index: Index(self.first + index), ..response }))
    }

    /// A follower forwards a proposal to n1.
    pub fn forward(&mut self, from: u64) -> Vec<String> {
        let entries = vec![Entry::default()];
        self.step(Input::Message(Message { entries, ..message(MessageKind::Propose, from, 0) }))
    }

    /// A follower asks n1 for a read index, for its round x.
    pub fn ask_read_index(&mut self, from: u64, term: u64) -> Vec<String> {
        let entries = vec![Entry { data: "x".into(), ..Entry::default() }];
        self.step(Input::Message(Message { entries, ..message(MessageKind::ReadIndex, from, term) }))
    }

    /// A follower confirms n1's ReadIndex round with this letter.
    pub fn confirm(&mut self, from: u64, round: char) -> Vec<String> {
        let context = self.round_name(round);
        let response = message(MessageKind::HeartbeatResponse, from, self.term());
        self.step(Input::Message(Message { context, ..response }))
    }

    pub fn round_name(&self, round: char) -> Bytes {
        self.rounds[round as usize - 'a' as usize].clone()
    }

    /// Converts an index of the transcript to that of the log.
    pub fn index(&self, index: u64) -> Index {
        Index(self.first + index)
    }

    /// A follower answers a heartbeat.
    pub fn confirm_heartbeat(&mut self, from: u64) -> Vec<String> {
        self.step(Input::Message(message(MessageKind::HeartbeatResponse, from, self.term())))
    }

    /// Pins a view of n1's current state for this follower.
    pub fn view_pinned(&self, to: u64) -> Input {
        let Applied { index, term, clock, conf_state, .. } = self.machine.applied().clone();
        Input::SnapshotBuilt { to: NodeId(to), meta: SnapshotMeta { index, term, clock, conf_state } }
    }

    pub fn term(&self) -> u64 {
        self.replica.status().term.0
    }

    /// The last entry of n1's log.
    pub fn last(&self) -> u64 {
        self.replica.status().last.0 - self.first
    }

    /// The disk finishes the oldest `count` writes.
    pub fn finish_writes(&mut self, count: usize) -> Vec<String> {
        let (number, _) = self.writes.drain(..count).next_back().expect("there are writes");
        self.step(Input::Persisted(number))
    }

    /// The size of all unfinished writes.
    pub fn unfinished_bytes(&self) -> usize {
        self.writes.iter().map(|(_, bytes)| bytes).sum()
    }

    fn perform(&mut self, output: Output, lines: &mut Vec<String>) {
        match output {
            Output::Send(mut messages) => {
                messages.sort_by_key(|message| message.to);
                for message in messages {
                    if !matches!(message.kind, MessageKind::Probe | MessageKind::ProbeResponse) {
                        lines.push(self.describe(&message));
                    }
                    self.sent.push(message);
                }
            }
            Output::Persist(persist) => self.write(persist, lines),
            Output::Apply(entries) if self.applies_nothing => self.unapplied.extend(entries),
            Output::Apply(entries) => {
                let (first, last) = (entries[0].index.0, entries[entries.len() - 1].index.0);
                lines.push(match first == last {
                    true => format!("apply {}", self.relative(last)),
                    false => format!("apply {}-{}", self.relative(first), self.relative(last)),
                });
                self.apply(&entries);
            }
            Output::Read(reads) => {
                for read in reads {
                    let reply = self.machine.read(&read.command).expect("a state in memory can't fail");
                    lines.push(describe_answer(read.ticket, &Answer::Reply(reply)));
                }
            }
            Output::Answer(answers) => {
                lines.extend(answers.iter().map(|(ticket, answer)| describe_answer(*ticket, answer)));
            }
            Output::ReadLog { low, high, .. } => {
                let entries = self.log.iter().filter(|entry| (low..high).contains(&entry.index));
                let read = LogRead { low, entries: entries.cloned().collect() };
                self.replica.step(Input::LogRead(read));
            }
            Output::BuildSnapshot { to } => lines.push(format!("pin a view for n{}", to.0)),
            Output::ReleaseSnapshot { to } => lines.push(format!("release the view for n{}", to.0)),
            Output::CancelSnapshot { to } => lines.push(format!("cancel the snapshot for n{}", to.0)),
            Output::SendSnapshot(message) => {
                let meta = message.snapshot.expect("a snapshot has a position");
                lines.push(format!("n{} < snapshot {}", message.to.0, self.relative(meta.index.0)));
            }
            Output::InstallSnapshot(_) => lines.push("install a snapshot".to_string()),
            Output::Gossip { .. } => unreachable!("no shard splits"),
            Output::FlushState => {
                self.replica.step(Input::StateDurable(self.machine.applied().index));
            }
        }
    }

    /// Clears [`Script::applies_nothing`], and applies the pending entries.
    pub fn catch_up(&mut self) -> Vec<String> {
        self.applies_nothing = false;
        let entries = std::mem::take(&mut self.unapplied);
        self.apply(&entries);
        self.step(Input::Tick)
    }

    fn apply(&mut self, mut entries: &[Entry]) {
        while !entries.is_empty() {
            let outcomes = self.machine.apply(entries).expect("a state in memory can't fail");
            let (index, next_work) = (self.machine.applied().index, self.machine.next_work());
            let slow_steps = self.machine.slow_steps();
            self.replica.step(Input::CostlyFailures(self.machine.costly_failures().to_vec()));
            if let Some(writes) = self.machine.deferred_writes() {
                self.replica.step(Input::DeferredWrites(writes));
            }
            let has_overdue_keys = self.machine.has_overdue_keys();
            self.replica.step(Input::Applied { index, outcomes, next_work, has_overdue_keys, slow_steps });
            entries = &entries[entries.partition_point(|entry| entry.index <= index)..];
        }
    }

    fn write(&mut self, persist: Persist, lines: &mut Vec<String>) {
        if let Some(first) = persist.entries.first() {
            self.log.retain(|entry| entry.index < first.index);
            lines.push(format!("write {}+{}", self.relative(first.index.0 - 1), persist.entries.len()));
        } else if let Some((index, _)) = persist.trim_to {
            lines.push(format!("trim to {}", self.relative(index.0)));
        } else if let Some(hard_state) = persist.hard_state {
            lines.push(format!("write term {}", hard_state.term.0));
        }
        if let Some(hard_state) = persist.hard_state.filter(|_| persist.sync) {
            self.stored_commit = hard_state.commit;
        }
        let bytes = persist.entries.iter().map(|entry| entry.data.len()).sum();
        self.log.extend(persist.entries);
        self.writes.push((persist.number, bytes));
        if !self.disk_hangs {
            self.writes.clear();
            self.replica.step(Input::Persisted(persist.number));
        }
    }
}

/// A message to n1.
pub fn message(kind: MessageKind, from: u64, term: u64) -> Message {
    Message { term: Term(term), ..Message::new(kind, NodeId(from), NodeId(1)) }
}

/// An entry without proposals.
pub fn empty_entry(index: u64, term: u64, clock: ClusterTime) -> Entry {
    Entry { index: Index(index), term: Term(term), clock, data: Bytes::new() }
}
