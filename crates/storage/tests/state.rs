//! The state store: whole batches, views, background flushes, and snapshots that replace the state.

use std::{fs, path::Path, sync::Arc};

use bytes::Bytes;
use pontoon_kv::{Index, Reader, Store, WriteBatch};
use pontoon_storage::{StateOptions, StateStore};

use crate::common::{
    Directory, Model, Rng, apply, await_durable, await_none, contents, copy, files, random_batch,
    random_value,
    state::{await_space, flush, open, open_with, open_with_notices, put, small, write},
};

fn pairs(model: &Model) -> Vec<(Bytes, Bytes)> {
    model.iter().map(|(key, value)| (key.clone(), value.clone())).collect()
}

#[test]
fn a_new_state_is_empty() {
    let directory = Directory::new();
    let store = open(&directory.join("state").join("1"));
    assert_eq!((store.applied(), store.durable()), (Index(0), Index(0)));
    assert_eq!(contents(&store), Model::new());
    assert_eq!(store.get(b"\x01missing").expect("readable"), None);
}

/// Removed records are small, so nothing else would start a flush or a compaction.
#[test]
fn the_space_of_deleted_records_is_reclaimed() {
    let directory = Directory::new();
    let mut store = open(directory.path());
    let key = |number: u64| Bytes::from(format!("\x01key{number}"));
    let mut random = Rng::new(1);
    for number in 0..500 {
        let batch = WriteBatch::from([(key(number), Some(random_value(&mut random, 4000)))]);
        store.write(Index(1 + number), batch).expect("the store accepts it");
    }
    store.handle().request_flush();
    await_none(|| {
        (store.handle().disk_bytes() < 1_900_000).then(|| "not all records are on the disk".into())
    });
    let removed = (0..500).map(|number| (key(number), None)).collect();
    store.write(Index(501), removed).expect("the store accepts it");
    let bytes = || files(directory.path()).values().map(Vec::len).sum::<usize>();
    await_none(|| (bytes() > 100_000).then(|| format!("{} bytes are left", bytes())));
}

/// A trimmed stream replaces its pages with short records, and removes none.
#[test]
fn a_full_disk_reclaims_the_space_of_overwritten_records() {
    let directory = Directory::new();
    let store = with_few_long_records_shrunk(directory.path(), Some("free"));
    await_space(&store, 500_000);
}

#[test]
fn the_space_of_a_few_long_records_is_reclaimed_automatically() {
    let directory = Directory::new();
    let store = with_few_long_records_shrunk(directory.path(), None);
    store.handle().request_flush();
    await_none(|| (store.disk_bytes() > 500_000).then(|| format!("{} bytes are left", store.disk_bytes())));
}

/// Flushes 5,000 short records and 2 MB of long ones, then replaces the long ones with `stub`.
fn with_few_long_records_shrunk(directory: &Path, stub: Option<&'static str>) -> StateStore {
    let options = StateOptions { memtable_bytes: 256 << 10, ..small() };
    let (mut store, heard) = open_with_notices(directory, options);
    let key = |number: u64| Bytes::from(format!("\x01key{number}"));
    let mut random = Rng::new(1);
    let record = |number| (key(number), Some(random.bytes(if number < 500 { 4000 } else { 20 }).into()));
    store.write(Index(1), (0..5_500).map(record).collect()).expect("the store accepts it");
    await_durable(&heard, Index(1));
    assert!(store.disk_bytes() > 2_000_000);
    let stubs = (0..500).map(|number| (key(number), stub.map(Bytes::from)));
    store.write(Index(2), stubs.collect()).expect("the store accepts it");
    store
}

/// Scans step over keys without a record, until a flush.
#[test]
fn many_removed_keys_are_flushed() {
    let directory = Directory::new();
    let options = StateOptions { memtable_bytes: 48 << 20, ..small() };
    let mut store = open_with(directory.path(), options);
    let batch = |record: Option<&'static str>| -> WriteBatch {
        (0..60_000).map(|number| (format!("\x01key{number}").into(), record.map(Bytes::from))).collect()
    };
    store.write(Index(1), batch(Some("record"))).expect("the store accepts it");
    store.write(Index(2), batch(None)).expect("the store accepts it");
    await_none(|| (store.durable() < Index(2)).then(|| "the removals aren't on the disk".into()));
}

