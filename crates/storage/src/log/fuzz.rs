//! Entry points for fuzzers and mutation tests, one per log parser. Each accepts arbitrary bytes
//! and panics if the parser violates an invariant.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process, thread,
};

use pontoon_kv::{GroupId, Index};

use super::{
    Log, LogOptions,
    record::{
        Mark, entries_to_stored, entry_from_stored, hard_state_from_bytes, hard_state_to_bytes,
        position_from_bytes, position_to_bytes,
    },
    scan::{BATCH_HEADER_BYTES, HEADER_BYTES, check_and_truncate, header, parts_at},
    secret::LogSecret,
};

const GROUP: GroupId = GroupId(1);
const SECRET: LogSecret = LogSecret(*b"the fuzzers' log");

/// Gives an empty directory the log secret that [`log_file`] expects.
pub fn set_secret(directory: &Path) {
    SECRET.write(directory).expect("the directory is writable");
}

/// Decodes the log's records. A decoded record must encode to the original bytes.
pub fn log_record(data: &[u8]) {
    if let Some(state) = hard_state_from_bytes(GROUP, data) {
        assert_eq!(hard_state_to_bytes(GROUP, &state), data);
    }
    if let Some(position) = position_from_bytes(GROUP, data) {
        assert_eq!(position_to_bytes(GROUP, position), data);
    }
    let secret = LogSecret(*data.last_chunk().unwrap_or(&SECRET.0));
    if let Some(mark) = Mark::from_bytes(data, secret) {
        assert_eq!(mark.to_bytes(secret), data);
    }
    let (context, content) = data.split_at(data.len().min(16));
    let stored = raft::eraftpb::Entry {
        index: content.len() as u64,
        data: content.to_vec().into(),
        context: context.to_vec().into(),
        ..Default::default()
    };
    if let Some(entry) = entry_from_stored(GROUP, stored.clone()) {
        assert_eq!(entries_to_stored(GROUP, &[entry]), [stored], "an entry survives decoding");
    }
}

/// Uses the bytes as the only file of a log, both unchanged and with valid checksums.
///
/// - The check either refuses the file without changing it, or truncates it and then accepts it.
/// - The log can be opened and read, or is refused with a reason.
/// - In a log with another secret, no batch of the file is valid.
pub fn log_file(data: &[u8]) {
    let directory = Directory::new();
    let sealed = sealed(data);
    // No input contains its own hash, so no fuzzer can guess this secret.
    let other = LogSecret(xxhash_rust::xxh3::xxh3_128(&sealed).to_le_bytes());
    if let Some(left) = check_file(&directory, other, &sealed) {
        assert_eq!(left, header(), "batches without the log's secret are invalid");
    }
    check_file(&directory, SECRET, &sealed);
    if check_file(&directory, SECRET, data).is_none() {
        return;
    }
    set_secret(&directory.0);
    // The engine gets only the original bytes, because it may assume that corrupt batches have
    // invalid checksums.
    let options = LogOptions { file_bytes: 64 << 10, purge_bytes: 1 << 20 };
    let Ok(log) = Log::open(&directory.0, options) else { return };
    for group in log.groups() {
        let Ok(restored) = log.restore(group) else { continue };
        let first = restored.trimmed.0.0 + 1;
        for (index, entry) in (first..).zip(&restored.entries) {
            assert_eq!(entry.index, Index(index), "entries have no gap");
        }
    }
}

/// Checks the file. Returns its contents afterwards, or `None` if the check refuses it.
fn check_file(directory: &Directory, secret: LogSecret, data: &[u8]) -> Option<Vec<u8>> {
    let path = directory.0.join(format!("{FILE_NUMBER:016}.raftlog"));
    fs::write(&path, data).expect("a temporary file can be written");
    let check = || check_and_truncate(&directory.0, secret);
    let file = || fs::read(&path).ok();
    if check().is_err() {
        assert_eq!(file().as_deref(), Some(data), "a refusal changes nothing");
        return None;
    }
    let left = file();
    let cut = |left: &Vec<u8>| data.starts_with(left) || *left == header();
    assert!(left.iter().all(cut), "only a torn tail is removed");
    check().expect("a truncated file is accepted");
    assert_eq!(file(), left, "a second start changes nothing");
    Some(left.unwrap_or_default())
}

const FILE_NUMBER: u32 = 1;

/// Replaces the checksums of all batches with valid ones.
fn sealed(data: &[u8]) -> Vec<u8> {
    fn seal(part: &mut [u8], signature: u32) {
        if let Some((content, checksum)) = part.split_last_chunk_mut() {
            *checksum = (crc32fast::hash(content) ^ signature).to_le_bytes();
        }
    }
    let mut file = data.to_vec();
    let mut start = HEADER_BYTES;
    while let Some(batch) = file.get(start..).and_then(parts_at) {
        let end = start + batch.length;
        let entries = start + BATCH_HEADER_BYTES;
        let items = end - batch.items.len();
        seal(&mut file[entries..items], 0);
        seal(&mut file[items..end], FILE_NUMBER);
        start = end;
    }
    file
}

/// A per-thread temporary directory.
struct Directory(PathBuf);

impl Directory {
    fn new() -> Directory {
        let name = format!("pontoon-fuzz-{}-{:?}", process::id(), thread::current().id());
        // In memory if possible: otherwise syncs take most of the time.
        let memory = Some(PathBuf::from("/dev/shm")).filter(|memory| memory.is_dir());
        let directory = Directory(memory.unwrap_or_else(env::temp_dir).join(name));
        // A killed run may have left a directory with this name.
        fs::remove_dir_all(&directory.0).ok();
        fs::create_dir(&directory.0).expect("a temporary directory can be made");
        directory
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).ok();
    }
}
