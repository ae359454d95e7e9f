//! Dry-runs `FUNCTION` commands against an in-memory state machine.

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, ClusterTime, Command, CommandError, Database, Entry, Guard, Index, Machine, MemStore,
    NodeId, Outcome, Proposal, Proposals, Reply, Seq, SessionId, SessionKind, Term,
};

/// The function libraries loaded so far. Libraries that are valid on their own can still conflict.
pub(crate) struct Libraries {
    machine: Machine<MemStore>,
    session: SessionId,
    requests: u64,
}

impl Libraries {
    pub(crate) fn new() -> Libraries {
        let mut machine = Machine::open(MemStore::new(), Applied::default()).expect("an empty store opens");
        let call = CallId { node: NodeId(1), nonce: 1 };
        match apply(&mut machine, Proposal::Open { call, kind: SessionKind::Server, random: 0 }) {
            Outcome::Opened(session) => Libraries { machine, session, requests: 0 },
            outcome => unreachable!("an empty state has room for a session: {outcome:?}"),
        }
    }

    /// Executes a `FUNCTION` command.
    pub(crate) fn execute(&mut self, words: &[Bytes]) -> Result<(), CommandError> {
        let command = Command::parse(Database::default(), words)?;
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
