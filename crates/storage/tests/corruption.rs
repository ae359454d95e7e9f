//! A flipped bit anywhere in a server's directory is refused with a message that names the file, is
//! detected when it's read, or has no effect. Corrupt data is never served.

#![allow(clippy::print_stderr, reason = "shows the outcomes by kind of file")]

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use pontoon_kv::{Index, Reader, Store};
use pontoon_replica::{HardState, Persist};
use pontoon_storage::{AFTER_CORRUPTION, RestoredLog};

use crate::common;
use crate::common::{
    Directory, GROUP, Model, Rng, copy, files,
    server::{NODE, Server, advance, batch_of, entry_at, install, junk_at, reset, term_at, trim},
    state::flush,
};

/// Size of log files and memtables.
const FILE_BYTES: u64 = 16 << 10;
/// Each byte of a file up to this size is flipped. A larger file gets this many random flips, or
/// fewer in the short form.
const FLIPS_MAX: u64 = 64;

/// Everything that a server has stored.
#[derive(Debug, PartialEq, Eq)]
struct Contents {
    log: RestoredLog,
    applied: Index,
    state: Model,
}

/// Outcome of a flipped bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Refused,
    Detected,
    Harmless,
}

/// Directories of two servers with data: a closed one, and a killed one that was receiving a
/// snapshot.
///
/// Each comes with its possible contents. The killed server may lose its last writes, because
/// corruption to them looks like a torn tail.
fn worked() -> [(Directory, Vec<Contents>); 2] {
    let directory = Directory::new();
    let mut server = Server::open(directory.path(), FILE_BYTES).expect("a new server starts");
    let mut model = Model::new();
    for index in 1..=80 {
        append(&mut server, index);
        if index % 20 == 0 {
            flush(&server.store, &server.notices);
            server.write(trim(index - 8));
            server.log.purge().expect("the log purges");
        }
    }
    advance(&mut model, Index(0), Index(90));
    install(&mut server, &model, Index(90));
    server.write(reset(90));
    (91..=110).for_each(|index| append(&mut server, index));
    flush(&server.store, &server.notices);
    let stored = |server: &Server| server.log.restore(GROUP).expect("the log is restored");
    let mut logs = vec![stored(&server)];
    for persist in writes(111) {
        server.write(persist);
        logs.push(stored(&server));
    }
    let mut stage = server.store.handle().stage(Index(200)).expect("a stage");
    stage.push(model.clone().into_iter().collect()).expect("the stage accepts it");
    let staged = stage.finish().expect("the snapshot is durable");
    let killed = copy(directory.path());
    drop(staged);
    drop(server);

    let server = Server::open(directory.path(), FILE_BYTES).expect("the server starts again");
    let (applied, state) = (server.store.applied(), common::contents(&server.store));
    drop(server);
    let closed = logs.last().expect("there is one").clone();
    let contents = |log| Contents { log, applied, state: state.clone() };
    [(directory, vec![contents(closed)]), (killed, logs.into_iter().map(contents).collect())]
}

fn append(server: &mut Server, index: u64) {
    writes(index).into_iter().for_each(|persist| server.write(persist));
    server.store.write(Index(index), batch_of(&entry_at(index))).expect("the state accepts it");
}

/// Writes an entry that isn't durable, then replaces it with a durable one.
fn writes(index: u64) -> [Persist; 2] {
    let hard_state = Some(HardState { term: term_at(index), vote: NODE, commit: Index(index - 1) });
    let junk = Persist { entries: vec![junk_at(index)], hard_state, ..Persist::default() };
    [junk, Persist { sync: true, hard_state, entries: vec![entry_at(index)], ..Persist::default() }]
}

