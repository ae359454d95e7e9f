//! The open views of a generation.

use std::{collections::BTreeMap, mem};

use lsm_tree::SeqNo;
use parking_lot::Mutex;

use crate::state::memtable::ViewMemtables;

/// A point in the order of batches, and all that a reader needs to see the state at that point.
pub(in crate::state) struct ReadPoint {
    pub(super) memtables: ViewMemtables,
    pub(super) seqno: SeqNo,
}

/// Registry of open views. Flushes and compactions keep the records that the oldest view needs.
#[derive(Default)]
pub(in crate::state) struct Views {
    /// Number of open views at each sequence number.
    open: Mutex<BTreeMap<SeqNo, usize>>,
    /// Memtables of closed views. A worker frees them, because that takes long, and a view may be
    /// dropped on a thread that must not wait.
    retired: Mutex<Vec<ViewMemtables>>,
}

impl Views {
    pub(super) fn register(&self, seqno: SeqNo) {
        *self.open.lock().entry(seqno).or_insert(0) += 1;
    }

    pub(super) fn release(&self, view: &mut ReadPoint) {
        let mut open = self.open.lock();
        let count = open.get_mut(&view.seqno).expect("an open view is registered");
        *count -= 1;
        if *count == 0 {
            open.remove(&view.seqno);
        }
        drop(open);
        self.retired.lock().push(mem::take(&mut view.memtables));
    }

    /// Sequence number of the oldest view, or `current` if there's none. Calls `current` under the
    /// registry's lock, so no older view can be registered at the same time.
    pub(super) fn oldest_or(&self, current: impl FnOnce() -> SeqNo) -> SeqNo {
        let open = self.open.lock();
        open.keys().next().copied().unwrap_or_else(current)
    }

    /// Frees the memtables of closed views.
    pub(in crate::state) fn drop_retired(&self) {
        let retired = mem::take(&mut *self.retired.lock());
        drop(retired);
    }
}
