//! Shared parts of the benchmarks: requests in blocks, and a machine that applies them.

#![allow(dead_code, unreachable_pub, reason = "each benchmark uses some of it")]

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, ClusterTime, Command, Entry, Index, Machine, MemStore, NodeId, Outcome, Proposal,
    Proposals, Seq, SessionId, SessionKind, Term,
};

/// Requests in an entry.
pub const REQUESTS: usize = 64;
/// Keys of the state.
pub const KEYS: u64 = 1_000;

/// Sets the `number`th key to 256 bytes.
pub fn set(number: u64) -> Command {
    Command::set(key(number), Bytes::from_static(&[b'v'; 256]))
}

/// Consecutive numbers give keys far apart, and all keys before one comes again.
pub fn key(number: u64) -> Bytes {
    format!("key:{:012}", number * 617 % KEYS).into()
}

/// The requests `first`, ... of a session, as one block.
pub fn block(
    session: (SessionKind, SessionId),
    first: u64,
    command: impl Fn(u64) -> Command,
) -> Vec<Proposal> {
    let (kind, session) = session;
    let request = |seq| match kind {
        SessionKind::Client => {
            Proposal::Once { session, seq: Seq(seq), ack: Seq(first), command: command(seq) }
        }
        SessionKind::Server => Proposal::Server {
            session,
            seq: Seq(seq),
            ack: Seq(first),
            attempt: 1,
            slot: None,
            command: command(seq),
        },
    };
    (first..first + REQUESTS as u64).map(request).collect()
}

/// An entry of these proposals.
pub fn entry(index: u64, proposals: &[Proposal]) -> Entry {
    Entry {
        index: Index(index),
        term: Term(1),
        clock: ClusterTime(index),
        data: Proposals::encode(proposals),
    }
}

/// A machine with a session of this kind that has applied one entry.
pub fn machine(kind: SessionKind) -> (Machine<MemStore>, (SessionKind, SessionId)) {
    let mut machine = Machine::open(MemStore::new(), Applied::default()).unwrap();
    let call = CallId { node: NodeId(1), nonce: 1 };
    let outcomes = machine.apply(&[entry(1, &[Proposal::Open { call, kind, random: 0 }])]).unwrap();
    let Outcome::Opened(session) = outcomes[0].1 else { panic!("the session is opened") };
    (machine, (kind, session))
}
