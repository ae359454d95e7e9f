//! Shared parts of the benchmarks: requests in blocks, and a machine that applies them.

#![allow(dead_code, unreachable_pub, reason = "each benchmark uses some of it")]

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use pontoon_kv::{
    Applied, CallId, ClusterTime, Command, Entry, Index, Machine, MemStore, NodeId, Outcome, Proposal,
    Proposals, Seq, SessionId, SessionKind, Term, WriteId, WriteKind,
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

/// The sessions of the requests: a server's, and a client's if they have write ids.
#[derive(Clone, Copy)]
pub struct Sessions {
    pub server: SessionId,
    pub client: Option<SessionId>,
}

/// The requests `first`, ... of a session, as one block.
pub fn block(sessions: Sessions, first: u64, command: impl Fn(u64) -> Command) -> Vec<Proposal> {
    /// A server gives a client's repetition a new number in its own session.
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let request = |seq| {
        let (command, seq, ack) = (command(seq), Seq(seq), Seq(first));
        let write_id =
            sessions.client.map(|session| WriteId { session, seq, ack, kind: WriteKind::Unordered });
        let own = if write_id.is_some() { Seq(NEXT.fetch_add(1, Ordering::Relaxed)) } else { seq };
        Proposal::Server { session: sessions.server, seq: own, ack: own, attempt: 1, write_id, command }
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

/// A machine that has applied one entry, with the sessions for requests of this kind.
pub fn machine(kind: SessionKind) -> (Machine<MemStore>, Sessions) {
    let mut machine = Machine::open(MemStore::new(), Applied::default()).unwrap();
    let call = CallId { node: NodeId(1), nonce: 1 };
    let opens =
        [SessionKind::Server, SessionKind::Client].map(|kind| Proposal::Open { call, kind, random: 0 });
    let outcomes = machine.apply(&[entry(1, &opens)]).unwrap();
    let [(_, Outcome::Opened(server)), (_, Outcome::Opened(client))] = outcomes[..] else {
        panic!("the sessions are opened")
    };
    (machine, Sessions { server, client: (kind == SessionKind::Client).then_some(client) })
}
