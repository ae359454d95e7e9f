//! The cost of an append depends on its length, not on the value's: in the log, and in the flushed
//! state.

#![cfg(target_os = "linux")]
#![allow(clippy::print_stderr, reason = "shows the measured bytes")]

mod common;

use std::fs;

use common::{Directory, Rng, await_none, member::Member};
use pontoon_kv::{Command, Outcome, Reply};
use pontoon_storage::{LogOptions, StateOptions};

const APPENDS: u64 = 100;
/// A file is large enough for a whole test, so that no new file is created during a measurement.
const LOG_OPTIONS: LogOptions = LogOptions { file_bytes: 16 << 20, purge_bytes: 64 << 20 };

/// Number of bytes that this process has written to files.
fn bytes_written() -> u64 {
    let io = fs::read_to_string("/proc/self/io").expect("Linux counts");
    let line = io.lines().find_map(|line| line.strip_prefix("wchar: ")).expect("the count");
    line.parse().expect("a number")
}

/// Number of bytes that 100 appends of 64 bytes to a value of this size write, in the log and the
/// state.
fn append_bytes(value_bytes: usize) -> u64 {
    let directory = Directory::new();
    let mut member = Member::start(directory.path(), LOG_OPTIONS, StateOptions::default());
    // The log preallocates its next file, which always costs the same.
    let spare_bytes = || fs::metadata(directory.join("log/spare")).map_or(0, |spare| spare.len());
    await_none(|| (spare_bytes() != LOG_OPTIONS.file_bytes).then(|| "no file is preallocated".into()));
    assert_eq!(
        member.execute(Command::set("key", Rng::new(1).bytes(value_bytes))),
        Outcome::Reply(Reply::Ok)
    );
    member.flush();
    let before = bytes_written();
    for append in 1..=APPENDS {
        let outcome = member.execute(Command::append("key", vec![b'a'; 64]));
        assert_eq!(outcome, Outcome::Reply(Reply::length(value_bytes as u64 + 64 * append)));
    }
    member.flush();
    bytes_written() - before
}

#[test]
fn the_cost_of_an_append_does_not_depend_on_the_value() {
    let small = append_bytes(8 << 10);
    let large = append_bytes(8 << 20);
    eprintln!("| 8 KiB | {small} |\n| 8 MiB | {large} |");
    assert!(large <= 3 * small, "{small} bytes written for a value of 8 KiB, {large} for one of 8 MiB");
    assert!(small < APPENDS * (4096 + 64) * 2, "{small} bytes written for {APPENDS} appends of 64 bytes");
}
