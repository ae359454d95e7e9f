//! Differential test of the state machine against the session model.

use std::slice;

use super::{
    session_log::{KEYS, SessionLog, Step, Then},
    session_model::SessionModel,
};
use crate::{
    Applied, Command, Entry, GroupId, Index, Machine, MemStore, Proposal, Proposals, Reader, SnapshotReader,
    SnapshotWriter, Store, state_hash,
    store::{
        layout::{CHUNK, ORPHAN},
        snapshot::Part,
    },
    verify,
};

/// Executes a log that is generated from these bytes. The machine and the model must agree on every
/// outcome, and restarts and snapshots must change nothing.
pub fn machine(data: &[u8]) {
    let mut machine = open(MemStore::new());
    let mut model = SessionModel::default();
    for Step { entry, proposals, then } in SessionLog::new(data) {
        if !entry.data.is_empty() {
            assert_eq!(Proposals::decode(entry.data.clone()).as_ref(), Ok(&proposals), "a payload decodes");
        }
        let outcomes = machine.apply(slice::from_ref(&entry)).expect("a store in memory does not fail");
        let expected: Vec<_> =
            proposals.iter().map(Proposal::wait_key).zip(model.apply(&entry, &proposals)).collect();
        assert_eq!(outcomes, expected, "entry {}: {proposals:?}", entry.index);
        assert_eq!(machine.sessions(), model.sessions(), "entry {}", entry.index);
        match then {
            Then::Next => {}
            Then::Restart => machine = open(machine.store().clone()),
            Then::Restore => {
                let restored = restored(machine.store());
                assert_eq!(restored, *machine.store(), "a snapshot holds all");
                machine.replace(restored).expect("a valid snapshot can be gone on from");
            }
        }
    }
    for key in KEYS {
        let get = Command::get(key);
        assert_eq!(machine.read(&get).expect("a valid state can be read"), model.get(key.as_bytes()));
    }
    verify(machine.store()).expect("every record has its place");
    free_all(&mut machine);
}

/// Checks that entries without proposals free all chunks of removed values.
pub fn free_all(machine: &mut Machine<MemStore>) {
    let count = |machine: &Machine<MemStore>, space| {
        let mut count = 0;
        let counted = machine.store().scan(&[space], &[space + 1], &mut |_, _| {
            count += 1;
            true
        });
        counted.expect("a store in memory does not fail");
        count
    };
    for _ in 0..count(machine, CHUNK) {
        let Applied { index, term, clock, .. } = *machine.applied();
        let entry = Entry { index: Index(index.0 + 1), term, clock, ..Entry::default() };
        machine.apply(&[entry]).expect("a store in memory does not fail");
    }
    assert_eq!(count(machine, ORPHAN), 0, "each entry frees a chunk");
    verify(machine.store()).expect("every record has its place");
}

fn open(store: MemStore) -> Machine<MemStore> {
    Machine::open(store, Applied::at_newest_level()).expect("a valid state can be opened")
}

/// Store of a member that has received a snapshot of `store`.
pub fn restored(store: &MemStore) -> MemStore {
    const GROUP: GroupId = GroupId(1);
    let mut writer = SnapshotWriter::new(store.view(), GROUP).expect("the state is not empty");
    let mut reader = SnapshotReader::new(GROUP);
    let mut pairs = Vec::new();
    while let Some(block) = writer.next_block().expect("a store in memory does not fail") {
        if let Part::Pairs(some) = reader.push(block).expect("a snapshot just made is valid") {
            pairs.extend(some);
        }
    }
    let header = reader.finish().expect("a snapshot has an end");
    assert_eq!(&header, writer.header());
    let restored = MemStore::from_pairs(pairs).expect("a snapshot holds an applied record");
    assert_eq!(state_hash(&restored).ok(), state_hash(store).ok());
    restored
}