#[test]
fn corrupt_data_is_never_served() {
    let mut table: BTreeMap<&str, BTreeMap<Outcome, usize>> = BTreeMap::new();
    let worked = worked();
    for (directory, contents) in &worked {
        let mut random = Rng::new(7);
        for (path, bytes) in files(directory.path()) {
            let name = path.strip_prefix(directory.path()).expect("below");
            worked.iter().for_each(|(directory, _)| directory.watchdog.reset());
            for offset in offsets(bytes.len() as u64, &mut random) {
                let bit = random.below(8);
                let outcome = flip_and_read(directory.path(), name, offset, bit, contents);
                *table.entry(kind(name)).or_default().entry(outcome).or_default() += 1;
            }
        }
    }
    let count = |outcomes: &BTreeMap<Outcome, usize>, outcome| outcomes.get(&outcome).copied().unwrap_or(0);
    for (kind, outcomes) in &table {
        let [refused, detected, harmless] =
            [Outcome::Refused, Outcome::Detected, Outcome::Harmless].map(|outcome| count(outcomes, outcome));
        eprintln!("| {kind} | {} | {refused} | {detected} | {harmless} |", refused + detected + harmless);
    }
    for kind in ["identity", "the log's secret", "CURRENT", "the tree's `current`"] {
        let outcomes = &table[kind];
        assert_eq!(
            outcomes.len(),
            usize::from(outcomes.contains_key(&Outcome::Refused)),
            "{kind}: {outcomes:?}"
        );
    }
    for kind in ["append file of the log", "rewrite file of the log", "manifest `v<n>`", "table"] {
        assert!(count(&table[kind], Outcome::Refused) > 0, "{kind}: {:?}", table[kind]);
    }
    assert!(count(&table["table of blobs"], Outcome::Detected) > 0, "{table:?}");
}

/// Offsets of the bytes to flip.
fn offsets(length: u64, random: &mut Rng) -> Vec<u64> {
    if length <= FLIPS_MAX {
        (0..length).collect()
    } else {
        (0..pontoon_random::scaled(FLIPS_MAX)).map(|_| random.below(length)).collect()
    }
}

fn kind(name: &Path) -> &'static str {
    let last = name.file_name().expect("a name").to_str().expect("ASCII");
    let other = |part: &OsStr| part != "gen-2" && part.as_encoded_bytes().starts_with(b"gen-");
    match (last, name.extension().and_then(|extension| extension.to_str())) {
        _ if name.iter().any(other) => "generation that is not the state",
        ("identity", _) => "identity",
        ("log-secret", _) => "the log's secret",
        ("CURRENT", _) => "CURRENT",
        ("current", _) => "the tree's `current`",
        (_, Some("raftlog")) => "append file of the log",
        (_, Some("rewrite")) => "rewrite file of the log",
        (_, Some("reserved")) => "log file kept for recycling",
        ("spare", _) => "log file prepared for later",
        (version, None) if version.starts_with('v') => "manifest `v<n>`",
        (_, None) if name.iter().any(|part| part == "blob-tree") => "table of blobs",
        (_, None) if name.iter().any(|part| part == "tables") => "table",
        _ => panic!("what is {name:?}?"),
    }
}

/// Flips a bit in a copy of the directory, starts the server and reads everything.
fn flip_and_read(directory: &Path, name: &Path, offset: u64, bit: u64, contents: &[Contents]) -> Outcome {
    let context = format!("{}, byte {offset}, bit {bit}", name.display());
    let corrupt = copy(directory);
    let path = corrupt.path().join(name);
    let mut bytes = fs::read(&path).expect("readable");
    bytes[offset as usize] ^= 1 << bit;
    fs::write(&path, bytes).expect("writable");
    let opened = catch_unwind(AssertUnwindSafe(|| Server::open(corrupt.path(), FILE_BYTES)));
    let server = match opened.unwrap_or_else(|_panic| panic!("{context}: the start panics")) {
        Ok(server) => server,
        Err(sentence) => {
            let says_what_to_do = sentence.contains(AFTER_CORRUPTION) || sentence.contains("run a newer");
            let names_it = sentence.contains(&*corrupt.path().to_string_lossy());
            assert!(says_what_to_do && names_it && !sentence.contains('\n'), "{context}: {sentence}");
            return Outcome::Refused;
        }
    };
    let mut state = Model::new();
    let read = server.store.scan(&[], &[], &mut |key, value| {
        state.insert(key, value);
        true
    });
    if let Err(error) = read {
        assert!(error.to_string().contains(AFTER_CORRUPTION), "{context}: {error}");
        return Outcome::Detected;
    }
    let served = Contents { log: server.restored.clone(), applied: server.store.applied(), state };
    assert!(contents.contains(&served), "{context}: corrupt data is served");
    Outcome::Harmless
}
