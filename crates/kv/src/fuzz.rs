//! Entry points for fuzzers and mutation tests of the decoders and the state machine. Each takes
//! arbitrary bytes and panics if a property is violated. Commands are fuzzed in `testing/swarm`.

mod machine;
mod session_log;
mod session_model;
mod snapshot;
mod users;

use bytes::Bytes;

pub use self::{
    machine::{free_all, machine, restored},
    session_log::{SessionLog, Step, Then},
    snapshot::{snapshot, unframed},
    users::user_change,
};
use crate::{
    Applied, Command, CommandError, Database, Encoding, Index, Machine, MemStore, Member, Proposals, Reply,
    Shard, Split,
    data::{import::Import, overlay::Overlay, reaper::Orphan, record::Head},
    exec::{
        acl::UserRecord,
        call::{Budget, Call, documents::SPLIT_THRESHOLD},
    },
    machine::{session::Session, system::SettingRecord},
    redis::rdb::StreamPart,
    store::{
        arena::Arena,
        layout::{USER_KEY_PREFIX_BYTES, key_tail},
    },
};

/// Decodes the payload of a log entry. Valid bytes must decode to proposals that encode to the same
/// bytes.
pub fn proposals(data: &[u8]) {
    if let Ok((proposer, proposals)) = Proposals::decode_with_users(Bytes::copy_from_slice(data)) {
        assert_eq!(
            Proposals::encode_with_users(proposer, &proposals),
            data,
            "a payload has exactly one encoding"
        );
    }
}

/// Decodes the bytes as each type of record, and as a reply. If they are valid, the value must
/// encode to the same bytes.
pub fn store_record(data: &[u8]) {
    fn check<T: Encoding>(record: &Bytes) {
        if let Ok(value) = T::decode(record.clone()) {
            assert_eq!(value.encode(), record, "a {} has exactly one encoding", T::NAME);
        }
    }
    let record = Bytes::copy_from_slice(data);
    check::<Applied>(&record);
    check::<Session>(&record);
    check::<Orphan>(&record);
    check::<Import>(&record);
    check::<StreamPart>(&record);
    check::<Reply>(&record);
    check::<SettingRecord>(&record);
    check::<Member>(&record);
    check::<Split>(&record);
    check::<Shard>(&record);
    check::<UserRecord>(&record);
    let (head, tail) = Head::decode(record);
    if !head.is_corrupt {
        let user_key = if tail.is_empty() { Vec::new() } else { vec![b'k'; USER_KEY_PREFIX_BYTES] };
        let user_key = [&user_key, &tail[..]].concat();
        assert_eq!(key_tail(&user_key), tail);
        assert_eq!(
            head.encode(&user_key, &mut Arena::default()),
            data,
            "a head record has exactly one encoding"
        );
    }
}

/// Runs `work`, during which this thread splits the JSON values in one database if they are longer
/// than `bytes`, instead of 4 KiB.
pub fn with_split_threshold<T>(database: Database, bytes: usize, work: impl FnOnce() -> T) -> T {
    let outer = SPLIT_THRESHOLD.replace(Some((database, bytes)));
    let result = work();
    SPLIT_THRESHOLD.set(outer);
    result
}

/// Executes a command as the next log entry would, for up to `steps_max` steps, and discards its
/// changes. Returns the reply and the steps that the command has counted.
///
/// # Panics
///
/// If the command runs out of steps or memory, and leaves a change.
pub fn dry_run(machine: &Machine<MemStore>, command: &Command, steps_max: u64) -> (Reply, u64) {
    let context = machine.read_context();
    let mut arena = Arena::default();
    let mut state = Overlay::new(machine.store(), context.index, context.databases, &mut arena);
    state.indexes = crate::data::index::Catalog::load(machine.store()).expect("the catalog is intact");
    state.begin(Index(context.index.0 + 1), context.applied);
    let mut budget = Budget::new(context.limits.write_reply_bytes_max(), true);
    budget.step_limit = Some(steps_max);
    let reply = Call::in_log(command, &context.limits, &mut budget, &mut state).run();
    let reply = reply.expect("a store in memory does not fail");
    let steps = state.usage.steps;
    if [CommandError::TOO_MANY_STEPS, CommandError::TOO_MUCH_MEMORY].map(Reply::from).contains(&reply) {
        assert!(!state.cleanup.has_orphans() && state.finish().0.is_empty(), "{command:?} has left changes");
    }
    (reply, steps)
}
