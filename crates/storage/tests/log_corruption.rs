//! The log after a crash, or on a corrupt disk: torn tails are truncated, and corruption is
//! refused.

use std::fs;

use pontoon_kv::{Entry, Index};
use pontoon_replica::Persist;
use pontoon_storage::log::{Log, OpenError, WriteError};

use crate::common::{Directory, GROUP, copy, files, flip, log::*};

#[test]
fn a_torn_tail_is_truncated() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, append(entries(1..=3, 1, 300)));
    let before = fs::metadata(newest_file(directory.path())).expect("its size").len();
    let end = end_of_data(&newest_file(directory.path()));
    write(&log, append(entries(4..=6, 1, 300)));
    let full = end_of_data(&newest_file(directory.path()));
    assert!(end < full && full as u64 <= before, "the file has space allocated ahead");
    for cut in (end..full).step_by(13).chain([full - 1]) {
        let crashed = copy(directory.path());
        let file = newest_file(crashed.path());
        let mut bytes = fs::read(&file).expect("readable");
        bytes.truncate(cut);
        if cut % 2 == 0 {
            bytes.resize(full + 1000, 0);
        }
        fs::write(&file, bytes).expect("writable");
        let log = open(crashed.path());
        assert_eq!(indexes(&restore(&log)), [1, 2, 3], "cut at {cut} of {full}");
        write(&log, append(entries(4..=4, 2, 10)));
        drop(log);
        assert_eq!(indexes(&restore(&open(crashed.path()))), [1, 2, 3, 4]);
    }
}

#[test]
fn a_flipped_bit_in_durable_bytes_is_refused() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, append(entries(1..=2, 1, 100)));
    let end = end_of_data(&newest_file(directory.path()));
    write(&log, append(entries(3..=4, 1, 100)));
    write(&log, append(entries(5..=5, 1, 100)));
    for offset in (0..end).step_by(3) {
        let crashed = copy(directory.path());
        let file = newest_file(crashed.path());
        flip(&file, offset);
        let before = files(crashed.path());
        match Log::open(crashed.path(), small()) {
            Err(OpenError::Corrupt { path, .. } | OpenError::Unsupported { path, .. }) => {
                assert_eq!(path, file)
            }
            Err(other) => panic!("byte {offset}: {other}"),
            Ok(_) => panic!("byte {offset} is corrupt, and the log opens"),
        }
        assert_eq!(files(crashed.path()), before, "byte {offset}");
    }
}

/// No checksum covers this bit.
#[test]
fn a_batch_that_names_the_wrong_compression_is_refused() {
    for (entry_bytes, compression) in [(100, 0), (100_000, 1)] {
        let directory = Directory::new();
        let log = open(directory.path());
        let file = newest_file(directory.path());
        let start = end_of_data(&file);
        let entry = Entry { data: vec![7; entry_bytes].into(), ..entry(1, 1, 0) };
        write(&log, append(vec![entry.clone()]));
        assert!(end_of_data(&file) < start + 1000);
        assert_eq!(restore(&log).entries, [entry]);
        drop(log);
        let mut bytes = fs::read(&file).expect("readable");
        assert_eq!(bytes[start + 7], compression);
        bytes[start + 7] ^= 1;
        fs::write(&file, bytes).expect("writable");
        assert!(matches!(Log::open(directory.path(), small()), Err(OpenError::Corrupt { .. })));
    }
}

#[test]
fn any_corruption_in_an_older_file_is_refused() {
    let directory = Directory::new();
    let log = open(directory.path());
    for index in 1..=20 {
        write(&log, append(entries(index..=index, 1, 4000)));
    }
    let files = append_files(directory.path());
    assert!(files.len() > 2);
    let length = fs::metadata(&files[0]).expect("its size").len() as usize;
    for offset in (0..length).step_by(97).chain([length - 1]) {
        let crashed = copy(directory.path());
        flip(&append_files(crashed.path())[0], offset);
        assert!(Log::open(crashed.path(), small()).is_err(), "byte {offset} is corrupt, and the log opens");
    }
    for cut in [length - 1, length / 2, 1, 0] {
        let crashed = copy(directory.path());
        let file = &append_files(crashed.path())[0];
        fs::File::options().write(true).open(file).expect("the file").set_len(cut as u64).expect("writable");
        assert!(
            matches!(Log::open(crashed.path(), small()), Err(OpenError::Corrupt { .. })),
            "cut to {cut} bytes"
        );
    }
    for gone in 0..files.len() - 1 {
        let crashed = copy(directory.path());
        let file = append_files(crashed.path()).remove(gone);
        fs::remove_file(&file).expect("the file goes");
        let error = Log::open(crashed.path(), small()).err().expect("a file is missing");
        assert!(error.to_string().contains(&*file.to_string_lossy()), "{error}");
    }
}

