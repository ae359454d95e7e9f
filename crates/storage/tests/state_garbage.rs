//! A state that is too large for a rewrite removes its garbage range by range.

use std::collections::BTreeMap;

use bytes::Bytes;
use pontoon_kv::{Reader, Store, WriteBatch};
use pontoon_storage::StateOptions;

use crate::common::{
    Directory, Model, Rng, contents,
    state::{
        await_space, create_with_tiny_tables, open_with, open_with_tiny_tables, small, write, write_durably,
    },
};

const KEYS: u64 = 1000;
const VALUE_BYTES: u64 = 1000;

fn key(number: u64) -> Bytes {
    Bytes::from(format!("\x01key{number:04}"))
}

/// Returns a key whose long records are blobs.
fn blob_key(number: u64) -> Bytes {
    Bytes::from(format!("\x03key{number:04}"))
}

fn all_records(rng: &mut Rng) -> WriteBatch {
    (0..KEYS).map(|number| (key(number), Some(rng.bytes(VALUE_BYTES as usize).into()))).collect()
}

#[test]
fn a_large_state_reclaims_its_garbage() {
    for stub in [None, Some(Bytes::from("free"))] {
        let (directory, mut model) = (Directory::in_memory(), Model::new());
        let mut rng = Rng::new(1);
        let mut store = create_with_tiny_tables(directory.path(), &mut model, all_records(&mut rng));
        let removed = (0..KEYS).filter(|_| rng.chance(0.7)).map(|number| (key(number), stub.clone()));
        write_durably(&mut store, &mut model, removed.collect());
        await_space(&store, KEYS * VALUE_BYTES * 2 / 3);
        drop(store);
        assert_eq!(contents(&open_with_tiny_tables(directory.path())), model);
    }
}

#[test]
fn a_full_disk_reclaims_space_in_the_newest_file() {
    let (directory, mut model) = (Directory::in_memory(), Model::new());
    let options = StateOptions { table_bytes: 64 << 10, ..small() };
    let mut store = open_with(directory.path(), options);
    write_durably(&mut store, &mut model, all_records(&mut Rng::new(1)));
    let before = store.disk_bytes();
    write_durably(&mut store, &mut model, (0..KEYS / 6).map(|number| (key(number), None)).collect());
    await_space(&store, before * 9 / 10);
    assert_eq!(contents(&store), model);
}

/// Scans find the newest record by its number, and lookups by the order of the tables.
#[test]
fn range_compactions_do_not_affect_reads() {
    let seed = pontoon_random::fresh_seed();
    let mut rng = Rng::new(seed);
    let (directory, mut model, mut view) = (Directory::in_memory(), Model::new(), None);
    let mut store = create_with_tiny_tables(directory.path(), &mut model, all_records(&mut rng));
    for step in 0..120 {
        let (first, stride, removed_percent) =
            (rng.below(KEYS), 1 + rng.below(3), *rng.pick(&[0, 0, 50, 100]));
        let numbers = (0..rng.below(100)).map(|at| (first + at * stride) % KEYS);
        let record = |number| {
            if step % 3 == 0 {
                let len = *rng.pick(&[0, 5, 1100, 1100, 4096]);
                return (blob_key(number % 100), (len > 0).then(|| rng.bytes(len).into()));
            }
            let is_kept = rng.below(100) >= removed_percent;
            (key(number), is_kept.then(|| rng.bytes(VALUE_BYTES as usize).into()))
        };
        let batch: WriteBatch = numbers.map(record).collect::<BTreeMap<_, _>>().into_iter().collect();
        match rng.below(8) {
            0 => {
                write_durably(&mut store, &mut model, batch);
                view = None;
                drop(store);
                store = open_with_tiny_tables(directory.path());
            }
            1 => {
                write_durably(&mut store, &mut model, batch);
                view = Some((store.view(), model.clone()));
            }
            _ => write(&mut store, &mut model, batch),
        }
        store.handle().request_space();
        let context = format!("seed {seed}, step {step}");
        assert_reads(&store, &model, &context);
        if let Some((view, frozen)) = view.take_if(|_| rng.below(2) == 0) {
            assert_reads(&view, &frozen, &format!("{context}, a view"));
        }
    }
}

fn assert_reads(reader: &impl Reader, model: &Model, context: &str) {
    assert!(contents(reader) == *model, "{context}: a scan");
    for key in (0..KEYS).step_by(7).map(key).chain((0..100).map(blob_key)) {
        assert!(reader.get(&key).expect("readable").as_ref() == model.get(&key), "{context}: {key:?}");
    }
}
