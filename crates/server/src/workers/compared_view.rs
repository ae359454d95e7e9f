//! The view of the state that `pontoon mismatch` compares. All members take it at the same entry.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pontoon_kv::Index;
use pontoon_storage::state::View;

/// An unused view is released after this time, because it keeps old memtables and files alive.
const IDLE_TIME_MAX: Duration = Duration::from_secs(120);

/// The latest comparison's view. Dropping a view may delete files, so only threads that may wait
/// for a disk use this.
#[derive(Default)]
pub(crate) struct ComparedView(Mutex<Option<Pinned>>);

struct Pinned {
    index: Index,
    view: Arc<View>,
    used: Instant,
}

impl ComparedView {
    pub(super) fn pin(&self, index: Index, view: View) {
        let _replaced = self.0.lock().replace(Pinned { index, view: view.into(), used: Instant::now() });
    }

    /// Returns the view, if it's that of this entry.
    pub(crate) fn at(&self, index: Index) -> Option<Arc<View>> {
        let mut slot = self.0.lock();
        let pinned = slot.as_mut().filter(|pinned| pinned.index == index)?;
        pinned.used = Instant::now();
        Some(pinned.view.clone())
    }

    pub(super) fn release_if_idle(&self) {
        let _released = self.0.lock().take_if(|pinned| pinned.used.elapsed() > IDLE_TIME_MAX);
    }
}
