//! The log: written entries survive a restart, and trims, resets and purges keep the rest.

use std::{
    fs,
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
};

use pontoon_kv::{Entry, Index, Term};
use pontoon_random::{Rng, for_seeds, short_or_long};
use pontoon_replica::Persist;
use pontoon_storage::log::{Log, LogOptions};

use crate::common::{Directory, GROUP, copy, log::*};

#[test]
fn a_new_log_is_empty() {
    let directory = Directory::new();
    let log = open(&directory.join("log"));
    assert!(restore(&log).is_blank());
    assert!(log.groups().is_empty());
}

#[test]
fn hard_state_and_entries_survive_a_restart() {
    let directory = Directory::new();
    let state = hard_state(3, 2, 4);
    write(&open(directory.path()), Persist { hard_state: Some(state), ..append(entries(1..=5, 3, 100)) });
    let restored = restore(&open(directory.path()));
    assert_eq!(restored.hard_state, state);
    assert_eq!(restored.trimmed, (Index(0), Term(0)));
    assert_eq!(restored.entries, entries(1..=5, 3, 100));
    assert_eq!(restored.bytes, 500);
    assert_eq!(restored.last(), (Index(5), Term(3)));
}

#[test]
fn the_files_of_a_new_log_do_not_grow() {
    let directory = Directory::new();
    let log = open(directory.path());
    let file_bytes = small().file_bytes;
    for index in 1..=100 {
        write(&log, append(entries(index..=index, 1, 1_000)));
        let length = fs::metadata(newest_file(directory.path())).expect("it is there").len();
        // The last write may exceed the size.
        assert!((file_bytes..file_bytes + 1_200).contains(&length), "{length} bytes after entry {index}");
    }
    assert!(append_files(directory.path()).len() > 5, "several files were created");
}

#[test]
fn an_append_replaces_all_entries_from_its_first_index_onward() {
    let directory = Directory::new();
    let expected = [entries(1..=3, 1, 10), entries(4..=5, 2, 10)].concat();
    let log = open(directory.path());
    write(&log, append(entries(1..=9, 1, 10)));
    write(&log, append(entries(4..=5, 2, 10)));
    assert_eq!(restore(&log).entries, expected);
    drop(log);
    assert_eq!(restore(&open(directory.path())).entries, expected);
}

#[test]
fn several_persists_in_a_write_take_effect_in_order() {
    let directory = Directory::new();
    let log = open(directory.path());
    let steps = [
        append(entries(1..=9, 1, 10)),
        append(entries(4..=7, 2, 10)),
        trim(5, 2),
        append(entries(7..=8, 3, 10)),
    ];
    log.write(&steps.map(|step| (GROUP, step))).expect("the log accepts the write");
    drop(log);
    let restored = restore(&open(directory.path()));
    assert_eq!(restored.trimmed, (Index(5), Term(2)));
    assert_eq!(restored.entries, [entries(6..=6, 2, 10), entries(7..=8, 3, 10)].concat());
}

#[test]
fn a_trimmed_log_remembers_the_position_before_its_first_entry() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, append(entries(1..=9, 4, 10)));
    write(&log, trim(9, 4));
    assert_eq!(log.read(GROUP, Index(3), Index(7), 1000), Ok(Vec::new()));
    drop(log);
    let log = open(directory.path());
    let restored = restore(&log);
    assert_eq!((restored.trimmed, restored.last()), ((Index(9), Term(4)), (Index(9), Term(4))));
    write(&log, append(entries(10..=11, 4, 10)));
    assert_eq!(indexes(&restore(&log)), [10, 11]);
}

#[test]
fn only_the_tail_of_a_long_log_is_restored() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, append(entries(1..=9, 4, 10)));
    for (applied, trimmed) in [(9, 7), (5, 5)] {
        let restored = log.restore_end(GROUP, Index(applied), 20).expect("a restored log");
        assert_eq!(restored.trimmed, (Index(trimmed), Term(4)));
        assert_eq!(indexes(&restored), Vec::from_iter(trimmed + 1..=9));
    }
}

