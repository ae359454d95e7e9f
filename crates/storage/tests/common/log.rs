//! Helpers for log tests.

use std::{
    fs,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use pontoon_kv::{ClusterTime, Entry, GroupId, Index, NodeId, Term};
use pontoon_replica::{HardState, Persist};
use pontoon_storage::log::{Log, LogOptions, RestoredLog};

use super::{GROUP, Rng};

pub const OTHER: GroupId = GroupId(2);

pub fn entry(index: u64, term: u64, bytes: usize) -> Entry {
    let data = Rng::new(index * 31 + term * 7).bytes(bytes);
    Entry { index: Index(index), term: Term(term), clock: ClusterTime(index * 10), data: Bytes::from(data) }
}

pub fn entries(indexes: std::ops::RangeInclusive<u64>, term: u64, bytes: usize) -> Vec<Entry> {
    indexes.map(|index| entry(index, term, bytes)).collect()
}

pub fn append(entries: Vec<Entry>) -> Persist {
    Persist { sync: true, entries, ..Persist::default() }
}

pub fn trim(index: u64, term: u64) -> Persist {
    Persist { trim_to: Some((Index(index), Term(term))), ..Persist::default() }
}

pub fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term: Term(term), vote: NodeId(vote), commit: Index(commit) }
}

pub fn small() -> LogOptions {
    LogOptions { file_bytes: 16 << 10, purge_bytes: 64 << 10 }
}

pub fn open(directory: &Path) -> Log {
    Log::open(directory, small()).expect("the log opens")
}

pub fn write(log: &Log, persist: Persist) {
    log.write(&[(GROUP, persist)]).expect("the log accepts the write");
}

#[track_caller]
pub fn restore(log: &Log) -> RestoredLog {
    log.restore(GROUP).expect("a restored log")
}

pub fn indexes(restored: &RestoredLog) -> Vec<u64> {
    restored.entries.iter().map(|entry| entry.index.0).collect()
}

/// The newest append file.
pub fn newest_file(directory: &Path) -> PathBuf {
    append_files(directory).pop().expect("the log has a file")
}

pub fn append_files(directory: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(directory)
        .expect("the directory is readable")
        .map(|file| file.expect("an entry").path());
    let mut files: Vec<PathBuf> =
        files.filter(|path| path.extension().is_some_and(|kind| kind == "raftlog")).collect();
    files.sort();
    files
}

/// End of the last batch in a file that was never recycled: zeros follow it.
pub fn end_of_data(path: &Path) -> usize {
    let bytes = fs::read(path).expect("the file is readable");
    let length_at = |at: usize| {
        let length = bytes.get(at..at + 7)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
        (length > 0).then_some(length)
    };
    let mut end = HEADER_BYTES;
    while let Some(length) = length_at(end) {
        end += length;
    }
    end
}

const HEADER_BYTES: usize = 69;
