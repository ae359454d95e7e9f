//! Tracks whether a generation still accepts writes, and notifies the store's owner.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use pontoon_kv::{Index, StoreError};

use crate::state::{Notice, Notify};

/// Whether a generation is writable, has failed, or has been replaced by a snapshot.
///
/// Invariants:
///
/// - A failure is never cleared, and an obsolete generation always has one.
/// - At most one failure is announced. Errors in an obsolete generation aren't announced.
///
/// No lock is taken under `failure`, which is released before `notify` is called.
pub(super) struct Status {
    failure: Mutex<Option<StoreError>>,
    obsolete: AtomicBool,
    notify: Notify,
}

impl Status {
    pub(super) fn new(notify: Notify) -> Status {
        Status { failure: Mutex::default(), obsolete: AtomicBool::new(false), notify }
    }

    pub(super) fn failure(&self) -> Option<StoreError> {
        self.failure.lock().clone()
    }

    pub(super) fn fail(&self, error: StoreError) {
        let first = self.failure.lock().replace(error.clone()).is_none();
        if first {
            (self.notify)(Notice::Failed(error));
        }
    }

    pub(super) fn is_obsolete(&self) -> bool {
        self.obsolete.load(Ordering::Acquire)
    }

    pub(super) fn make_obsolete(&self) {
        *self.failure.lock() = Some(StoreError::Failed("a snapshot has replaced this state".to_owned()));
        self.obsolete.store(true, Ordering::Release);
    }

    pub(super) fn announce_durable(&self, index: Index) {
        (self.notify)(Notice::Durable(index));
    }
}
