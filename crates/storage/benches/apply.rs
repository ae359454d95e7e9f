//! Applies an entry of 64 plain `SET`s of 256 bytes to a store with 100,000 keys.

use std::{slice, sync::Arc};

use bytes::Bytes;
use divan::{AllocProfiler, Bencher, black_box, counter::ItemsCount};
use mimalloc::MiMalloc;
use pontoon_kv::{
    Applied, CallId, ClusterTime, Command, Entry, GroupId, Index, Machine, NodeId, Outcome, Proposal,
    Proposals, Seq, SessionId, SessionKind, Term,
};
use pontoon_storage::{StateOptions, StateStore};

const REQUESTS: u64 = 64;
const KEYS: u64 = 100_000;

/// The server's allocator, with a count of allocations.
#[global_allocator]
static ALLOCATOR: AllocProfiler<MiMalloc> = AllocProfiler::new(MiMalloc);

fn main() {
    divan::main();
}

#[divan::bench]
fn apply_plain_set(bencher: Bencher) {
    let folder = tempfile::tempdir().unwrap();
    let ignore_notices = Arc::new(|_notice| {});
    let store =
        StateStore::open(&folder.path().join("state"), GroupId(1), StateOptions::default(), ignore_notices);
    let mut machine = Machine::open(store.unwrap(), Applied::default()).unwrap();
    let call = CallId { node: NodeId(1), nonce: 1 };
    let open = Proposal::Open { call, kind: SessionKind::Server, random: 0 };
    let Outcome::Opened(session) = machine.apply(&[entry(1, &[open])]).unwrap()[0].1 else {
        panic!("the session is opened");
    };
    let mut index = 1;
    let mut next = || {
        index += 1;
        sets(index, session)
    };
    for _ in 0..KEYS.div_ceil(REQUESTS) {
        machine.apply(&[next()]).unwrap();
    }
    bencher
        .counter(ItemsCount::new(REQUESTS))
        .with_inputs(next)
        .bench_local_refs(|entry| drop(black_box(machine.apply(slice::from_ref(entry)).unwrap())));
}

/// The entry at `index`, which is at least 2. Its requests belong to the session that entry 1
/// opened.
fn sets(index: u64, session: SessionId) -> Entry {
    let first = 1 + (index - 2) * REQUESTS;
    let set = |seq: u64| Proposal::Server {
        session,
        seq: Seq(seq),
        ack: Seq(first),
        attempt: 1,
        write_id: None,
        // Consecutive requests have keys far apart, and all keys come before one comes again.
        command: Command::set(format!("key:{:012}", seq * 61_803 % KEYS), Bytes::from_static(&[b'v'; 256])),
    };
    entry(index, &(first..first + REQUESTS).map(set).collect::<Vec<_>>())
}

fn entry(index: u64, proposals: &[Proposal]) -> Entry {
    Entry {
        index: Index(index),
        term: Term(1),
        clock: ClusterTime(index),
        data: Proposals::encode(proposals),
    }
}
