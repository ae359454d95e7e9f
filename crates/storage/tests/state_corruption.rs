//! A state that is corrupt, incomplete or in use: refused with the file's name, or detected on
//! reading.

use std::{fs, time::Duration};

use pontoon_kv::{GroupId, Index, Reader, Store};
use pontoon_storage::{
    StateStore,
    state::{Notice, OpenError},
};

use crate::common::{
    Directory, GROUP, Model, Rng, contents, copy, files, flip, ignore_notices, random_batch,
    state::{flush, open, open_with_notices, put, small, write},
};

fn try_open(directory: &Directory, group: GroupId) -> Result<StateStore, OpenError> {
    StateStore::open(directory.path(), group, small(), ignore_notices())
}

/// A closed directory with tables of records, and of blobs.
fn filled() -> (Directory, Model) {
    let directory = Directory::new();
    let (mut store, heard) = open_with_notices(directory.path(), small());
    let (mut random, mut model) = (Rng::new(21), Model::new());
    for _ in 0..150 {
        write(&mut store, &mut model, random_batch(&mut random, 2000));
    }
    flush(&store, &heard);
    drop(store);
    // Reopens the state until no compaction is left and only needed files remain.
    let mut before = files(directory.path());
    loop {
        drop(open(directory.path()));
        let after = files(directory.path());
        if after == before {
            assert!(!files(&directory.join("gen-1/blob-tree/tables")).is_empty());
            return (directory, model);
        }
        before = after;
    }
}

#[test]
fn corrupt_records_are_never_served() {
    let (directory, model) = filled();
    let mut refused = 0;
    for (path, bytes) in files(directory.path()) {
        let name = path.strip_prefix(directory.path()).expect("below").to_owned();
        if name.ends_with("LOCK") {
            continue;
        }
        let step = (bytes.len() / 40).max(1);
        for offset in (0..bytes.len()).step_by(step) {
            let corrupt = copy(directory.path());
            flip(&corrupt.path().join(&name), offset);
            let Ok(store) = try_open(&corrupt, GROUP) else {
                refused += 1;
                continue;
            };
            let mut served = Model::new();
            let scanned = store.scan(&[], &[], &mut |key, value| {
                served.insert(key, value);
                true
            });
            assert!(scanned.is_err() || served == model, "{name:?}, byte {offset}: corrupt data was served");
            if let Err(error) = scanned {
                assert!(corrupt.join("gen-1/CORRUPT").exists(), "{name:?}, byte {offset}: {error}");
                // A compaction may have replaced the table, without reading its corrupt index.
                if store.handle().scrub().verify_marked().is_ok() {
                    assert!(contents(&store) == model, "{name:?}, byte {offset}");
                }
            }
        }
    }
    assert!(refused > 100, "only {refused} corruptions were detected at startup");
}

#[test]
fn missing_and_truncated_files_are_refused() {
    let (directory, _) = filled();
    for (path, bytes) in files(directory.path()) {
        let name = path.strip_prefix(directory.path()).expect("below").to_owned();
        if name.ends_with("LOCK") {
            continue;
        }
        for keep in [None, Some(0), Some(bytes.len() / 2), Some(bytes.len() - 1)] {
            let corrupt = copy(directory.path());
            let path = corrupt.path().join(&name);
            match keep {
                None => fs::remove_file(&path).expect("removed"),
                Some(keep) => fs::write(&path, &bytes[..keep]).expect("cut"),
            }
            let before = files(corrupt.path());
            let error = try_open(&corrupt, GROUP).err();
            assert!(matches!(error, Some(OpenError::Corrupt { .. })), "{name:?} cut to {keep:?}: {error:?}");
            assert_eq!(files(corrupt.path()), before, "{name:?} cut to {keep:?}");
        }
    }
}

#[test]
fn another_groups_state_is_refused() {
    let (directory, _) = filled();
    let error = try_open(&directory, GroupId(2)).err().expect("it belongs to group 1");
    assert!(error.to_string().contains("belongs to group 1, not to group 2"), "{error}");
}

#[test]
fn an_open_state_is_not_opened_twice() {
    let directory = Directory::new();
    let _store = open(directory.path());
    assert!(matches!(try_open(&directory, GROUP), Err(OpenError::Locked(_))));
}

#[test]
fn after_a_failed_flush_the_store_refuses_all_batches() {
    let directory = Directory::new();
    let (mut store, heard) = open_with_notices(directory.path(), small());
    store.write(Index(1), put("key", "value")).expect("the store accepts it");
    fs::remove_dir_all(directory.path().join("gen-1")).expect("removed");
    store.handle().request_flush();
    let notice = heard.recv_timeout(Duration::from_secs(60)).expect("a notice comes");
    assert!(matches!(notice, Notice::Failed(_)), "{notice:?}");
    let error = store.write(Index(2), put("key", "value")).expect_err("refused");
    assert!(error.to_string().contains("gen-1"), "{error}");
    assert_eq!(store.durable(), Index(0));
}