/// The store remembers the ranges that were slow to scan.
#[test]
fn a_scan_finds_a_new_record_among_many_removed_ones() {
    let directory = Directory::new();
    let mut store = open_with(directory.path(), StateOptions::default());
    let removed = (0..5_000).map(|number| (format!("\x01key{number}").into(), None));
    store.write(Index(1), removed.collect()).expect("the store accepts it");
    assert_eq!(contents(&store), Model::new());
    store.write(Index(2), put("key25", "new")).expect("the store accepts it");
    assert_eq!(contents(&store).len(), 1);
}

#[test]
fn a_reopened_state_matches_an_earlier_batch() {
    let seed = pontoon_random::fresh_seed();
    let mut random = Rng::new(seed);
    let directory = Directory::new();
    let mut store = open(directory.path());
    let mut history = vec![(Index(0), Model::new())];
    let (mut restarts, mut lost, mut evicted) = (0, 0, 0);
    for step in 0..1500 {
        let (index, mut model) = history.last().expect("the beginning stays").clone();
        let index = Index(index.0 + 1 + random.below(3));
        let batch = random_batch(&mut random, 3000);
        apply(&mut model, &batch);
        store.write(index, batch).expect("the store accepts it");
        assert_eq!(contents(&store), model, "seed {seed}, step {step}");
        let at = random.below(model.len() as u64 + 1) as usize;
        for (key, value) in model.iter().skip(at).take(3) {
            evicted += u64::from(store.handle().cached().get(std::slice::from_ref(key), index) == [None]);
            let read = store.get(key).expect("readable");
            assert_eq!(read.as_ref(), Some(value), "seed {seed}, step {step}: {key:?}");
        }
        history.push((index, model));
        if random.below(20) == 0 {
            store.handle().request_flush();
        }
        if random.below(40) == 0 {
            drop(store);
            store = open(directory.path());
            let applied = store.applied();
            let position = history.iter().position(|(index, _)| *index == applied);
            let position =
                position.unwrap_or_else(|| panic!("seed {seed}, step {step}: no batch ends at {applied}"));
            (restarts, lost) = (restarts + 1, lost + history.len() - position - 1);
            history.truncate(position + 1);
            assert_eq!(
                contents(&store),
                history[position].1,
                "seed {seed}, step {step}: reopened at {applied}"
            );
        }
    }
    assert!(
        restarts > 5 && lost > 0 && evicted > 100,
        "seed {seed}: {restarts} restarts lost {lost} batches in all, {evicted} records were not in memory, too little to \
         prove anything"
    );
}

#[test]
fn a_scan_visits_the_keys_of_its_range_in_order() {
    let directory = Directory::new();
    let mut store = open(directory.path());
    for (index, key) in ["d", "b", "a", "c"].iter().enumerate() {
        store.write(Index(index as u64 + 1), put(key, "value")).expect("the store accepts it");
    }
    let visited = |from: &[u8], to: &[u8], count: usize| {
        let mut keys = Vec::new();
        let scanned = store.scan(from, to, &mut |key, _| {
            keys.push(String::from_utf8(key[1..].to_vec()).expect("text"));
            keys.len() < count
        });
        scanned.expect("readable");
        keys.concat()
    };
    assert_eq!(visited(b"", b"", 9), "abcd");
    assert_eq!(visited(b"\x01b", b"\x01d", 9), "bc");
    assert_eq!(visited(b"\x01b", b"", 2), "bc");
    assert_eq!(visited(b"\x01c", b"\x01a", 9), "");
}

