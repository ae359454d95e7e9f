//! Dry-runs commands on functions and indexes against an in-memory state machine.

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, Change, ClusterTime, Command, CommandError, Database, Entry, Guard, Index, IndexSummary,
    Levels, Limits, Machine, MemStore, NodeId, Outcome, Proposal, Proposals, Reply, Seq, SessionId,
    SessionKind, Term,
};

use crate::{
    import::writer::Operation,
    reader::{self, LIST_LIBRARIES, Libraries, words},
};

/// The time of every entry. At time 0, no background work would be due.
const NOW: ClusterTime = ClusterTime(1_000);
const CALL: CallId = CallId { node: NodeId(1), nonce: 1 };

/// The function libraries and indexes so far, which can conflict even if each is valid.
pub(crate) struct DryRun {
    machine: Machine<MemStore>,
    session: SessionId,
    requests: u64,
}

impl DryRun {
    pub(crate) fn new() -> DryRun {
        let mut machine = Machine::open(MemStore::new(), Applied::at_level(Levels::KNOWN.highest))
            .expect("an empty store opens");
        match apply(&mut machine, Proposal::Open { call: CALL, kind: SessionKind::Server, random: 0 }) {
            Outcome::Opened(session) => DryRun { machine, session, requests: 0 },
            outcome => unreachable!("an empty state has room for a session: {outcome:?}"),
        }
    }

    /// Describes the indexes, once they have finished their background work.
    pub(crate) fn indexes(&mut self) -> Vec<IndexSummary> {
        while self.machine.has_work() {
            let entry = next_entry(&self.machine, Bytes::new());
            self.machine.apply(&[entry]).expect("memory doesn't fail");
        }
        pontoon_kv::indexes(self.machine.store()).expect("memory doesn't fail")
    }

    pub(crate) fn libraries(&mut self) -> Result<Libraries, CommandError> {
        let reply = self.call(0, &words(&LIST_LIBRARIES))?;
        Ok(reader::libraries(reply).expect("the state machine lists its libraries"))
    }

    /// Imports a key into a copy of the state, under the size and work limits of the cluster.
    pub(crate) fn with_key(&self, operations: &[Operation], limits: &Limits) -> Result<DryRun, CommandError> {
        let machine = Machine::open(self.machine.store().clone(), Applied::default()).expect("a copy opens");
        let mut copy = DryRun { machine, ..*self };
        copy.execute(0, &words(&["FUNCTION", "FLUSH"]))?;
        copy.execute(0, &words(&["IMPORT", "BEGIN", "0", "id", "source"]))?;
        let Limits { key_bytes_max, value_bytes_max, write_steps_max, write_memory_max, .. } = *limits;
        let limits =
            Limits { key_bytes_max, value_bytes_max, write_steps_max, write_memory_max, ..Limits::DEFAULT };
        let change = Change::Set { settings: limits.settings() };
        apply(&mut copy.machine, Proposal::Admin { call: CALL, change });
        for (from, operation) in (0..).zip(operations) {
            let [from, database, count] =
                [from, operation.database, operation.words.len() as u64].map(|it| it.to_string());
            let header = words(&["IMPORT", "APPLY", "1", &from, "0", "position", &database, &count]);
            copy.execute(0, &[&header[..], &operation.words].concat())?;
        }
        Ok(copy)
    }

    /// Executes a command, without any of the keys that the import would have stored before it.
    pub(crate) fn execute(&mut self, database: u64, words: &[Bytes]) -> Result<(), CommandError> {
        self.call(database, words).map(drop)
    }

    fn call(&mut self, database: u64, words: &[Bytes]) -> Result<Reply, CommandError> {
        let database = Database::new(database as u8).expect("the translator has checked the database");
        let command = Command::parse(database, words)?;
        self.requests += 1;
        let session = self.session;
        let seq = Seq(self.requests);
        match apply(
            &mut self.machine,
            Proposal::Server {
                session,
                seq,
                ack: seq,
                attempt: 0,
                guard: Guard::None,
                step_limit: None,
                write_id: None,
                command,
            },
        ) {
            Outcome::Reply(Reply::Error(error)) => Err(error.into()),
            Outcome::Reply(reply) => Ok(reply),
            _ => Ok(Reply::Nil),
        }
    }
}

fn apply(machine: &mut Machine<MemStore>, proposal: Proposal) -> Outcome {
    let outcomes = machine.apply(&[next_entry(machine, Proposals::encode(&[proposal]))]);
    outcomes.expect("memory doesn't fail").pop().expect("a proposal has an outcome").1
}

fn next_entry(machine: &Machine<MemStore>, data: Bytes) -> Entry {
    Entry { index: Index(machine.applied().index.0 + 1), term: Term(1), clock: NOW, data }
}
