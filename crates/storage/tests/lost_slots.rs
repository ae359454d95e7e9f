//! After a split, a shard gives back the disk space of the other half by itself.

use bytes::Bytes;
use pontoon_kv::{
    Addresses, Applied, CallId, Change, ClusterMode, ClusterTime, Command, Entry, FolderId, ForSplit, Guard,
    Index, Levels, Limits, Machine, NodeId, Outcome, Proposal, Proposals, Seq, SessionKind, Slot, SplitStep,
    Term, verify,
};
use pontoon_storage::StateStore;

use crate::common::{Folder, Rng, await_none, state::open_with_tiny_tables};

const CALL: CallId = CallId { node: NodeId(1), nonce: 1 };

fn apply(machine: &mut Machine<StateStore>, proposals: &[Proposal]) -> Vec<Outcome> {
    let index = Index(machine.applied().index.0 + 1);
    let data = if proposals.is_empty() { Bytes::new() } else { Proposals::encode(proposals) };
    let entry = Entry { index, term: Term(1), clock: ClusterTime(25 * index.0), data };
    machine.apply(&[entry]).unwrap().into_iter().map(|(_, outcome)| outcome).collect()
}

fn split_in_half(machine: &mut Machine<StateStore>) {
    let number = Index(machine.applied().index.0 + 1);
    let settings = Limits { cluster_mode: ClusterMode::Strict, ..Limits::DEFAULT }.settings();
    let (addresses, levels) = (Addresses::default(), Levels::default());
    let changes = [
        Change::Set { settings },
        Change::Join { folder: FolderId(1), addresses, levels, for_split: Some(ForSplit::default()) },
        Change::Split(SplitStep::Begin { at: Slot::new(8192).unwrap(), servers: 1 }),
        Change::Split(SplitStep::Cut(number)),
        Change::Split(SplitStep::Commit(number)),
    ];
    apply(machine, &changes.map(|change| Proposal::Admin { call: CALL, change }));
}

/// Head records are in the order of their slots, but the chunks of long values aren't.
#[test]
fn a_split_frees_the_space_of_the_other_half() {
    const STORED_BYTES: usize = 2_000_000;
    for value_bytes in [1_000, 10_000] {
        let (folder, mut rng) = (Folder::in_memory(), Rng::new(1));
        let mut machine = Machine::open(open_with_tiny_tables(folder.path()), Applied::default()).unwrap();
        let open = Proposal::Open { call: CALL, kind: SessionKind::Server, random: 0 };
        let [Outcome::Opened(session)] = apply(&mut machine, &[open])[..] else { panic!("no session") };
        for seq in (1..).map(Seq).take(STORED_BYTES / value_bytes) {
            let command = Command::set(format!("key{}", seq.0), rng.bytes(value_bytes));
            apply(
                &mut machine,
                &[Proposal::Server {
                    session,
                    seq,
                    ack: seq,
                    attempt: 1,
                    guard: Guard::None,
                    write_id: None,
                    command,
                }],
            );
        }
        machine.store().handle().request_flush();
        await_none(|| (machine.store().durable() < machine.applied().index).then(|| "no flush".into()));
        assert!(machine.store().disk_bytes() > STORED_BYTES as u64);

        split_in_half(&mut machine);
        for _ in 0..10 {
            apply(&mut machine, &[]);
        }
        assert!(!machine.has_work());
        await_none(|| {
            let bytes = machine.store().disk_bytes();
            (bytes > STORED_BYTES as u64 * 3 / 4)
                .then(|| format!("{bytes} bytes of values of {value_bytes} are left"))
        });
        verify(&machine.view()).unwrap();
    }
}
