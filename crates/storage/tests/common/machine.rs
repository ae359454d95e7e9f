//! Drives a state machine on a real store, without a log.

use bytes::Bytes;
use pontoon_kv::{
    Addresses, Applied, CallId, Change, ClusterMode, ClusterTime, Command, DirectoryId, Entry, Index, Levels,
    Limits, Machine, MemberPurpose, NodeId, Outcome, Proposal, Proposals, Seq, SessionId, SessionKind,
    SplitStep, Term,
};
use pontoon_storage::StateStore;

/// A server's session.
pub struct Session {
    id: SessionId,
    seq: Seq,
}

impl Session {
    pub fn open(machine: &mut Machine<StateStore>) -> Session {
        let open = Proposal::Open { call: next_call(machine), kind: SessionKind::Server, random: 0 };
        let [Outcome::Opened(id)] = apply(machine, &[open])[..] else { panic!("no session") };
        Session { id, seq: Seq(0) }
    }

    /// Executes commands in one entry.
    pub fn execute(&mut self, machine: &mut Machine<StateStore>, commands: Vec<Command>) {
        let propose = |command| {
            self.seq.0 += 1;
            Proposal::plain_write(self.id, self.seq, command)
        };
        for outcome in apply(machine, &commands.into_iter().map(propose).collect::<Vec<_>>()) {
            assert!(matches!(outcome, Outcome::Reply(_)), "{outcome:?}");
        }
    }
}

/// Applies the next entry, 25 ms after the previous one.
pub fn apply(machine: &mut Machine<StateStore>, proposals: &[Proposal]) -> Vec<Outcome> {
    let Applied { index, term, clock, .. } = *machine.applied();
    let data = if proposals.is_empty() { Bytes::new() } else { Proposals::encode(proposals) };
    let entry =
        Entry { index: Index(index.0 + 1), term: term.max(Term(1)), clock: ClusterTime(clock.0 + 25), data };
    machine.apply(&[entry]).unwrap().into_iter().map(|(_, outcome)| outcome).collect()
}

/// Gives the upper half of the machine's slots to a new shard.
pub fn split_in_half(machine: &mut Machine<StateStore>) {
    let (number, call) = (Index(machine.applied().index.0 + 1), next_call(machine));
    let at = machine.members().slots.middle().expect("the shard has several slots");
    let settings = Limits { cluster_mode: ClusterMode::Strict, ..Limits::DEFAULT }.settings();
    let (directory, addresses, levels) = (DirectoryId(number.0.into()), Addresses::default(), Levels::KNOWN);
    let changes = [
        Change::Set { settings },
        Change::Join { directory, addresses, levels, purpose: MemberPurpose::Split { at: None } },
        Change::Split(SplitStep::Begin { at, servers: 1 }),
        Change::Split(SplitStep::Cut(number)),
        Change::Split(SplitStep::Commit(number)),
    ];
    let outcomes = apply(machine, &changes.map(|change| Proposal::Admin { call, change }));
    assert!(!machine.members().slots.contains(at), "{outcomes:?}");
}

fn next_call(machine: &Machine<StateStore>) -> CallId {
    CallId { node: NodeId(1), nonce: machine.applied().index.0 + 1 }
}
