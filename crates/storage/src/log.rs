//! The Raft log, which stores the entries and hard states of all groups in one raft-engine
//! instance.
//!
//! [`Log::write`] writes all pending [`Persist`]s as one atomic batch with at most one `fdatasync`.
//! [`Log::purge`] deletes files that contain only trimmed entries.
//!
//! This module works around several pitfalls in raft-engine 0.4.2:
//!
//! - The engine treats a flipped bit in its newest file as a torn tail and drops everything after
//!   it, so `scan` verifies the files first and truncates torn tails itself.
//! - A purge copies live entries out of old files in batches. It panics if a write replaces entries
//!   that it has already copied, and it deletes files that a concurrent read may need. `PurgeLock`
//!   therefore excludes reads and truncating writes during a purge.
//! - A purge deletes a file as soon as newer batches supersede it, even if they aren't durable yet,
//!   so every write during a purge is synced.
//! - The engine panics when a sync fails. The panic is caught (unless panics abort the process),
//!   and nothing is written afterwards.
//! - The engine doesn't sync an empty batch, so every batch starts with a `Mark`.
//! - Entries that were trimmed after a purge copied them can reappear on restart, so the log stores
//!   the position before its first entry. That isn't enough when a snapshot replaces the whole log
//!   (a *reset*), because old and new entries can share indexes, so a reset also issues the
//!   engine's `Clean` command.
//! - When entries are replaced by a shorter tail, those past the new end can reappear on restart,
//!   so the log also stores the position of its last entry.
//! - The engine caches the last block per *thread*, not per engine (see
//!   `Log::with_own_block_cache`). That block is as large as the batch that wrote it, and stays in
//!   memory until the thread reads another block or exits.

mod error;
mod files;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod options;
mod purge;
mod record;
mod restored;
mod scan;
pub(crate) mod secret;
mod writer;