#[test]
fn recently_written_and_read_records_are_cached() {
    let directory = Directory::new();
    let mut store = open(directory.path());
    let handle = store.handle();
    let cached = |key: &'static [u8]| handle.cached().get(&[key.into()], Index(4)).remove(0);
    store.write(Index(1), put("key", "old")).expect("the store accepts it");
    assert_eq!(cached(b"\x01key"), Some(Some("old".into())));
    store.write(Index(2), put("key", "new")).expect("the store accepts it");
    assert_eq!(cached(b"\x01key"), Some(Some("new".into())));
    assert_eq!(handle.cached().get(&["\x01key".into()], Index(1)), [None], "it's too new");
    store.write(Index(3), WriteBatch::from([("\x01key".into(), None)])).expect("the store accepts it");
    assert_eq!(cached(b"\x01key"), Some(None), "the removal is cached");
    assert_eq!(cached(b"\x01other"), None, "it was never read");
    store.get(b"\x01other").expect("readable");
    assert_eq!(cached(b"\x01other"), Some(None));
    let staged = handle.stage(Index(4)).and_then(pontoon_storage::state::Stage::finish).expect("a snapshot");
    let _installed = store.install(staged).expect("it is installed");
    assert_eq!(cached(b"\x01key"), None, "a new state has its own cache");
}

#[test]
fn a_long_record_is_cached_after_a_read() {
    let directory = Directory::new();
    let options = StateOptions { cache_bytes: 8 << 20, ..small() };
    let (mut store, heard) = open_with_notices(directory.path(), options);
    let long = "v".repeat(40_000);
    store.write(Index(1), put("long", &long)).expect("the store accepts it");
    flush(&store, &heard);
    drop(store);
    let store = open_with(directory.path(), options);
    let cached =
        |key: &'static [u8]| store.handle().cached().get(&[key.into()], Index(1)).remove(0).flatten();
    assert_eq!(cached(b"\x01long"), None);
    assert_eq!(store.handle().view().get(b"\x01long").expect("readable").as_deref(), Some(long.as_bytes()));
    assert_eq!(cached(b"\x01long").as_deref(), Some(long.as_bytes()));
}

/// Keys and records may be parts of messages, or of buffers that are reused.
#[test]
fn a_written_batch_is_not_kept_in_memory() {
    let directory = Directory::new();
    let mut store = open(directory.path());
    let message: Arc<[u8]> = (*b"\x01key value").into();
    let bytes = Bytes::from_owner(message.clone());
    let batch = WriteBatch::from([(bytes.slice(..4), Some(bytes.slice(5..)))]);
    drop(bytes);
    store.write(Index(1), batch).expect("the store accepts it");
    assert_eq!(Arc::strong_count(&message), 1);
    assert_eq!(store.get(b"\x01key").expect("readable"), Some("value".into()));
}

#[test]
fn every_requested_flush_is_announced() {
    let directory = Directory::new();
    let (mut store, heard) = open_with_notices(directory.path(), small());
    let handle = store.handle();
    for index in [3, 4, 9] {
        store.write(Index(index), put("key", "value")).expect("the store accepts it");
    }
    assert_eq!(store.durable(), Index(0));
    handle.request_flush();
    await_durable(&heard, Index(9));
    assert_eq!((store.durable(), handle.durable()), (Index(9), Index(9)));
    handle.request_flush();
    await_durable(&heard, Index(9));
    drop((store, handle));
    assert_eq!(open(directory.path()).applied(), Index(9));
}

#[test]
fn ordinary_flushes_are_announced() {
    let directory = Directory::new();
    let (mut store, heard) = open_with_notices(directory.path(), small());
    let mut random = Rng::new(1);
    for index in 1..=100 {
        store.write(Index(index), random_batch(&mut random, 3000)).expect("the store accepts it");
    }
    await_durable(&heard, Index(1));
    assert!(store.durable() <= Index(100));
}

#[test]
fn the_longest_keys_and_large_values_are_stored() {
    let directory = Directory::new();
    let (mut store, heard) = open_with_notices(directory.path(), small());
    let mut random = Rng::new(3);
    let mut model = Model::new();
    for last in b"abcde" {
        let mut key = vec![b'k'; usize::from(u16::MAX)];
        *key.last_mut().expect("it is long") = *last;
        let value = random_value(&mut random, 1 << 20);
        write(&mut store, &mut model, WriteBatch::from([(Bytes::from(key), Some(value))]));
    }
    assert_eq!(contents(&store), model);
    flush(&store, &heard);
    drop(store);
    let store = open(directory.path());
    assert_eq!(contents(&store), model);
    assert_eq!(store.get(&[b'k'; 70_000]).expect("a key that can't exist has no record"), None);
}

