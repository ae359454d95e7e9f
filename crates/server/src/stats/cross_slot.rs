//! Counts the requests that use several slots. They tell an operator whether the application is
//! ready for `cluster-mode strict`.

use std::time::Instant;

use parking_lot::Mutex;

/// The requests of this server's clients that `cluster-mode strict` has refused, or would have.
#[derive(Debug, Default)]
pub(crate) struct CrossSlot(Mutex<Option<CrossSlotRequests>>);

#[derive(Debug, Clone, Copy)]
pub(crate) struct CrossSlotRequests {
    /// Number since the start of the server.
    pub(crate) count: u64,
    /// Name of the latest request's command.
    pub(crate) last: &'static str,
    pub(crate) last_at: Instant,
}

impl CrossSlot {
    pub(crate) fn add(&self, name: &'static str) {
        let mut requests = self.0.lock();
        let count = requests.map_or(0, |requests| requests.count) + 1;
        *requests = Some(CrossSlotRequests { count, last: name, last_at: Instant::now() });
    }

    /// Returns `None` if there was no such request.
    pub(crate) fn get(&self) -> Option<CrossSlotRequests> {
        *self.0.lock()
    }
}
