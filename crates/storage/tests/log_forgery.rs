//! Client values that contain forged log batches.
//!
//! The log stores values verbatim, and a recycled file keeps its old contents. So after a crash,
//! such batches can be anywhere after the log's end.

use std::fs;

use pontoon_kv::Entry;
use pontoon_replica::Persist;
use pontoon_storage::Log;

use crate::common::{
    Directory, GROUP, copy, flip,
    forged::{forged_batch, forged_value},
    log::*,
};

/// An entry with forged batches for all log files of this test.
fn forged_entry(index: u64) -> Entry {
    Entry { data: forged_value(8000, (index % 40) as u32 + 1).into(), ..entry(index, 5, 0) }
}

fn write_forged(log: &Log, index: u64) {
    let hard_state = Some(hard_state(5, 2, index - 1));
    write(log, Persist { hard_state, ..append(vec![forged_entry(index)]) });
}

#[test]
fn a_value_past_the_end_of_the_log_never_becomes_part_of_it() {
    let directory = Directory::new();
    let log = open(directory.path());
    write_forged(&log, 1);
    let crashed = copy(directory.path());
    let file = newest_file(crashed.path());
    let (end, forged) = (end_of_data(&file), forged_batch(1));
    let mut bytes = fs::read(&file).expect("readable");
    bytes.resize(bytes.len().max(end + forged.len()), 0);
    bytes[end..end + forged.len()].copy_from_slice(&forged);
    fs::write(&file, bytes).expect("writable");
    assert_eq!(open(crashed.path()).restore(GROUP), log.restore(GROUP));
}

#[test]
fn a_value_in_a_torn_write_is_not_mistaken_for_corruption() {
    let directory = Directory::new();
    let log = open(directory.path());
    write_forged(&log, 1);
    let (acknowledged, end) = (log.restore(GROUP), end_of_data(&newest_file(directory.path())));
    write_forged(&log, 2);
    let crashed = copy(directory.path());
    flip(&newest_file(crashed.path()), end + 100);
    assert_eq!(open(crashed.path()).restore(GROUP), acknowledged);
}

#[test]
fn values_in_recycled_files_have_no_effect_after_a_crash() {
    let directory = Directory::new();
    let log = open(directory.path());
    for index in 1..=40 {
        write_forged(&log, index);
        if index > 5 {
            write(&log, trim(index - 5, 5));
            log.purge().expect("the log purges");
        }
        let crashed = copy(directory.path());
        assert_eq!(open(crashed.path()).restore(GROUP), log.restore(GROUP), "after entry {index}");
    }
    assert!(!directory.join("0000000000000001.raftlog").exists(), "the first file was recycled");
}
