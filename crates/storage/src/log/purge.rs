//! Reclaims log space by copying live entries out of old files and then deleting those files.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use raft_engine::internals::LogQueue;

use super::{Log, WriteError, record::Mark};
use crate::panic_message;

impl Log {
    /// Deletes obsolete files if the log exceeds
    /// [`LogOptions::purge_bytes`](super::LogOptions::purge_bytes).
    ///
    /// Call this from a background thread after trimming, because a purge may copy many entries.
    /// Reads block until it finishes. A write that replaces entries or resets a log interrupts the
    /// purge, which then starts over.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Log::write`].
    pub fn purge(&self) -> Result<(), WriteError> {
        if let Some(reason) = &self.writer().failure {
            return Err(WriteError::Refused(reason.clone()));
        }
        if self.disk_bytes() <= self.inner.purge_bytes {
            return Ok(());
        }
        while !self.try_purge()? {
            // The lock isn't fair: without this loop, the purge could lock it again before the
            // write does.
            while self.inner.purge_lock.has_waiting_writes() {
                thread::yield_now();
            }
        }
        Ok(())
    }

    /// Purges once. Returns false if a write has interrupted the purge.
    fn try_purge(&self) -> Result<bool, WriteError> {
        let _purging = self.inner.purge_lock.purge();
        // After an interrupted purge, the mark of its start is already in the log. A second mark
        // would be wrong, because the end of the rewrite files may not be durable yet.
        if !self.writer().mark.is_purging() {
            self.mark_files(0, 0)?;
        }
        let purged = self.with_own_block_cache(|| {
            catch_unwind(AssertUnwindSafe(|| self.inner.engine.purge_expired_files()))
        });
        match purged {
            Ok(Ok(_groups_with_old_files)) => {}
            Ok(Err(raft_engine::Error::Io(error))) if error.kind() == io::ErrorKind::Interrupted => {
                return Ok(false);
            }
            Ok(Err(error)) => return Err(self.writer().fail(error.to_string())),
            Err(panic) => return Err(self.writer().fail(panic_message(panic.as_ref()).to_owned())),
        }
        let first = |queue| self.inner.engine.file_span(queue).0;
        self.mark_files(first(LogQueue::Append), first(LogQueue::Rewrite))?;
        Ok(true)
    }

    /// Writes a durable mark with the first needed file of each queue, and the end of the rewrite
    /// files. Don't call this after an interrupted purge: only a complete purge syncs the rewrite
    /// files.
    fn mark_files(&self, first_append: u64, first_rewrite: u64) -> Result<(), WriteError> {
        let mut writer = self.writer();
        if let Some(reason) = &writer.failure {
            return Err(WriteError::Refused(reason.clone()));
        }
        let rewritten = self.inner.written.end(LogQueue::Rewrite);
        writer.mark = Mark { first_append, first_rewrite, rewritten, ..writer.mark };
        self.inner.commit(&mut writer, true)
    }
}

/// Prevents a purge during reads, and during writes that replace entries.
///
/// A purge can take seconds, and a follower must replace entries soon after an election. So a write
/// that replaces entries interrupts the purge, by letting the purge's next read of a log file fail.
/// That's the only safe way to stop the engine: a failed read leaves no change half done.
#[derive(Default)]
pub(super) struct PurgeLock {
    lock: RwLock<()>,
    purging: AtomicBool,
    waiting_writes: AtomicUsize,
}

impl PurgeLock {
    /// For reads: waits until a running purge has ended, and prevents new purges until the guard is
    /// dropped.
    pub(super) fn share(&self) -> RwLockReadGuard<'_, ()> {
        self.lock.read()
    }

    /// For writes that replace entries: interrupts a running purge, and prevents new purges until
    /// the guard is dropped.
    pub(super) fn interrupt(&self) -> RwLockReadGuard<'_, ()> {
        self.waiting_writes.fetch_add(1, Ordering::SeqCst);
        let guard = self.share();
        self.waiting_writes.fetch_sub(1, Ordering::SeqCst);
        guard
    }

    fn purge(&self) -> Purging<'_> {
        let guard = self.lock.write();
        self.purging.store(true, Ordering::SeqCst);
        Purging { purging: &self.purging, _guard: guard }
    }

    fn has_waiting_writes(&self) -> bool {
        self.waiting_writes.load(Ordering::SeqCst) > 0
    }

    /// Fails if a purge is running and a write waits for it.
    pub(super) fn check_interrupt(&self) -> io::Result<()> {
        match self.purging.load(Ordering::SeqCst) && self.has_waiting_writes() {
            true => Err(io::ErrorKind::Interrupted.into()),
            false => Ok(()),
        }
    }
}

struct Purging<'a> {
    purging: &'a AtomicBool,
    /// Released after `purging` is reset.
    _guard: RwLockWriteGuard<'a, ()>,
}

impl Drop for Purging<'_> {
    fn drop(&mut self) {
        self.purging.store(false, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::{GroupId, Index, Term};
    use pontoon_replica::Persist;

    use super::*;
    use crate::LogOptions;

    const GROUP: GroupId = GroupId(1);

    fn entries(indexes: std::ops::RangeInclusive<u64>, term: u64) -> Persist {
        let entry = |index| pontoon_kv::Entry {
            index: Index(index),
            term: Term(term),
            data: vec![term as u8; 4000].into(),
            ..Default::default()
        };
        Persist { sync: true, entries: indexes.map(entry).collect(), ..Persist::default() }
    }

    #[test]
    fn an_interrupted_purge_loses_nothing_and_can_be_repeated() {
        let directory = tempfile::tempdir().expect("a directory");
        let options = LogOptions { file_bytes: 16 << 10, purge_bytes: 64 << 10 };
        let log = Log::open(directory.path(), options).expect("the log opens");
        let write = |persist| log.write(&[(GROUP, persist)]).expect("the log accepts the write");
        for index in 1..=30 {
            write(entries(index..=index, 1));
        }
        write(Persist { trim_to: Some((Index(10), Term(1))), ..Persist::default() });
        log.inner.purge_lock.waiting_writes.store(1, Ordering::SeqCst);
        assert_eq!(log.try_purge(), Ok(false));
        log.inner.purge_lock.waiting_writes.store(0, Ordering::SeqCst);
        write(entries(12..=13, 2));
        assert_eq!(log.purge(), Ok(()));
        assert!(log.inner.engine.file_span(LogQueue::Append).0 > 1, "files were purged");
        let stored = log.restore(GROUP).expect("the log is intact");
        assert_eq!(stored.entries, [entries(11..=11, 1).entries, entries(12..=13, 2).entries].concat());
        drop(log);
        let log = Log::open(directory.path(), options).expect("the log opens again");
        assert_eq!(log.restore(GROUP), Ok(stored));
    }
}
