//! The progress of the snapshots that this server sends, for the console.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;

/// The byte counter of the latest snapshot to each member.
#[derive(Debug, Default)]
pub(crate) struct Transfers(Mutex<BTreeMap<u64, Weak<AtomicU64>>>);

impl Transfers {
    /// Returns the counter of a new snapshot to this member. The transfer ends when that's dropped.
    pub(crate) fn begin(&self, server: u64) -> Arc<AtomicU64> {
        let mut transfers = self.0.lock();
        let bytes = Arc::default();
        transfers.retain(|_, bytes| bytes.strong_count() > 0);
        transfers.insert(server, Arc::downgrade(&bytes));
        bytes
    }

    /// For each member that is getting a snapshot: the bytes that were read for it so far.
    pub(crate) fn sent_bytes(&self) -> BTreeMap<u64, u64> {
        let sent = |(server, bytes): (&u64, &Weak<AtomicU64>)| {
            Some((*server, bytes.upgrade()?.load(Ordering::Relaxed)))
        };
        self.0.lock().iter().filter_map(sent).collect()
    }
}
