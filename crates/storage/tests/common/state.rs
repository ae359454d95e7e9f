//! Helpers for state store tests.

use std::{iter, path::Path, sync::mpsc::Receiver, time::Duration};

use bytes::Bytes;
use pontoon_kv::{Index, Store, WriteBatch};
use pontoon_storage::{StateOptions, StateStore, state::Notice};

use super::{GROUP, Model, apply, await_durable, await_none, files, ignore_notices, notices};

pub fn small() -> StateOptions {
    StateOptions {
        memtable_bytes: 32 << 10,
        cache_bytes: 64 << 10,
        table_bytes: 32 << 20,
        open_files_max: 16,
        ..StateOptions::default()
    }
}

/// Like [`small`], for tests that wait for an idle store to collect its garbage.
pub fn impatient() -> StateOptions {
    StateOptions { garbage_interval: Duration::from_millis(300), ..small() }
}

pub fn open(directory: &Path) -> StateStore {
    open_with(directory, small())
}

pub fn open_with(directory: &Path, options: StateOptions) -> StateStore {
    StateStore::open(directory, GROUP, options, ignore_notices()).expect("the state opens")
}

pub fn open_with_notices(directory: &Path, options: StateOptions) -> (StateStore, Receiver<Notice>) {
    let (notify, notices) = notices();
    (StateStore::open(directory, GROUP, options, notify).expect("the state opens"), notices)
}

/// Opens a state that is too large for a rewrite once it has 128 KiB, so it compacts ranges.
pub fn open_with_tiny_tables(directory: &Path) -> StateStore {
    open_with(directory, StateOptions { table_bytes: 4 << 10, ..small() })
}

/// Creates a range-compacting state with these records, in the last level of its tree.
pub fn create_with_tiny_tables(directory: &Path, model: &mut Model, records: WriteBatch) -> StateStore {
    let mut store = open_with_tiny_tables(directory);
    // The first flush may move to the last level as it is. The others start a compaction, which
    // makes dozens of tables.
    for batch in [put("", ""), records].into_iter().chain(iter::repeat_n(put("", ""), 7)) {
        write_durably(&mut store, model, batch);
    }
    await_none(|| (files(directory).len() < 40).then(|| "there was no compaction".into()));
    drop(store);
    open_with_tiny_tables(directory)
}

/// Writes the next batch to a state and to its model.
pub fn write(store: &mut StateStore, model: &mut Model, batch: WriteBatch) {
    apply(model, &batch);
    store.write(Index(store.applied().0 + 1), batch).expect("the store accepts it");
}

/// Requests a flush, and waits for the notice that all batches are durable.
pub fn flush(store: &StateStore, notices: &Receiver<Notice>) {
    store.handle().request_flush();
    await_durable(notices, store.applied());
}

/// Writes the next batch to a state and to its model, and waits until the batch is durable.
pub fn write_durably(store: &mut StateStore, model: &mut Model, batch: WriteBatch) {
    write(store, model, batch);
    let index = store.applied();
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
