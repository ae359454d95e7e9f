//! Lets other threads observe the apply thread's progress within a batch.

use std::{
    sync::Arc,
    thread::{self, ThreadId},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pontoon_kv::{ApplyCursor, Index};
use pontoon_replica::LONG_WRITE_MS_MIN;
use pontoon_storage::DiskWatch;

/// A batch that is still making progress after this time is a long write.
pub(super) const LONG_WRITE_MIN: Duration = Duration::from_millis(LONG_WRITE_MS_MIN);

/// A batch is logged once it has run this long, in case the process is killed before it finishes.
const LOG_AFTER: Duration = Duration::from_secs(2);

/// The apply thread's current batch of entries, if it has one.
pub(crate) struct ApplyWatch {
    disk: Arc<DiskWatch>,
    batch: Mutex<Option<Batch>>,
}

#[derive(Clone)]
struct Batch {
    thread: ThreadId,
    cursor: Arc<ApplyCursor>,
    first: Index,
    started: Instant,
    is_logged: bool,
}

impl ApplyWatch {
    pub(crate) fn new(disk: Arc<DiskWatch>) -> ApplyWatch {
        ApplyWatch { disk, batch: Mutex::new(None) }
    }

    /// Applies the batch that starts with the entry `first`, as one operation on the state disk.
    pub(super) fn run<T>(&self, first: Index, apply: impl FnOnce() -> T) -> T {
        let (thread, cursor) = (thread::current().id(), ApplyCursor::current());
        *self.batch.lock() = Some(Batch { thread, cursor, first, started: Instant::now(), is_logged: false });
        let outcome = self.disk.run(apply);
        let batch = self.batch.lock().take();
        if let Some(Batch { is_logged: true, started, .. }) = batch {
            tracing::info!(ms = started.elapsed().as_millis() as u64, "finished applying the slow entry");
        }
        outcome
    }

    /// Whether the batch is a [long write](pontoon_replica::Input::LongWrite), as opposed to a
    /// quick one or one that is blocked on the disk.
    pub(super) fn is_in_long_write(&self) -> bool {
        self.batch.lock().as_ref().is_some_and(|batch| {
            batch.started.elapsed() >= LONG_WRITE_MIN
                && self.disk.thread_stalled_for(batch.thread).is_some_and(|time| time < LONG_WRITE_MIN / 2)
        })
    }

    /// Logs the current entry once, if its batch is taking long.
    pub(super) fn log_if_slow(&self) {
        match &mut *self.batch.lock() {
            Some(batch) if !batch.is_logged && batch.started.elapsed() >= LOG_AFTER => batch.is_logged = true,
            _ => return,
        }
        if let Some(entry) = self.describe() {
            tracing::warn!("still applying {entry}");
        }
    }

    /// Names the entry that is being applied, in the form of [`ApplyCursor::describe`].
    pub(crate) fn describe(&self) -> Option<String> {
        let Batch { cursor, first, .. } = self.batch.lock().clone()?;
        let whole_batch = || format!("the batch that starts at log entry {first}, outside of any request");
        Some(cursor.describe().unwrap_or_else(whole_batch))
    }
}
