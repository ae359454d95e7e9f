//! A server's log and state in a data directory, with entries derived from their index.

use std::{path::Path, sync::mpsc::Receiver};

use bytes::Bytes;
use pontoon_kv::{Applied, ClusterTime, DirectoryId, Entry, Index, NodeId, Store, Term, WriteBatch};
use pontoon_replica::{HardState, Persist};
use pontoon_storage::{
    DataDirectory, Log, LogOptions, Owner, RestoredLog, StateOptions, StateStore, state::Notice,
};

use super::{GROUP, Model, Rng, apply, forged::forged_value, notices, random_value};

pub const NODE: NodeId = NodeId(1);

/// The only member of its cluster.
pub fn owner() -> Owner {
    Owner { node: NODE, initial_members: [NODE].into(), cluster: "crash-test".to_string() }
}

pub struct Server {
    pub log: Log,
    pub store: StateStore,
    pub notices: Receiver<Notice>,
    pub restored: RestoredLog,
    _directory: DataDirectory,
}

impl Server {
    /// Opens or creates the directory. `file_bytes` is the size of log files and memtables. The log
    /// is purged above four files or 512 KiB.
    pub fn open(path: &Path, file_bytes: u64) -> Result<Server, String> {
        let directory =
            DataDirectory::open(path, &owner(), DirectoryId(7)).map_err(|error| error.to_string())?;
        let options = LogOptions { file_bytes, purge_bytes: (4 * file_bytes).min(512 << 10) };
        let log = Log::open(&directory.log(), options).map_err(|error| error.to_string())?;
        let (notify, notices) = notices();
        let options = StateOptions {
            memtable_bytes: file_bytes,
            cache_bytes: 1 << 20,
            open_files_max: 32,
            ..StateOptions::default()
        };
        let store = StateStore::open(&directory.state(GROUP), GROUP, options, notify);
        let store = store.map_err(|error| error.to_string())?;
        let restored = log.restore(GROUP).map_err(|error| error.to_string())?;
        restored.check_continues(GROUP, store.applied()).map_err(|error| error.to_string())?;
        Ok(Server { log, store, notices, restored, _directory: directory })
    }

    /// Applies the log's entries after the state. Returns the last index.
    pub fn replay(&mut self) -> Index {
        let applied = self.store.applied();
        for entry in self.restored.entries.iter().filter(|entry| !is_junk(entry) && entry.index > applied) {
            self.store.write(entry.index, batch_of(entry)).expect("the state accepts it");
        }
        self.store.applied()
    }

    /// Resets the log to the state's end, if it doesn't contain the state's last entry.
    pub fn fit(&mut self) {
        if let Some(persist) = continue_state(&self.restored, self.store.applied()) {
            self.write(persist);
            self.restored = self.log.restore(GROUP).expect("the log is restored");
        }
    }

    pub fn write(&self, persist: Persist) {
        self.log.write(&[(GROUP, persist)]).expect("the log accepts it");
    }
}

/// The write that [`Server::fit`] needs, if any.
pub fn continue_state(log: &RestoredLog, applied: Index) -> Option<Persist> {
    let known = |entry: &Entry| entry.index == applied && entry.term == term_at(applied.0);
    let applied_record = Applied { index: applied, term: term_at(applied.0), ..Applied::default() };
    (log.trimmed.0 != applied && !log.entries.iter().any(known))
        .then(|| Persist::continue_state(&applied_record, log.hard_state))
}

/// Entries from this index on are large.
pub const LARGE_FROM: u64 = 1 << 40;

/// The entry at an index. One in four contains forged batches.
pub fn entry_at(index: u64) -> Entry {
    let mut random = Rng::new(index);
    let length = if index < LARGE_FROM { random.below(3000) } else { 45_000 + random.below(5000) };
    match index % 4 {
        0 => {
            // Without random bytes, compression would shrink a large entry to almost nothing.
            let forged = forged_value(length.min(3000) as usize, (index / 4 % 40) as u32 + 1);
            let rest = random.bytes(length as usize - forged.len());
            entry(index, [forged, rest].concat().into())
        }
        _ => entry(index, random_value(&mut random, length)),
    }
}

/// An entry that isn't committed, and will be replaced.
pub fn junk_at(index: u64) -> Entry {
    entry(index, Bytes::from_static(b"junk"))
}

pub fn is_junk(entry: &Entry) -> bool {
    *entry.data == *b"junk"
}

fn entry(index: u64, data: Bytes) -> Entry {
    Entry { index: Index(index), term: term_at(index), clock: ClusterTime(index), data }
}

pub fn term_at(index: u64) -> Term {
    Term(1 + index / 1000)
}

/// The changes that an entry makes to the state. For every other key, long records are stored as
/// blobs.
pub fn batch_of(entry: &Entry) -> WriteBatch {
    let key = |number: u64| {
        Bytes::from(format!("{}key-{}", ["\x01", "\x03"][number as usize % 97 % 2], number % 97))
    };
    let index = entry.index.0;
    WriteBatch::from([(key(index * 7), Some(entry.data.clone())), (key(index * 11 + 1), None)])
}

/// Applies the entries after `from`, up to `to`, to a model.
pub fn advance(model: &mut Model, from: Index, to: Index) {
    for index in from.0 + 1..=to.0 {
        apply(model, &batch_of(&entry_at(index)));
    }
}

/// The write that resets the log to a snapshot's position.
pub fn reset(index: u64) -> Persist {
    let position = (Index(index), term_at(index));
    let hard_state = HardState { term: position.1, vote: NODE, commit: position.0 };
    Persist { sync: true, reset_to: Some(position), hard_state: Some(hard_state), ..Persist::default() }
}

pub fn trim(index: u64) -> Persist {
    Persist { trim_to: Some((Index(index), term_at(index))), ..Persist::default() }
}

/// Installs a snapshot with these contents.
pub fn install(server: &mut Server, model: &Model, index: Index) {
    let mut stage = server.store.handle().stage(index).expect("a stage");
    let pairs: Vec<(Bytes, Bytes)> = model.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
    for block in pairs.chunks(10) {
        stage.push(block.to_vec()).expect("the stage accepts it");
    }
    let staged = stage.finish().expect("the snapshot is durable");
    server.store = server.store.install(staged).expect("the snapshot is installed");
}
