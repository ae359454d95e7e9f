//! Reads on other threads in parallel with the writer.

use std::{
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_kv::{Index, Reader, Store, WriteBatch};
use pontoon_storage::StateOptions;

use crate::common::{
    Directory, Model, Rng, await_durable, await_none, contents, random_batch,
    state::{flush, open, open_with, open_with_notices, put, small, write},
};

#[test]
fn a_cpu_bound_command_is_not_mistaken_for_a_hung_disk() {
    let directory = Directory::new();
    let store = open(directory.path());
    let disk = store.handle().disk().clone();
    disk.run(|| {
        let stalled = Duration::from_millis(50);
        while disk.stalled_for() < stalled {
            thread::yield_now();
        }
        let reported = Instant::now();
        store.on_progress().expect("the store works");
        assert!(disk.stalled_for() <= reported.elapsed());
    });
}

#[test]
fn flushes_and_compactions_do_not_change_a_view() {
    let seed = pontoon_random::fresh_seed();
    let mut random = Rng::new(seed);
    let directory = Directory::new();
    let mut store = open(directory.path());
    let (mut model, mut views) = (Model::new(), Vec::new());
    for step in 1..=1500 {
        write(&mut store, &mut model, random_batch(&mut random, 2000));
        if random.below(50) == 0 {
            views.push((step, store.view(), model.clone()));
        }
        if views.len() > 8 || random.below(100) == 0 && !views.is_empty() {
            let (born, view, frozen) = views.swap_remove(random.below(views.len() as u64) as usize);
            assert_eq!(contents(&view), frozen, "seed {seed}: the view of {born}, at {step}");
            for key in frozen.keys().take(5).chain(model.keys().take(5)) {
                let seen = view.get(key).expect("readable");
                assert_eq!(seen.as_ref(), frozen.get(key), "seed {seed}: {key:?} in the view of {born}");
            }
        }
    }
    assert_eq!(contents(&store), model, "seed {seed}");
}

#[test]
fn another_thread_can_read_a_view_during_writes() {
    let directory = Directory::new();
    let mut store = open(directory.path());
    let mut random = Rng::new(7);
    let mut model = Model::new();
    for _ in 0..200 {
        write(&mut store, &mut model, random_batch(&mut random, 2000));
    }
    let view = store.view();
    let reader = thread::spawn(move || (0..50).for_each(|_| assert_eq!(contents(&view), model)));
    let mut index = 200;
    while !reader.is_finished() {
        index += 1;
        store.write(Index(index), random_batch(&mut random, 2000)).expect("the store accepts it");
    }
    reader.join().expect("the view stayed as it was");
}

#[test]
fn a_view_on_another_thread_reflects_a_single_batch() {
    const KEYS: usize = 40;
    let directory = Directory::new();
    let mut store = open(directory.path());
    let batch = |step: u64| {
        let value = Bytes::from(format!("{step:0200}"));
        (0..KEYS).map(|key| (Bytes::from(format!("\x01{key}")), Some(value.clone()))).collect()
    };
    store.write(Index(1), batch(1)).expect("the store accepts it");
    let handle = store.handle();
    let reader = thread::spawn(move || {
        let mut newest = Bytes::new();
        for _ in 0..200 {
            let view = handle.view();
            let seen = view.get(b"\x010").expect("readable").expect("present");
            thread::yield_now();
            let all = contents(&view);
            assert!(all.len() == KEYS && all.values().all(|value| *value == seen), "{all:?}");
            assert!(seen >= newest, "{seen:?} comes after {newest:?}");
            newest = seen;
        }
    });
    let mut step = 1;
    while !reader.is_finished() {
        step += 1;
        store.write(Index(step), batch(step)).expect("the store accepts it");
    }
    reader.join().expect("every view is valid");
}

#[test]
fn flushes_and_evictions_never_expose_a_partial_batch() {
    const KEYS: u64 = 40;
    let directory = Directory::in_memory();
    // Nearly all records are only in the tree.
    let options = StateOptions { memtable_bytes: 8 << 10, cache_bytes: 4 << 10, ..small() };
    let mut store = open_with(directory.path(), options);
    let key = |number: u64| Bytes::from(format!("\x01{number}"));
    let batch = |step: u64| {
        let value = Bytes::from(format!("{step:0200}"));
        [0, step % KEYS].map(|number| (key(number), Some(value.clone()))).into_iter().collect()
    };
    for step in 1..=KEYS {
        store.write(Index(step), batch(step)).expect("the store accepts it");
    }
    let handle = store.handle();
    let reader = thread::spawn(move || {
        let mut newest = 0;
        while newest < 2_000 {
            let view = handle.view();
            let step_of = |value: Bytes| String::from_utf8_lossy(&value).parse::<u64>().expect("a step");
            let read = |number| step_of(view.get(&key(number)).expect("readable").expect("present"));
            let steps: Vec<u64> = (0..KEYS).map(read).collect();
            assert!(steps[0] >= newest, "step {} comes after {newest}", steps[0]);
            newest = steps[0];
            let last_write = |number| newest - (newest + KEYS - number) % KEYS;
            let expected: Vec<u64> = (1..KEYS).map(last_write).collect();
            assert_eq!(steps[1..], expected, "at step {newest}");
            let mut scanned = contents(&view);
            let scanned = (0..KEYS).map(|number| step_of(scanned.remove(&key(number)).expect("present")));
            assert_eq!(scanned.collect::<Vec<_>>(), steps);
        }
    });
    let mut step = KEYS;
    while !reader.is_finished() {
        step += 1;
        store.write(Index(step), batch(step)).expect("the store accepts it");
    }
    reader.join().expect("every read is valid");
}

/// A few long reads per second used to make a server write hundreds of times as much to disk.
#[test]
fn a_view_causes_no_flush() {
    let directory = Directory::new();
    let mut store = open(directory.path());
    let views: Vec<_> = (1..=20)
        .map(|index| {
            store.write(Index(index), put("key", &index.to_string())).expect("the store accepts it");
            store.handle().view()
        })
        .collect();
    assert_eq!(store.durable(), Index(0));
    for (view, index) in views.iter().zip(1..) {
        assert_eq!(view.get(b"\x01key").expect("readable").expect("present"), format!("{index}"));
    }
}

#[cfg(target_os = "linux")]
#[test]
fn open_table_files_are_bounded() {
    const OPEN_MAX: usize = 32;
    let directory = Directory::in_memory();
    let options = StateOptions { cache_bytes: 0, open_files_max: OPEN_MAX, ..small() };
    let (mut store, heard) = open_with_notices(directory.path(), options);
    // Each view pins the tables that existed when it was opened, which later compactions replace.
    let views: Vec<_> = (1..=100)
        .map(|index| {
            store.write(Index(index), put("key", &index.to_string())).expect("the store accepts it");
            flush(&store, &heard);
            store.view()
        })
        .collect();
    for _ in 0..2 {
        for (view, index) in views.iter().zip(1..) {
            let value = view.get(b"\x01key").expect("readable").expect("present");
            assert_eq!(value, format!("{index}"));
        }
    }
    let tables = directory.join("gen-1").join("tables");
    let count = std::fs::read_dir(&tables).expect("the tables of the views").count();
    assert!(count >= 100, "{count} tables are too few to prove anything");
    // A compaction may have further files open until it ends.
    await_none(|| {
        let files = std::fs::read_dir("/proc/self/fd").expect("Linux lists open files");
        let targets = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
        let open = targets.filter(|path| path.starts_with(&tables)).count();
        let is_bounded = (1..=OPEN_MAX).contains(&open);
        (!is_bounded).then(|| format!("{open} of {count} tables are open"))
    });
}

#[cfg(target_os = "linux")]
#[test]
fn an_uncached_read_takes_a_few_blocks_from_a_large_table() {
    const RECORDS: u64 = 100_000;
    let directory = Directory::in_memory();
    let options = StateOptions { cache_bytes: 0, ..small() };
    let (mut store, heard) = open_with_notices(directory.path(), options);
    let pair =
        |number| (Bytes::from(format!("\x01{number:06}")), Some(Bytes::from(format!("{number:0100}"))));
    for flush in 1..=10 {
        let batch = (flush - 1..RECORDS).step_by(10).map(pair).collect();
        store.write(Index(flush), batch).expect("the store accepts it");
        await_durable(&heard, Index(flush));
    }
    let tables = || std::fs::read_dir(directory.join("gen-1/tables")).expect("a directory").count();
    await_none(|| (tables() > 3).then(|| format!("{} tables aren't compacted", tables())));
    let bytes_read = || {
        let counters = std::fs::read_to_string("/proc/thread-self/io").expect("Linux counts reads");
        counters.split_whitespace().nth(1).and_then(|rchar| rchar.parse::<u64>().ok()).expect("a number")
    };
    let before = bytes_read();
    for (key, record) in (0..RECORDS).map(pair) {
        assert_eq!(store.get(&key).expect("readable"), record);
    }
    let bytes_per_read = (bytes_read() - before) / RECORDS;
    assert!(bytes_per_read < 16 << 10, "{bytes_per_read} bytes for each record");
}

/// Otherwise, each backup and each long read could keep a batch of 500 MiB.
#[test]
fn a_view_keeps_no_large_batch_in_memory() {
    let directory = Directory::new();
    let (mut store, mut model) = (open(directory.path()), Model::new());
    let key = |number: u32| Bytes::from(format!("\x01{number}"));
    let large =
        |byte| (0..1000).map(|number| (key(number), Some(vec![byte; 4000].into()))).collect::<WriteBatch>();
    write(&mut store, &mut model, large(1));
    let view = store.view();
    store.wait_for_room().expect("the flush succeeds");
    let keys: Vec<_> = (0..1000).map(key).collect();
    assert!(store.handle().cached().get(&keys, Index(1)).iter().all(Option::is_none));
    store.write(Index(2), large(2)).expect("the store accepts it");
    store.wait_for_room().expect("the flush succeeds");
    // A record that the view has kept would be at the same address each time.
    let [first, second] = [(); 2].map(|()| view.get(&key(7)).expect("it can be read").expect("a record"));
    assert_ne!(first.as_ptr(), second.as_ptr());
    assert_eq!(contents(&view), model);
}
