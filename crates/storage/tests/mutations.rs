//! The fuzz targets of this crate, with random mutations of valid input.

use std::fs;

use pontoon_fuzz_support::Target;
use pontoon_kv::Entry;
use pontoon_replica::Persist;
use pontoon_storage::log::fuzz;

use crate::common::{Directory, forged::forged_batch, log::*};

/// A log file after a crash, without most of the zeros at its end. `value` is the data of an entry.
fn log_file(value: Vec<u8>) -> Vec<u8> {
    let directory = Directory::new();
    fuzz::set_secret(directory.path());
    let log = open(directory.path());
    write(&log, Persist { hard_state: Some(hard_state(1, 2, 0)), ..append(entries(1..=3, 1, 20)) });
    let with_value = Entry { data: value.into(), ..entry(3, 2, 0) };
    write(&log, Persist { hard_state: Some(hard_state(2, 1, 2)), ..append(vec![with_value]) });
    write(&log, append(entries(4..=5, 2, 10)));
    write(&log, trim(2, 1));
    log.write(&[(OTHER, append(entries(1..=1, 1, 5)))]).expect("the log accepts the write");
    let file = newest_file(directory.path());
    let mut bytes = fs::read(&file).expect("the file is readable");
    bytes.truncate(end_of_data(&file) + 16);
    bytes
}

#[test]
fn log_files() {
    let plain = log_file(vec![7; 10]);
    let examples = [
        log_file([forged_batch(1), forged_batch(2)].concat()),
        // A client may store a copy of a log file, which contains the secret.
        log_file(plain.clone()),
        plain,
    ];
    Target { name: "log_file", check: fuzz::log_file, held_bytes_max: 8 << 20 }.run(&examples);
}

#[test]
fn log_records() {
    let numbers = |numbers: &[u64]| numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
    let examples: [Vec<u8>; 5] = [
        numbers(&[1, 2, 3, 4]),
        numbers(&[1, 5, 2]),
        numbers(&[7, 1]),
        numbers(&[7, 1, 99]),
        numbers(&[1, 200, 1, 1, 1, 69, 7, 7]),
    ];
    Target { name: "log_record", check: fuzz::log_record, held_bytes_max: 16 << 10 }.run(&examples);
}