#[test]
fn a_reset_log_starts_after_the_snapshot() {
    for position in [50, 5] {
        let directory = Directory::new();
        let state = hard_state(7, 1, 3);
        let log = open(directory.path());
        write(&log, Persist { hard_state: Some(state), ..append(entries(1..=20, 1, 10)) });
        let reset_to = Some((Index(position), Term(6)));
        write(&log, Persist { sync: true, reset_to, ..Persist::default() });
        let restored = restore(&log);
        assert_eq!((restored.hard_state, restored.last()), (state, (Index(position), Term(6))));
        drop(log);
        let log = open(directory.path());
        let restored = restore(&log);
        assert_eq!((restored.hard_state, restored.last()), (state, (Index(position), Term(6))));
        write(&log, append(entries(position + 1..=position + 2, 7, 10)));
        drop(log);
        let restored = restore(&open(directory.path()));
        assert_eq!(restored.entries, entries(position + 1..=position + 2, 7, 10));
    }
}

#[test]
fn a_reset_may_contain_the_first_entries() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, append(entries(1..=20, 1, 10)));
    write(&log, Persist { reset_to: Some((Index(10), Term(2))), ..append(entries(11..=12, 3, 10)) });
    drop(log);
    assert_eq!(restore(&open(directory.path())).entries, entries(11..=12, 3, 10));
}

#[test]
fn groups_are_separate() {
    let directory = Directory::new();
    let log = open(directory.path());
    log.write(&[(GROUP, append(entries(1..=3, 1, 10))), (OTHER, append(entries(1..=5, 2, 10)))])
        .expect("a write");
    log.write(&[(OTHER, trim(4, 2))]).expect("a write");
    drop(log);
    let log = open(directory.path());
    assert_eq!(log.groups(), [GROUP, OTHER]);
    assert_eq!(restore(&log).entries, entries(1..=3, 1, 10));
    assert_eq!(log.restore(OTHER).expect("a restored log").entries, entries(5..=5, 2, 10));
}

#[test]
fn reading_is_bounded_in_bytes_but_yields_at_least_one_entry() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, append(entries(1..=10, 1, 1000)));
    assert_eq!(log.read(GROUP, Index(2), Index(9), 3500), Ok(entries(2..=4, 1, 1000)));
    assert_eq!(log.read(GROUP, Index(2), Index(9), 1), Ok(entries(2..=2, 1, 1000)));
    assert_eq!(log.read(GROUP, Index(9), Index(99), u64::MAX), Ok(entries(9..=10, 1, 1000)));
    assert_eq!(log.read(GROUP, Index(11), Index(12), 1000), Ok(Vec::new()));
    assert_eq!(log.read(OTHER, Index(1), Index(2), 1000), Ok(Vec::new()));
}

#[test]
#[should_panic = "leaves a gap"]
fn a_gap_is_refused() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, append(entries(1..=3, 1, 10)));
    write(&log, append(entries(5..=6, 1, 10)));
}

/// With seed 4, a replaced tail comes back after a restart if the log's end isn't stored.
#[test]
fn a_long_log_survives_trims_purges_resets_and_restarts() {
    for_seeds(1..short_or_long(5, 13), run_random_steps);
}

fn run_random_steps(seed: u64) {
    let directory = Directory::in_memory();
    let mut random = Rng::new(seed);
    let mut log = open(directory.path());
    let (mut model, mut trimmed, mut term) = (Vec::<Entry>::new(), (Index(0), Term(0)), 1);
    for step in 0..600 {
        let last = model.last().map_or(trimmed, |entry| (entry.index, entry.term));
        match random.below(20) {
            0..=10 => {
                let first = last.0.0 + 1;
                let new = entries(first..=first + random.below(5), term, 1 + random.below(3000) as usize);
                model.extend(new.iter().cloned());
                write(&log, append(new));
            }
            11..=12 if !model.is_empty() => {
                term += 1;
                let keep = random.below(model.len() as u64) as usize;
                let first = model[keep].index.0;
                model.truncate(keep);
                model.extend(entries(first..=first + random.below(3), term, 200));
                write(&log, append(model[keep..].to_vec()));
            }
            13..=15 if !model.is_empty() => {
                let kept = model.split_off(1 + random.below(model.len() as u64) as usize);
                let end = model.last().expect("one entry at least goes");
                trimmed = (end.index, end.term);
                model = kept;
                write(&log, trim(trimmed.0.0, trimmed.1.0));
                log.purge().expect("the log purges");
            }
            16 => {
                term += 1;
                let index = last.0.0.saturating_sub(random.below(10)).max(trimmed.0.0) + random.below(10);
                trimmed = (Index(index), Term(term));
                model.clear();
                write(&log, Persist { sync: true, reset_to: Some(trimmed), ..Persist::default() });
            }
            17..=18 => {
                drop(log);
                log = open(directory.path());
            }
            _ => {
                let crashed = copy(directory.path());
                let restored = restore(&open(crashed.path()));
                assert_eq!((restored.trimmed, &restored.entries), (trimmed, &model), "step {step}, crashed");
            }
        }
        let restored = restore(&log);
        assert_eq!((restored.trimmed, &restored.entries), (trimmed, &model), "step {step}");
    }
}

