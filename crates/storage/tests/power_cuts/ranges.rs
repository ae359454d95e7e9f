//! Power cuts while the state compacts ranges or copies blobs, each in two durable steps.

use std::{collections::HashSet, path::Path};

use bytes::Bytes;
use pontoon_kv::{Reader, Store};

use crate::{
    common::{
        Directory, Model, Rng, contents,
        state::{await_space, create_with_tiny_tables, open_with_tiny_tables, write_durably},
    },
    disk::{Luck, Step, restore},
    history::Said,
    recorder::{note, record},
};

const KEYS: u8 = 80;

fn value(number: u8) -> Option<Bytes> {
    Some(Rng::new(number.into()).bytes(2100).into())
}

#[test]
fn a_power_cut_during_a_range_compaction_loses_nothing() {
    let key = |number: u8| Bytes::from(vec![1, number]);
    cut_everywhere(key, |path, model| {
        let records = (0..KEYS).map(|number| (key(number), value(number))).collect();
        let mut store = create_with_tiny_tables(path, model, records);
        let bytes = store.disk_bytes();
        // Each table has two records. Two tables keep one of them, and one table keeps none.
        write_durably(&mut store, model, [11, 21, 30, 31].map(|number| (key(number), None)).into());
        note(Step::Say(Said::Moment));
        await_space(&store, bytes - 7000);
        u64::MAX
    });
}

#[test]
fn a_power_cut_while_copying_blobs_loses_nothing() {
    let key = |number: u8| Bytes::from(vec![3, number]);
    cut_everywhere(key, |path, model| {
        let mut store = open_with_tiny_tables(path);
        write_durably(&mut store, model, (0..8).map(|number| (key(number), value(number))).collect());
        // The view delays the copies.
        let view = store.view();
        write_durably(&mut store, model, [1, 3, 4, 5].map(|number| (key(number), None)).into());
        note(Step::Say(Said::Moment));
        drop(view);
        await_space(&store, 10_000);
        10_000
    });
}

/// Cuts the power after each step from the moment that `run` notes. `run` returns the size to which
/// the state must shrink after the cut.
fn cut_everywhere(key: impl Fn(u8) -> Bytes + Copy, run: impl FnOnce(&Path, &mut Model) -> u64) {
    let (directory, mut model) = (Directory::in_memory(), Model::new());
    let (mut disk, steps, bytes_max) =
        record(directory.path(), || run(&directory.path().join("state"), &mut model));
    let moment = steps.iter().position(|step| matches!(step, Step::Say(Said::Moment))).expect("it's noted");
    steps[..moment].iter().for_each(|step| disk.step(step));
    let mut seen = HashSet::new();
    for step in &steps[moment..] {
        disk.step(step);
        for mut luck in [Luck::Nothing, Luck::Everything, Luck::Names, Luck::Contents] {
            let image = disk.image(&mut luck);
            if !seen.insert(image.clone()) {
                continue;
            }
            let cut = Directory::in_memory();
            restore(&image, cut.path());
            let store = open_with_tiny_tables(&cut.path().join("state"));
            assert!(contents(&store) == model, "a scan after {step}, {luck:?}");
            await_space(&store, bytes_max);
            let is_right = |key: Bytes| store.get(&key).expect("readable").as_ref() == model.get(&key);
            assert!((0..KEYS).map(key).all(is_right), "a lookup after {step}, {luck:?}");
        }
    }
}
