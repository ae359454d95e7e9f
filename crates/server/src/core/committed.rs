//! Reads committed entries from the log on disk, for archivers.

use pontoon_kv::{Entry, Index};
use tokio::sync::oneshot;

use super::{CoreHandle, Event};

/// The answer to [`Event::ReadCommitted`].
#[derive(Debug)]
pub enum CommittedEntries {
    /// Consecutive entries from the requested index. Empty if that entry isn't yet both committed
    /// and on this server's disk.
    Found(Vec<Entry>),
    /// The first requested entry has already been trimmed from the log.
    Trimmed,
}

impl CoreHandle {
    /// Reads about `bytes_max` of committed entries, from `low` on. `None`: the core's inbox is
    /// full, or the server is stopping.
    pub(crate) async fn committed_entries(&self, low: Index, bytes_max: u64) -> Option<CommittedEntries> {
        let (answer, answered) = oneshot::channel();
        self.try_submit(Event::ReadCommitted { low, bytes_max, answer }).ok()?;
        answered.await.ok()
    }
}