#[test]
fn the_disk_usage_of_a_trimmed_log_is_bounded() {
    let directory = Directory::new();
    let log = open(directory.path());
    for index in 1..=1000 {
        write(&log, append(entries(index..=index, 1, 4000)));
        if index % 10 == 0 {
            write(&log, trim(index, 1));
            log.purge().expect("the log purges");
        }
    }
    let bytes: u64 = fs::read_dir(directory.path())
        .expect("readable")
        .map(|file| file.expect("an entry").metadata().expect("its size").len())
        .sum();
    assert!(bytes < 3 * small().purge_bytes, "4 MB passed through, and {bytes} bytes remain");
}

#[test]
fn a_purge_keeps_the_hard_state_of_an_idle_group() {
    let directory = Directory::new();
    let state = hard_state(9, 3, 0);
    let log = open(directory.path());
    log.write(&[(OTHER, Persist { sync: true, hard_state: Some(state), ..Persist::default() })])
        .expect("a write");
    for index in 1..=300 {
        write(&log, append(entries(index..=index, 1, 4000)));
        write(&log, trim(index, 1));
        log.purge().expect("the log purges");
    }
    let first_file = append_files(directory.path()).remove(0);
    assert!(!first_file.ends_with("0000000000000001.raftlog"), "nothing was purged: {first_file:?}");
    drop(log);
    assert_eq!(open(directory.path()).restore(OTHER).expect("a restored log").hard_state, state);
}

#[test]
fn entries_can_be_read_while_files_are_purged() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, append(entries(1..=20, 1, 1000)));
    let (stop, reads) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        let read = || {
            while !stop.load(Ordering::Relaxed) {
                let low = Index(log.trimmed(GROUP).0.0 + 1);
                for entry in log.read(GROUP, low, Index(u64::MAX), 20_000).expect("the log reads") {
                    assert_eq!(entry, self::entry(entry.index.0, 1, 1000));
                    reads.fetch_add(1, Ordering::Relaxed);
                }
            }
        };
        let readers = [scope.spawn(read), scope.spawn(read)];
        for index in 21..=1500 {
            write(&log, Persist { sync: index % 50 == 0, ..append(entries(index..=index, 1, 1000)) });
            if index % 7 == 0 {
                write(&log, trim(index - 15, 1));
                log.purge().expect("the log purges");
            }
            // The readers must keep up, even on a busy machine. One that has ended has panicked.
            while index % 50 == 0
                && reads.swap(0, Ordering::Relaxed) == 0
                && !readers.iter().any(thread::ScopedJoinHandle::is_finished)
            {
                thread::yield_now();
            }
        }
        stop.store(true, Ordering::Relaxed);
    });
}

#[test]
fn entries_can_be_replaced_while_files_are_purged() {
    let directory = Directory::in_memory();
    let options = LogOptions { file_bytes: 256 << 10, purge_bytes: 1 << 20 };
    let log = Log::open(directory.path(), options).expect("the log opens");
    // Large enough that a purge copies each entry in its own batch.
    let large = entry(1, 1, 150_000);
    let entries = |indexes: RangeInclusive<u64>, term| -> Vec<Entry> {
        indexes.map(|index| Entry { index: Index(index), term: Term(term), ..large.clone() }).collect()
    };
    write(&log, append(entries(1..=14, 1)));
    for term in 2..=16 {
        let reset_to = (term % 4 == 0).then_some((Index(2), Term(1)));
        thread::scope(|scope| {
            let copied = log.disk_bytes() + 150_000;
            let purge = scope.spawn(|| log.purge());
            while log.disk_bytes() < copied && !purge.is_finished() {
                thread::yield_now();
            }
            write(&log, Persist { reset_to, ..append(entries(3..=3, term)) });
            for index in 4..=14 {
                write(&log, append(entries(index..=index, term)));
            }
            purge.join().expect("the purge ends").expect("the log purges");
        });
        let restored = restore(&log);
        assert!(restored.entries.ends_with(&entries(3..=14, term)), "the log has other entries");
    }
    let first_file = append_files(directory.path()).remove(0);
    assert!(!first_file.ends_with("0000000000000001.raftlog"), "nothing was purged: {first_file:?}");
}