#[test]
fn the_bounds_of_a_scan_may_be_longer_than_any_key() {
    let directory = Directory::new();
    let mut store = open(directory.path());
    let longest = |last: u8| [&[b'k'; u16::MAX as usize - 1][..], &[last]].concat();
    let pairs = b"abc".map(|last| (Bytes::from(longest(last)), Some(Bytes::from(vec![last]))));
    store.write(Index(1), WriteBatch::from(pairs)).expect("the store accepts it");
    let beyond = |last: u8| [longest(last), vec![0]].concat();
    let visited = |from: &[u8], to: &[u8]| {
        let mut values = Vec::new();
        store
            .scan(from, to, &mut |_, value| {
                values.extend_from_slice(&value);
                true
            })
            .expect("readable");
        values
    };
    assert_eq!(visited(&longest(b'a'), &longest(b'c')), b"ab");
    assert_eq!(visited(&beyond(b'a'), &longest(b'c')), b"b");
    assert_eq!(visited(&longest(b'a'), &beyond(b'b')), b"ab");
    assert_eq!(visited(&beyond(b'a'), &[]), b"bc");
    assert_eq!(visited(&beyond(b'c'), &[]), b"");
}

#[test]
#[should_panic = "comes after batch"]
fn a_batch_with_an_old_index_is_refused() {
    let directory = Directory::new();
    let mut store = open(directory.path());
    store.write(Index(5), put("key", "value")).expect("the store accepts it");
    let _ = store.write(Index(5), put("key", "value"));
}

#[test]
fn a_writer_that_outruns_the_disk_stalls() {
    let directory = Directory::new();
    let options = StateOptions { memtable_bytes: 1 << 10, ..small() };
    let mut store = open_with(directory.path(), options);
    let mut random = Rng::new(5);
    let mut model = Model::new();
    for index in 1..=400 {
        write(&mut store, &mut model, random_batch(&mut random, 2000));
        let durable = store.durable().0;
        assert!(index - durable <= 24, "{index} batches are applied and {durable} durable");
    }
    assert_eq!(contents(&store), model);
}

#[test]
fn overwritten_values_and_old_versions_are_reclaimed() {
    let directory = Directory::new();
    let (mut store, heard) = open_with_notices(directory.path(), small());
    let mut random = Rng::new(9);
    let (mut model, mut view) = (Model::new(), store.view());
    for index in 1..=3000 {
        let key = Bytes::from(format!("\x01{}", index % 10));
        write(&mut store, &mut model, WriteBatch::from([(key, Some(random_value(&mut random, 2000)))]));
        if index % 100 == 0 {
            view = store.view();
        }
    }
    flush(&store, &heard);
    assert_eq!(contents(&view), model);
    drop(view);
    // The next compaction of the first level removes the view's records. These flushes trigger it,
    // because fewer than ten runs can wait there.
    for _ in 0..10 {
        let batch =
            (0..10).map(|key| (Bytes::from(format!("\x01{key}")), Some(random_value(&mut random, 2000))));
        write(&mut store, &mut model, WriteBatch::from_iter(batch));
        flush(&store, &heard);
    }
    await_none(|| {
        let names = files(&directory.join("gen-1"));
        let versions = names.keys().filter(|path| is_version(path)).count();
        let bytes: usize = names.values().map(Vec::len).sum();
        let too_many = versions > 1 || bytes >= 240_000;
        too_many.then(|| format!("20 kB of data take {bytes} bytes, in {versions} versions"))
    });
    assert_eq!(contents(&store), model);
}

/// Whether a file is a manifest of the main tree.
fn is_version(path: &Path) -> bool {
    path.parent().is_some_and(|directory| directory.ends_with("gen-1"))
        && path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('v'))
}

