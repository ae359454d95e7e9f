//! A state that is damaged, incomplete or in use: refused with the file's name, or detected on
//! reading.

use std::{fs, time::Duration};

use pontoon_kv::{GroupId, Index, Reader, Store};
use pontoon_storage::{
    StateStore,
    state::{Notice, OpenError},
};

use crate::common::{
    Folder, GROUP, Model, Rng, copy, files, flip, ignore_notices, random_batch,
    state::{flush, open, open_with_notices, put, small, write},
};

fn try_open(folder: &Folder, group: GroupId) -> Result<StateStore, OpenError> {
    StateStore::open(folder.path(), group, small(), ignore_notices())
}

/// A closed folder with tables of records, and of blobs.
fn filled() -> (Folder, Model) {
    let folder = Folder::new();
    let (mut store, heard) = open_with_notices(folder.path(), small());
    let (mut random, mut model) = (Rng::new(21), Model::new());
    for _ in 0..150 {
        write(&mut store, &mut model, random_batch(&mut random, 2000));
    }
    flush(&store, &heard);
    drop(store);
    // Reopens the state until no compaction is left and only needed files remain.
    let mut before = files(folder.path());
    loop {
        drop(open(folder.path()));
        let after = files(folder.path());
        if after == before {
            assert!(!files(&folder.join("gen-1/blob-tree/tables")).is_empty());
            return (folder, model);
        }
        before = after;
    }
}

#[test]
fn damaged_records_are_never_served() {
    let (folder, model) = filled();
    let mut refused = 0;
    for (path, bytes) in files(folder.path()) {
        let name = path.strip_prefix(folder.path()).expect("below").to_owned();
        if name.ends_with("LOCK") {
            continue;
        }
        let step = (bytes.len() / 40).max(1);
        for offset in (0..bytes.len()).step_by(step) {
            let damaged = copy(folder.path());
            flip(&damaged.path().join(&name), offset);
            let Ok(store) = try_open(&damaged, GROUP) else {
                refused += 1;
                continue;
            };
            let mut served = Model::new();
            let scanned = store.scan(&[], &[], &mut |key, value| {
                served.insert(key, value);
                true
            });
            assert!(scanned.is_err() || served == model, "{name:?}, byte {offset}: damaged data were served");
        }
    }
    assert!(refused > 100, "only {refused} damages were refused at the start");
}

#[test]
fn missing_and_truncated_files_are_refused() {
    let (folder, _) = filled();
    for (path, bytes) in files(folder.path()) {
        let name = path.strip_prefix(folder.path()).expect("below").to_owned();
        if name.ends_with("LOCK") {
            continue;
        }
        for keep in [None, Some(0), Some(bytes.len() / 2), Some(bytes.len() - 1)] {
            let damaged = copy(folder.path());
            let path = damaged.path().join(&name);
            match keep {
                None => fs::remove_file(&path).expect("removed"),
                Some(keep) => fs::write(&path, &bytes[..keep]).expect("cut"),
            }
            let before = files(damaged.path());
            let error = try_open(&damaged, GROUP).err();
            assert!(matches!(error, Some(OpenError::Damaged { .. })), "{name:?} cut to {keep:?}: {error:?}");
            assert_eq!(files(damaged.path()), before, "{name:?} cut to {keep:?}");
        }
    }
}

#[test]
fn another_groups_state_is_refused() {
    let (folder, _) = filled();
    let error = try_open(&folder, GroupId(2)).err().expect("it belongs to group 1");
    assert!(error.to_string().contains("belongs to group 1, not to group 2"), "{error}");
}

#[test]
fn an_open_state_is_not_opened_twice() {
    let folder = Folder::new();
    let _store = open(folder.path());
    assert!(matches!(try_open(&folder, GROUP), Err(OpenError::Locked(_))));
}

#[test]
fn after_a_failed_flush_the_store_refuses_all_batches() {
    let folder = Folder::new();
    let (mut store, heard) = open_with_notices(folder.path(), small());
    store.write(Index(1), put("key", "value")).expect("the store accepts it");
    fs::remove_dir_all(folder.path().join("gen-1")).expect("removed");
    store.handle().request_flush();
    let notice = heard.recv_timeout(Duration::from_secs(60)).expect("a notice comes");
    assert!(matches!(notice, Notice::Failed(_)), "{notice:?}");
    let error = store.write(Index(2), put("key", "value")).expect_err("refused");
    assert!(error.to_string().contains("gen-1"), "{error}");
    assert_eq!(store.durable(), Index(0));
}
