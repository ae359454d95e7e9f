//! Dry-runs commands on functions and indexes against an in-memory state machine.

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, ClusterTime, Command, CommandError, Database, Entry, Guard, Index, Levels, Machine,
    MemStore, NodeId, Outcome, Proposal, Proposals, Reply, Seq, SessionId, SessionKind, Term,
};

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
        let call = CallId { node: NodeId(1), nonce: 1 };
        match apply(&mut machine, Proposal::Open { call, kind: SessionKind::Server, random: 0 }) {
            Outcome::Opened(session) => DryRun { machine, session, requests: 0 },
            outcome => unreachable!("an empty state has room for a session: {outcome:?}"),
        }
    }

    /// Executes a command whose result depends on no key.
    pub(crate) fn execute(&mut self, database: u64, words: &[Bytes]) -> Result<(), CommandError> {
        let database = Database::new(database as u8).expect("the translator has checked the database");
        let command = Command::parse(database, words)?;
        self.requests += 1;
        let (session, seq) = (self.session, Seq(self.requests));
        match apply(
            &mut self.machine,
            Proposal::Server {
                session,
                seq,
                ack: seq,
                attempt: 0,
                guard: Guard::None,
                write_id: None,
                command,
            },
        ) {
            Outcome::Reply(Reply::Error(error)) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

fn apply(machine: &mut Machine<MemStore>, proposal: Proposal) -> Outcome {
    let (index, data) = (Index(machine.applied().index.0 + 1), Proposals::encode(&[proposal]));
    let outcomes = machine.apply(&[Entry { index, term: Term(1), clock: ClusterTime(0), data }]);
    outcomes.expect("memory doesn't fail").pop().expect("a proposal has an outcome").1
}
