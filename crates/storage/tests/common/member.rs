//! A state machine on a real store, behind a real log.

use std::{path::Path, sync::mpsc::Receiver};

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, ClusterTime, Command, DirectoryId, Entry, Guard, Index, Machine, NodeId, Outcome,
    Proposal, Proposals, Seq, SessionId, SessionKind, Term,
};
use pontoon_replica::{HardState, Persist};
use pontoon_storage::{DataDirectory, Log, LogOptions, Owner, StateOptions, StateStore, state::Notice};

use super::{
    GROUP, log,
    state::{flush, open_with_notices},
};

/// Server 2 of the cluster "shop". It writes each entry to its log, and applies the committed ones.
pub struct Member {
    pub machine: Machine<StateStore>,
    /// The index of the log's last entry.
    pub last: u64,
    log: Log,
    notices: Receiver<Notice>,
    session: SessionId,
    seq: u64,
    _directory: DataDirectory,
}

impl Member {
    /// Creates the member's directory, and opens its session.
    pub fn start(path: &Path, log_options: LogOptions, state_options: StateOptions) -> Member {
        let owner = Owner {
            node: NodeId(2),
            initial_members: [1, 2, 3].map(NodeId).into(),
            cluster: "shop".to_string(),
        };
        let directory = DataDirectory::open(path, &owner, DirectoryId(7)).expect("a new directory");
        let log = Log::open(&directory.log(), log_options).expect("a log");
        let (state, notices) = open_with_notices(&directory.state(GROUP), state_options);
        let initial =
            Applied { level: pontoon_kv::Levels::KNOWN.highest, ..Applied::initial(owner.initial_members) };
        log::write(&log, Persist::continue_state(&initial, HardState::default()));
        let machine = Machine::open(state, initial).expect("an empty machine");
        let mut member =
            Member { machine, last: 1, log, notices, session: SessionId(0), seq: 0, _directory: directory };
        let call = CallId { node: NodeId(1), nonce: 1 };
        let open = Proposal::Open { call, kind: SessionKind::Server, random: 3 };
        let opened = member.commit(Proposals::encode(&[open]));
        let Outcome::Opened(session) = opened else { panic!("no session: {opened:?}") };
        member.session = session;
        member
    }

    pub fn execute(&mut self, command: Command) -> Outcome {
        let data = self.next_request(command);
        self.commit(data)
    }

    /// Returns the data of an entry with the next request of the member's session.
    pub fn next_request(&mut self, command: Command) -> Bytes {
        self.seq += 1;
        let (session, seq) = (self.session, Seq(self.seq));
        Proposals::encode(&[Proposal::Server {
            session,
            seq,
            ack: seq,
            attempt: 0,
            guard: Guard::None,
            step_limit: None,
            write_id: None,
            command,
        }])
    }

    /// Writes an entry to the log, durably.
    pub fn append(&mut self, data: Bytes) -> Entry {
        self.last += 1;
        let entry = Entry { index: Index(self.last), term: Term(1), clock: ClusterTime(self.last), data };
        log::write(&self.log, log::append(vec![entry.clone()]));
        entry
    }

    pub fn flush(&self) {
        flush(self.machine.store(), &self.notices);
    }

    fn commit(&mut self, data: Bytes) -> Outcome {
        let entry = self.append(data);
        self.machine.apply(&[entry]).expect("the entry is applied").remove(0).1
    }
}
