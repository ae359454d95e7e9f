//! Helpers for tests of the state.

use std::{iter, path::Path};

use bytes::Bytes;
use pontoon_kv::{GroupId, Index, Store, WriteBatch};
use pontoon_storage::{StateOptions, StateStore};

use super::{Model, apply, await_none, files, ignore_notices};

pub const GROUP: GroupId = GroupId(1);

pub fn small() -> StateOptions {
    StateOptions {
        memtable_bytes: 32 << 10,
        cache_bytes: 64 << 10,
        table_bytes: 32 << 20,
        open_files_max: 16,
    }
}

pub fn open(folder: &Path) -> StateStore {
    StateStore::open(folder, GROUP, small(), ignore_notices()).expect("the state opens")
}

/// Opens a state that is too large for a rewrite once it has 128 KiB, so it compacts ranges.
pub fn open_with_tiny_tables(folder: &Path) -> StateStore {
    let options = StateOptions { table_bytes: 4 << 10, ..small() };
    StateStore::open(folder, GROUP, options, ignore_notices()).expect("the state opens")
}

/// Creates such a state with these records, in the last level of its tree.
pub fn create_with_tiny_tables(folder: &Path, model: &mut Model, records: WriteBatch) -> StateStore {
    let mut store = open_with_tiny_tables(folder);
    // The first flush may move to the last level as it is. The others start a compaction, which
    // makes dozens of tables.
    for batch in [put("", ""), records].into_iter().chain(iter::repeat_n(put("", ""), 7)) {
        write_durably(&mut store, model, batch);
    }
    await_none(|| (files(folder).len() < 40).then(|| "there was no compaction".into()));
    drop(store);
    open_with_tiny_tables(folder)
}

/// Writes the next batch to a state and to its model, and waits until the batch is durable.
pub fn write_durably(store: &mut StateStore, model: &mut Model, batch: WriteBatch) {
    let index = Index(store.applied().0 + 1);
    apply(model, &batch);
    store.write(index, batch).expect("the store accepts it");
    store.handle().request_flush();
    await_none(|| (store.durable() < index).then(|| format!("batch {index} isn't durable")));
}

/// Acts like a server with a full disk until the state's tables have at most this size.
pub fn await_space(store: &StateStore, bytes_max: u64) {
    await_none(|| {
        store.handle().request_space();
        let bytes = store.disk_bytes();
        (bytes > bytes_max).then(|| format!("{bytes} bytes are left, not {bytes_max}"))
    });
}

pub fn put(key: &str, value: &str) -> WriteBatch {
    WriteBatch::from([(Bytes::from(format!("\x01{key}")), Some(Bytes::from(value.to_owned())))])
}
