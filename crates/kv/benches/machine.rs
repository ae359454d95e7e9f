//! The cost of applying an entry of 64 requests to a state in memory, for the requests that
//! `testing/ratchet` doesn't count: those in clients' sessions, copies, and appends.

use std::slice;

use bytes::Bytes;
use divan::{AllocProfiler, Bencher, black_box, counter::ItemsCount};
use mimalloc::MiMalloc;
use pontoon_kv::{
    Applied, CallId, ClusterTime, Command, Entry, Guard, Index, Machine, MemStore, NodeId, Outcome, Proposal,
    Proposals, Refusal, Reply, Seq, SessionId, SessionKind, Term, WriteId, WriteKind,
};

/// Requests in an entry.
const REQUESTS: u64 = 64;

/// The sessions that the first entry opens.
const SERVER: SessionId = SessionId(1 << 16);
const CLIENT: SessionId = SessionId(1 << 16 | 1);

/// The server's allocator, with a count of allocations.
#[global_allocator]
static ALLOCATOR: AllocProfiler<MiMalloc> = AllocProfiler::new(MiMalloc);

fn main() {
    divan::main();
}

/// Executed, and the reply recorded.
#[divan::bench]
fn client_new(bencher: Bencher) {
    let request = |seq| of_client(seq, seq);
    measure(bencher, request, |outcome| *outcome == Outcome::Reply(Reply::Ok));
}

/// Answered from the session's record.
#[divan::bench]
fn client_duplicate(bencher: Bencher) {
    let request = |seq| of_client(seq, 1 + (seq - 1) % REQUESTS);
    measure(bencher, request, |outcome| *outcome == Outcome::Reply(Reply::Ok));
}

#[divan::bench]
fn server_duplicate(bencher: Bencher) {
    let request = |seq| of_server(1 + (seq - 1) % REQUESTS, None, set(seq));
    measure(bencher, request, |outcome| *outcome == Outcome::Refused(Refusal::Stale));
}

/// The first entry gives each value several chunks.
#[divan::bench]
fn append(bencher: Bencher) {
    let request = |seq| {
        let value = vec![b'a'; if seq <= REQUESTS { 64 << 10 } else { 64 }];
        of_server(seq, None, Command::append(format!("key:{}", seq % REQUESTS), value))
    };
    measure(bencher, request, |outcome| matches!(outcome, Outcome::Reply(Reply::Integer(_))));
}

fn set(number: u64) -> Command {
    Command::set(format!("key:{:012}", number * 617 % 1_000), Bytes::from_static(&[b'v'; 256]))
}

fn of_server(seq: u64, write_id: Option<WriteId>, command: Command) -> Proposal {
    Proposal::Server {
        session: SERVER,
        seq: Seq(seq),
        ack: Seq(seq),
        attempt: 1,
        guard: Guard::None,
        step_limit: None,
        write_id,
        command,
    }
}

/// A client's `SET`, which acknowledges the requests of all earlier entries.
fn of_client(server_seq: u64, seq: u64) -> Proposal {
    let ack = Seq(seq - (seq - 1) % REQUESTS);
    let write_id = WriteId {
        session: CLIENT,
        seq: Seq(seq),
        ack,
        kind: WriteKind::Unordered,
        sender: Default::default(),
    };
    of_server(server_seq, Some(write_id), set(seq))
}

/// Applies the requests 1, 2, 3... The measurement begins with their third entry.
fn measure(bencher: Bencher, request: impl Fn(u64) -> Proposal, is_expected: impl Fn(&Outcome) -> bool) {
    let mut machine = Machine::open(MemStore::new(), Applied::at_newest_level()).unwrap();
    let call = CallId { node: NodeId(1), nonce: 1 };
    let open = |kind| Proposal::Open { call, kind, random: 0 };
    machine
        .apply(&[entry(1, &[open(SessionKind::Server), open(SessionKind::Client(Default::default()))])])
        .unwrap();
    let mut entries = (0..).map(|at| {
        let requests: Vec<_> = (1..=REQUESTS).map(|seq| request(at * REQUESTS + seq)).collect();
        entry(at + 2, &requests)
    });
    let mut next = || entries.next().unwrap();
    machine.apply(&[next()]).unwrap();
    let outcomes = machine.apply(&[next()]).unwrap();
    assert!(outcomes.iter().all(|(_, outcome)| is_expected(outcome)), "{outcomes:?}");
    bencher
        .counter(ItemsCount::new(REQUESTS))
        .with_inputs(next)
        .bench_local_refs(|entry| drop(black_box(machine.apply(slice::from_ref(entry)).unwrap())));
}

fn entry(index: u64, proposals: &[Proposal]) -> Entry {
    let data = Proposals::encode(proposals);
    Entry { index: Index(index), term: Term(1), clock: ClusterTime(index), data }
}
