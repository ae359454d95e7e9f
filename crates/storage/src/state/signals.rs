//! Signals from a generation's users to its worker threads.

use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Pending work of a generation's threads.
#[derive(Default)]
pub(super) struct Pending {
    pub(super) flush: bool,
    /// Whether to announce the last durable batch, even if there's nothing to flush.
    pub(super) announce: bool,
    pub(super) compact: bool,
    /// Whether to look for garbage, because the tree has changed.
    pub(super) look: bool,
    /// Whether to reclaim the space of removed records, because the disk is full.
    pub(super) reclaim: bool,
    pub(super) stop: bool,
}

/// Wakes a generation's threads when there's work.
pub(super) struct Signals {
    pending: Mutex<Pending>,
    changed: Condvar,
}

impl Signals {
    pub(super) fn new(pending: Pending) -> Signals {
        Signals { pending: Mutex::new(pending), changed: Condvar::new() }
    }

    pub(super) fn send(&self, change: impl FnOnce(&mut Pending)) {
        change(&mut self.pending.lock());
        self.changed.notify_all();
    }

    /// Waits until `take` finds work for the calling thread, and returns it. Returns `None` after
    /// the timeout.
    pub(super) fn wait<T>(
        &self,
        timeout: Option<Duration>,
        take: impl Fn(&mut Pending) -> Option<T>,
    ) -> Option<T> {
        let mut pending = self.pending.lock();
        loop {
            if let Some(taken) = take(&mut pending) {
                return Some(taken);
            }
            match timeout {
                None => self.changed.wait(&mut pending),
                Some(timeout) => {
                    if self.changed.wait_for(&mut pending, timeout).timed_out() {
                        return take(&mut pending);
                    }
                }
            }
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.pending.lock().stop
    }
}