use std::{
    cell::Cell,
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use parking_lot::{Mutex, MutexGuard};
use pontoon_kv::{Entry, GroupId, Index, Term};
use pontoon_replica::Persist;
use raft_engine::{
    Engine, LogBatch,
    internals::{EventListener, FilePipeLog, LogQueue},
};

pub use self::{
    error::{OpenError, ReadError, WriteError},
    options::LogOptions,
    restored::RestoredLog,
};
use self::{
    files::PreallocatedFiles,
    purge::PurgeLock,
    record::{Mark, StoredEntry},
    scan::Queue,
    secret::LogSecret,
    writer::{Writer, WrittenEnds},
};
use crate::panic_message;

/// The log of all groups on this machine.
///
/// Cloning is cheap. One thread at a time may write, while others read and purge.
#[derive(Clone)]
pub struct Log {
    inner: Arc<Inner>,
}

struct Inner {
    engine: Engine<PreallocatedFiles, FilePipeLog<PreallocatedFiles>>,
    /// Distinguishes this log from others in [`Log::with_own_block_cache`].
    id: u64,
    /// Lock this before `writer`.
    purge_lock: Arc<PurgeLock>,
    writer: Mutex<Writer>,
    written: Arc<WrittenEnds>,
    purge_bytes: u64,
}

/// Once a batch exceeds this size, it's written, and further entries go into a new batch. The
/// engine's limit is 2 GiB.
const BATCH_BYTES_MAX: usize = 64 << 20;

/// Size above which a batch's memory is freed after the write. (The engine would keep up to 8 MiB
/// for the next batch.)
const BATCH_BYTES_KEPT_MAX: usize = 1 << 20;

impl Log {
    /// Opens the log in `directory`, creating it if the directory is missing or empty. A torn tail
    /// left by a crash is truncated.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable, corrupt, missing or in a newer format.
    pub fn open(directory: &Path, options: LogOptions) -> Result<Log, OpenError> {
        static IDS: AtomicU64 = AtomicU64::new(1);
        let secret = match LogSecret::read(directory)? {
            Some(secret) => secret,
            None if fs::read_dir(directory).is_ok_and(|mut files| files.next().is_some()) => {
                return Err(OpenError::Missing { path: directory.join(LogSecret::FILE) });
            }
            None => LogSecret::create(directory)?,
        };
        let mark = scan::check_and_truncate(directory, secret)?;
        let durable = scan::rewrite_tail(directory, Queue::Append, mark.durable)?;
        let rewritten = scan::rewrite_tail(directory, Queue::Rewrite, mark.rewritten)?;
        let failed = |reason: String| OpenError::Engine { path: directory.to_owned(), reason };
        let written = Arc::new(WrittenEnds::new(durable, rewritten));
        let purge_lock = Arc::new(PurgeLock::default());
        let files = PreallocatedFiles::new(directory, options.file_bytes, purge_lock.clone());
        let opened = catch_unwind(AssertUnwindSafe(|| {
            Engine::open_with(
                options.engine_config(directory),
                Arc::new(files),
                vec![written.clone() as Arc<dyn EventListener>],
            )
        }));
        let engine = match opened {
            Ok(result) => result.map_err(|error| match error {
                raft_engine::Error::Io(source) if crate::has_run_out(&source) => {
                    OpenError::io(directory)(source)
                }
                error => failed(error.to_string()),
            })?,
            Err(panic) => return Err(failed(panic_message(panic.as_ref()).to_owned())),
        };
        // The engine doesn't make the name of its first file durable.
        crate::disk::sync_directory(directory).map_err(OpenError::io(directory))?;
        let log = Log {
            inner: Arc::new(Inner {
                engine,
                id: IDS.fetch_add(1, Ordering::Relaxed),
                purge_lock,
                writer: Mutex::new(Writer::new(secret, Mark { durable, rewritten, ..Mark::default() })),
                written,
                purge_bytes: options.purge_bytes,
            }),
        };
        log.recover_groups().map_err(failed)?;
        Ok(log)
    }

    /// Returns the groups that have data in the log, in ascending order.
    pub fn groups(&self) -> Vec<GroupId> {
        self.writer().groups.keys().copied().collect()
    }

    /// Returns the position right before the first entry in a group's log.
    pub fn trimmed(&self, group: GroupId) -> (Index, Term) {
        self.writer().groups.get(&group).copied().unwrap_or_default().trimmed
    }

    /// Returns the total size of the log files, excluding files kept for recycling.
    pub fn disk_bytes(&self) -> u64 {
        self.inner.engine.get_used_size() as u64
    }

    /// Writes `persists` in order, as one atomic batch. Batches above 64 MiB are split, but each
    /// [`Persist`] stays atomic.
    ///
    /// If any persist has `sync`, all of them are durable on return. Otherwise, the next write with
    /// `sync` makes them durable.
    ///
    /// # Errors
    ///
    /// Returns an error if this write or an earlier one failed. The log takes no more writes: stop
    /// the server.
    ///
    /// # Panics
    ///
    /// If an entry would leave a gap or is in the trimmed part, or if a trim exceeds the log's end.
    /// Each of these is a bug in the replica.
    pub fn write(&self, persists: &[(GroupId, Persist)]) -> Result<(), WriteError> {
        let truncates = self.writer().truncates(persists);
        let _no_purge = truncates.then(|| self.inner.purge_lock.interrupt());
        let mut writer = self.writer();
        if let Some(reason) = &writer.failure {
            return Err(WriteError::Refused(reason.clone()));
        }
        for (group, persist) in persists {
            writer.add(*group, persist)?;
            if writer.batch.approximate_size() > BATCH_BYTES_MAX {
                self.inner.commit(&mut writer, false)?;
            }
        }
        let sync = persists.iter().any(|(_, persist)| persist.sync);
        if sync || !writer.batch.is_empty() {
            self.inner.commit(&mut writer, sync)?;
        }
        Ok(())
    }

    /// Reads the entries `low..high`, but stops after about `bytes_max`. Returns at least one
    /// entry, unless `low` has been trimmed or replaced in the meantime.
    ///
    /// # Errors
    ///
    /// Returns an error if the entries can't be read, or are corrupt.
    pub fn read(
        &self,
        group: GroupId,
        low: Index,
        high: Index,
        bytes_max: u64,
    ) -> Result<Vec<Entry>, ReadError> {
        let _no_purge = self.inner.purge_lock.share();
        let engine = &self.inner.engine;
        let (Some(first), Some(last)) = (engine.first_index(group.0), engine.last_index(group.0)) else {
            return Ok(Vec::new());
        };
        let high = high.min(Index(last + 1));
        if low < Index(first) || low >= high {
            return Ok(Vec::new());
        }
        let corrupt =
            |reason: &str| ReadError { group, reason: format!("reading entries {low} to {high}: {reason}") };
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let mut stored = Vec::new();
        let fetched = self.with_own_block_cache(|| {
            catch_unwind(AssertUnwindSafe(|| {
                engine.fetch_entries_to::<StoredEntry>(group.0, low.0, high.0, Some(bytes_max), &mut stored)
            }))
        });
        match fetched {
            Ok(Ok(_count)) => {}
            Ok(Err(raft_engine::Error::EntryCompacted | raft_engine::Error::EntryNotFound)) => {
                return Ok(Vec::new());
            }
            Ok(Err(error)) => return Err(corrupt(&error.to_string())),
            Err(panic) => return Err(corrupt(panic_message(panic.as_ref()))),
        }
        let check = |(stored, expected)| {
            let entry =
                record::entry_from_stored(group, stored).filter(|entry| entry.index == Index(expected));
            entry.ok_or_else(|| corrupt(&format!("found a different entry in place of entry {expected}")))
        };
        stored.into_iter().zip(low.0..).map(check).collect()
    }

    /// Runs a function that reads through the engine's cache of the last block.
    ///
    /// The cache belongs to the thread and identifies a block by file number and offset only. If
    /// this thread has read another log, the cache could return a block of *that* log, so the
    /// function runs on a new thread. (A server has a single log, but tests and tools have
    /// several.)
    fn with_own_block_cache<R: Send>(&self, read: impl FnOnce() -> R + Send) -> R {
        thread_local! {
            static LAST_READ: Cell<u64> = const { Cell::new(0) };
        }
        let last = LAST_READ.get();
        if last == 0 || last == self.inner.id {
            LAST_READ.set(self.inner.id);
            return read();
        }
        thread::scope(|scope| {
            scope.spawn(read).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.inner.writer.lock()
    }
}

impl Inner {
    /// Writes the open batch. If that's empty, writes a batch with only a mark, so that the engine
    /// syncs.
    fn commit(&self, writer: &mut Writer, sync: bool) -> Result<(), WriteError> {
        let sync = sync || writer.mark.is_purging();
        writer.begin();
        let large = writer.batch.approximate_size() > BATCH_BYTES_KEPT_MAX;
        let written = catch_unwind(AssertUnwindSafe(|| self.engine.write(&mut writer.batch, sync)));
        let failure = match written {
            Ok(Ok(_bytes)) => {
                if sync {
                    writer.mark.durable = self.written.end(LogQueue::Append);
                }
                if large {
                    writer.batch = LogBatch::default();
                }
                return Ok(());
            }
            // The engine reports a full disk as "nospace", under several different error kinds.
            Ok(Err(error)) if error.to_string().contains("nospace") => {
                "No space left on device: free up disk space, then restart the server".to_owned()
            }
            Ok(Err(error)) => error.to_string(),
            Err(panic) => panic_message(panic.as_ref()).to_owned(),
        };
        Err(writer.fail(failure))
    }
}

impl Drop for Inner {
    /// Makes all writes durable, then ends the log with a mark that says so.
    fn drop(&mut self) {
        let mut writer = self.writer.lock();
        if writer.failure.is_some() {
            return;
        }
        let closed = self.commit(&mut writer, true).and_then(|()| self.commit(&mut writer, true));
        if let Err(error) = closed {
            tracing::warn!(%error, "the log wasn't closed cleanly; it will be checked at the next startup");
        }
    }
}