#[test]
fn an_installed_snapshot_replaces_the_state() {
    let directory = Directory::new();
    let mut random = Rng::new(11);
    let mut store = open(directory.path());
    let (mut old, mut new) = (Model::new(), Model::new());
    for _ in 0..300 {
        write(&mut store, &mut old, random_batch(&mut random, 2000));
        apply(&mut new, &random_batch(&mut random, 2000));
    }
    let (view, handle) = (store.view(), store.handle());
    let mut stage = store.handle().stage(Index(1000)).expect("a stage");
    for block in pairs(&new).chunks(7) {
        stage.push(block.to_vec()).expect("the stage accepts it");
    }
    let staged = stage.finish().expect("the snapshot is durable");
    assert_eq!(contents(&store), old, "nothing changes before the install");
    let installed = store.install(staged).expect("the snapshot is installed");
    assert_eq!((installed.applied(), handle.durable()), (Index(1000), Index(1000)));
    assert_eq!(contents(&installed), new);
    assert_eq!((contents(&view), contents(&store)), (old.clone(), old));
    store.write(Index(1001), put("key", "value")).expect_err("the replaced store accepts nothing");
    drop((store, view));
    let replaced = directory.join("gen-1");
    await_none(|| replaced.exists().then(|| "the replaced state is still there, without a view".to_owned()));
    // A removed file takes up space until it's closed.
    let open_files = || fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let names = || open_files().filter_map(|file| fs::read_link(file.path()).ok());
    await_none(|| {
        Some(format!("{} is still open", names().find(|name| name.starts_with(&replaced))?.display()))
    });
    let mut store = installed;

    let mut random = Rng::new(12);
    for _ in 0..300 {
        write(&mut store, &mut new, random_batch(&mut random, 2000));
    }
    assert_eq!(contents(&store), new);
    handle.request_flush();
    drop((store, handle));
    assert!(open(directory.path()).applied() >= Index(1000));
}

#[test]
fn an_installed_snapshot_survives_a_restart() {
    let directory = Directory::new();
    let new = Model::from([(Bytes::from_static(b"\x01key"), Bytes::from_static(b"value"))]);
    let mut store = open(directory.path());
    let mut stage = store.handle().stage(Index(77)).expect("a stage");
    stage.push(pairs(&new)).expect("the stage accepts it");
    let staged = stage.finish().expect("durable");
    assert_eq!(store.install(staged).expect("installed").applied(), Index(77));
    drop(store);
    let store = open(directory.path());
    assert_eq!((store.applied(), contents(&store)), (Index(77), new));
}

#[test]
fn an_empty_snapshot_can_be_installed() {
    let directory = Directory::new();
    let mut store = open(directory.path());
    store.write(Index(1), put("key", "value")).expect("the store accepts it");
    let staged = store.handle().stage(Index(5)).expect("a stage").finish().expect("durable");
    assert_eq!(store.install(staged).expect("installed").applied(), Index(5));
    drop(store);
    let store = open(directory.path());
    assert_eq!((store.applied(), contents(&store)), (Index(5), Model::new()));
}

#[test]
fn a_snapshot_that_is_not_installed_is_removed() {
    let directory = Directory::new();
    let store = open(directory.path());
    let mut stage = store.handle().stage(Index(10)).expect("a stage");
    stage.push(vec![("\x01key".into(), "value".into())]).expect("the stage accepts it");
    drop(stage);
    assert!(!directory.join("gen-2").exists(), "an aborted transfer");
    let staged = store.handle().stage(Index(10)).expect("a stage").finish().expect("durable");
    assert!(directory.join("gen-3").exists());
    let crashed = copy(directory.path());
    drop(staged);
    assert!(!directory.join("gen-3").exists(), "a dropped snapshot");
    let store = open(crashed.path());
    assert_eq!(store.applied(), Index(0));
    assert!(!crashed.join("gen-3").exists(), "a crash before the install");
}

#[test]
fn a_snapshot_with_unordered_keys_is_refused() {
    let directory = Directory::new();
    let store = open(directory.path());
    for keys in [[&b"\x01b"[..], b"\x01a"], [b"\x01a", b"\x01a"], [b"", b"\x01a"], [b"\x01a", b"\xff"]] {
        let mut stage = store.handle().stage(Index(10)).expect("a stage");
        let block = keys.map(|key| (Bytes::copy_from_slice(key), Bytes::new())).to_vec();
        let error = stage.push(block).and_then(|()| stage.finish().map(drop)).expect_err("out of order");
        assert!(error.to_string().contains("not in order"), "{error}");
    }
    assert_eq!(store.applied(), Index(0));
}
