//! Checks of database sizes and their limits. `verify` also recomputes the sizes after each entry.

use bytes::Bytes;
use pontoon_kv::{Command, Database, Machine, MemStore, Reply, indexes, keyspaces};
use pontoon_resp::ErrorCode;

use crate::model::State;

/// The databases that have reached their limits before a request, with their sizes.
pub(crate) struct FullDatabases {
    sizes: Vec<(Database, u64)>,
    /// Whether only the request can change a size, and no split has suspended the limits.
    is_reaper_idle: bool,
}

impl FullDatabases {
    pub(crate) fn of(machine: &Machine<MemStore>) -> FullDatabases {
        let limit = |database| machine.limits().quotas.of(database).bytes_max;
        let limited = Database::all().filter(|database| limit(*database) > 0);
        let sizes = limited.map(|database| (database, machine.database_bytes(database).unwrap()));
        FullDatabases {
            sizes: sizes.filter(|(database, bytes)| *bytes >= limit(*database)).collect(),
            is_reaper_idle: machine.next_work().is_none(),
        }
    }

    /// Checks that only a full database refuses requests, and that producers can't grow it.
    pub(crate) fn check(self, machine: &Machine<MemStore>, request: &Command, reply: &Reply) {
        assert!(!is_oom(reply) || !self.sizes.is_empty(), "no database is full, but {request:?} is refused");
        if !self.is_reaper_idle {
            return;
        }
        for (database, before) in self.sizes {
            let after = machine.database_bytes(database).unwrap();
            if is_oom(reply) {
                assert_eq!(after, before, "{request:?} is refused");
            } else if request.parts().iter().all(Command::stores_data) {
                assert!(after <= before, "{request:?} has grown the full database {database}");
            }
        }
    }
}

/// Whether a request was refused because it would have grown a full database.
pub(crate) fn is_oom(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(error) if ErrorCode::OutOfMemory.begins(error))
}

/// Checks that each database's size is the sum of its keys' `MEMORY USAGE` and its indexes. The
/// reaper must have no work, because expired keys count until they are removed.
pub(crate) fn check_sums(machine: &Machine<MemStore>, state: State) {
    for keyspace in keyspaces(machine.store(), &machine.read_context()).unwrap() {
        let read = |words: &[Bytes]| state(&Command::parse(keyspace.database, words).unwrap());
        let Reply::Array(keys) = read(&["KEYS".into(), "*".into()]) else { panic!("no keys") };
        let usage = |key| {
            let Reply::Bytes(key) = key else { panic!("{key:?} is no key") };
            let Reply::Integer(bytes) = read(&["MEMORY".into(), "USAGE".into(), key]) else {
                panic!("no size")
            };
            bytes as u64
        };
        let indexes =
            indexes(machine.store()).unwrap().into_iter().filter(|index| index.database == keyspace.database);
        assert_eq!(
            keys.into_iter().map(usage).chain(indexes.map(|index| index.bytes)).sum::<u64>(),
            keyspace.bytes,
            "{keyspace:?}"
        );
    }
}
