//! Random commands on the real store, with flushes, restarts and snapshots. Each run draws its own
//! commands and sizes: see the `swarm` crate.

use std::time::Duration;

use pontoon_kv::{Applied, Machine, Reader, state_hash, verify};
use pontoon_storage::{StateOptions, StateStore};
use pontoon_swarm::{Run, Shape, Target, seeds};

use crate::common::{Directory, contents, state::open_with};

#[test]
fn the_real_store_has_the_same_state_as_a_map() {
    seeds(40).for_each(run);
}

fn run(seed: u64) {
    let (directory, mut run) = (Directory::in_memory(), Run::new(Shape::draw(seed, Target::Machine)));
    let mut rng = run.generator.rng.fork();
    let options = StateOptions {
        memtable_bytes: *rng.pick(&[16 << 10, 256 << 10, 8 << 20]),
        cache_bytes: *rng.pick(&[4 << 10, 64 << 10, 8 << 20]),
        table_bytes: *rng.pick(&[32 << 10, 32 << 20]),
        open_files_max: 16,
        garbage_interval: Duration::from_millis(*rng.pick(&[20, 10_000])),
    };
    let open = || {
        let store = open_with(directory.path(), options);
        Machine::open(store, Applied::default()).expect("the state is valid")
    };
    let (mut replica, mut view) = (open(), None);
    // About ten events of each kind in a run.
    let event_odds = (500 / run.generator.shape.batch_entries_max).max(8);
    while !run.is_over() {
        run.advance();
        match rng.below(event_odds) {
            0 => replica.store().handle().request_flush(),
            // A restart loses the batches that weren't flushed. The log replays them.
            1 => {
                view = None;
                drop(replica);
                replica = open();
            }
            2 => install_snapshot(&run, &mut replica),
            3 => {
                if let Some((old, hash)) =
                    view.replace((replica.view(), state_hash(replica.store()).unwrap()))
                {
                    assert_eq!(state_hash(&old).unwrap(), hash, "a view doesn't change");
                }
            }
            4 => replica.store().handle().request_space(),
            5 => check_readers(replica.store()),
            _ => {}
        }
        run.replicate(&mut replica);
    }
    verify(&replica.view()).unwrap();
}

/// Checks that readers on other threads see the records that the writer sees.
fn check_readers(store: &StateStore) {
    let (handle, records) = (store.handle(), contents(store));
    assert_eq!(contents(&handle.view()), records);
    let keys: Vec<_> = records.keys().cloned().collect();
    for (cached, (key, record)) in handle.cached().get(&keys, store.applied()).into_iter().zip(&records) {
        assert!(cached.is_none_or(|cached| cached.as_ref() == Some(record)), "{key:?} in memory");
        assert_eq!(handle.view().get(key).unwrap().as_ref(), Some(record));
    }
}

fn install_snapshot(run: &Run, replica: &mut Machine<StateStore>) {
    let mut stage = replica.store().handle().stage(run.store().index()).expect("a stage");
    stage.push(contents(run.store()).into_iter().collect()).expect("the stage accepts the pairs");
    let store = replica.store_mut().install(stage.finish().expect("durable")).expect("it is installed");
    replica.replace(store).expect("the snapshot is valid");
}
