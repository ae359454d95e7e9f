//! Power cuts while the state compacts ranges, each in two durable steps.

use std::collections::HashSet;

use bytes::Bytes;
use pontoon_kv::Reader;

use crate::{
    common::{
        Folder, Model, contents,
        state::{await_space, create_with_tiny_tables, open_with_tiny_tables, write_durably},
    },
    disk::{Luck, Step, restore},
    history::Said,
    recorder::{note, record},
};

const KEYS: u8 = 80;

#[test]
fn a_power_cut_during_the_compaction_of_a_range_loses_nothing() {
    let (folder, mut model) = (Folder::in_memory(), Model::new());
    let key = |number: u8| Bytes::from(vec![1, number]);
    let (mut disk, steps, ()) = record(folder.path(), || {
        let records = (0..KEYS).map(|number| (key(number), Some(vec![number; 2100].into()))).collect();
        let mut store = create_with_tiny_tables(&folder.path().join("state"), &mut model, records);
        let bytes = store.disk_bytes();
        // Each table has two records. Two tables keep one of them, and one table keeps none.
        write_durably(&mut store, &mut model, [11, 21, 30, 31].map(|number| (key(number), None)).into());
        note(Step::Say(Said::Moment));
        await_space(&store, bytes - 7000);
    });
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
            let cut = Folder::in_memory();
            restore(&image, cut.path());
            let store = open_with_tiny_tables(&cut.path().join("state"));
            assert!(contents(&store) == model, "a scan after {step}, {luck:?}");
            let is_right = |key: Bytes| store.get(&key).expect("readable").as_ref() == model.get(&key);
            assert!((0..KEYS).map(key).all(is_right), "a lookup after {step}, {luck:?}");
        }
    }
}