#[test]
fn any_corruption_of_entries_copied_by_a_purge_is_refused() {
    let directory = Directory::new();
    let log = open(directory.path());
    for index in 1..=30 {
        write(&log, append(entries(index..=index, 1, 4000)));
    }
    write(&log, trim(10, 1));
    log.purge().expect("the log purges");
    let name = "0000000000000001.rewrite";
    let end = end_of_data(&directory.join(name));
    assert!(end > 4000, "the purge kept entries");
    for offset in (0..end).step_by(97).chain([end - 1]) {
        let crashed = copy(directory.path());
        flip(&crashed.join(name), offset);
        assert!(Log::open(crashed.path(), small()).is_err(), "byte {offset} is corrupt, and the log opens");
    }
    let crashed = copy(directory.path());
    fs::remove_file(crashed.join(name)).expect("the file goes");
    assert!(matches!(Log::open(crashed.path(), small()), Err(OpenError::Missing { .. })));
}

#[test]
fn a_log_without_its_secret_or_its_only_file_is_refused() {
    for gone in ["log-secret", "0000000000000001.raftlog"] {
        let directory = Directory::new();
        drop(open(directory.path()));
        fs::remove_file(directory.join(gone)).expect("the file goes");
        assert!(matches!(Log::open(directory.path(), small()), Err(OpenError::Missing { .. })), "{gone}");
    }
}

#[test]
fn only_unsynced_writes_can_be_lost() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, append(entries(1..=3, 1, 100)));
    let durable = end_of_data(&newest_file(directory.path()));
    write(&log, Persist { sync: false, ..append(entries(4..=4, 1, 100)) });
    let middle = end_of_data(&newest_file(directory.path()));
    write(&log, Persist { sync: false, ..append(entries(5..=5, 1, 100)) });
    let crashed = copy(directory.path());
    let file = newest_file(crashed.path());
    let mut bytes = fs::read(&file).expect("readable");
    bytes[durable..middle].fill(0);
    fs::write(&file, bytes).expect("writable");
    assert_eq!(indexes(&restore(&open(crashed.path()))), [1, 2, 3]);
}

#[test]
fn an_interrupted_rotation_is_recovered() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, append(entries(1..=3, 1, 100)));
    for leftover in [&b""[..], &b"RAFT-LOG-FILE"[..], &[0; 5000]] {
        let crashed = copy(directory.path());
        let file = newest_file(crashed.path());
        let data = end_of_data(&file) as u64;
        fs::File::options().write(true).open(&file).expect("the file").set_len(data).expect("writable");
        fs::write(crashed.join("0000000000000002.raftlog"), leftover).expect("writable");
        assert_eq!(indexes(&restore(&open(crashed.path()))), [1, 2, 3]);
    }
}

#[test]
fn after_a_failed_write_the_log_refuses_further_writes() {
    let directory = Directory::new();
    let path = directory.join("log");
    let log = open(&path);
    write(&log, append(entries(1..=1, 1, 100)));
    fs::rename(&path, directory.join("elsewhere")).expect("renamed");
    let failed =
        (2..100).find_map(|index| log.write(&[(GROUP, append(entries(index..=index, 1, 9000)))]).err());
    assert!(matches!(failed, Some(WriteError::Failed(_))), "{failed:?}");
    let refused = log.write(&[(
        GROUP,
        Persist { sync: true, hard_state: Some(hard_state(1, 1, 0)), ..Persist::default() },
    )]);
    assert!(matches!(refused, Err(WriteError::Refused(_))), "{refused:?}");
    assert!(matches!(log.purge(), Err(WriteError::Refused(_))));
}

#[test]
fn a_commit_index_beyond_the_end_is_refused() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, Persist { hard_state: Some(hard_state(1, 1, 7)), ..append(entries(1..=3, 1, 100)) });
    let error = log.restore(GROUP).expect_err("the end is missing");
    assert!(error.to_string().contains("the tail of the log is lost"), "{error}");
}

#[test]
fn a_gap_between_state_and_log_is_refused() {
    let directory = Directory::new();
    let log = open(directory.path());
    let blank = restore(&log);
    assert_eq!(blank.check_continues(GROUP, Index(0)), Ok(()));
    assert!(blank.check_continues(GROUP, Index(5)).is_err(), "the log is lost");
    write(&log, Persist { hard_state: Some(hard_state(1, 1, 0)), ..append(entries(1..=9, 1, 10)) });
    write(&log, trim(5, 1));
    let trimmed = restore(&log);
    assert!(trimmed.check_continues(GROUP, Index(4)).is_err(), "entry 5 is lost");
    for applied in [5, 7, 9, 20] {
        assert_eq!(trimmed.check_continues(GROUP, Index(applied)), Ok(()));
    }
}

#[test]
fn a_hard_state_older_than_the_entries_is_refused() {
    let directory = Directory::new();
    let log = open(directory.path());
    write(&log, Persist { hard_state: Some(hard_state(1, 1, 0)), ..append(entries(1..=2, 1, 10)) });
    write(&log, append(entries(3..=3, 2, 10)));
    let error = log.restore(GROUP).expect("restored").check_continues(GROUP, Index(0));
    assert!(
        error.expect_err("the vote is lost").to_string().contains("its hard state"),
        "term 1 and an entry of term 2"
    );
}
