//! Remembers how many log entries each other server had, and refuses a server that comes back with
//! fewer.
//!
//! For example, a restored virtual machine has an old copy of its data directory, without entries
//! that the server had acknowledged. With its vote, a candidate that lacks acknowledged writes
//! could win.

use std::{io, sync::Arc, time::Duration};

use parking_lot::Mutex;
use pontoon_kv::{DirectoryId, Index, Members};
use pontoon_storage::{Progress, ProgressFile};
use pontoon_wire::handshake::Peer;

const SAVE_PERIOD: Duration = Duration::from_secs(10);

pub(super) struct PeerProgress {
    known: Mutex<Progress>,
    file: ProgressFile,
}

impl PeerProgress {
    pub(super) fn open(file: ProgressFile) -> PeerProgress {
        let known = file.read().unwrap_or_else(|error| {
            tracing::warn!(%error, "can't read the `progress` file: stale copies of other servers' data \
                 directories may go undetected");
            Progress::new()
        });
        PeerProgress { known: Mutex::new(known), file }
    }

    /// Records that the server with this data directory has applied and stored the log up to
    /// `index`.
    pub(super) fn advance(&self, directory: DirectoryId, index: Index) {
        let mut known = self.known.lock();
        let highest = known.entry(directory).or_default();
        *highest = index.max(*highest);
    }

    /// Refuses a server whose log lacks entries that it had before.
    pub(super) fn check(&self, peer: &Peer) -> Result<(), String> {
        let had = self.known.lock().get(&peer.directory).copied();
        if had.is_none_or(|had| peer.log_end >= had) {
            return Ok(());
        }
        Err(format!(
            "server {} has lost log entries: its data directory is an old copy. Delete the directory, and \
             start the server with --join",
            peer.node
        ))
    }

    /// Forgets the servers that were removed from the cluster.
    pub(super) fn set_members(&self, members: &Members) {
        let mut known = self.known.lock();
        known.retain(|directory, _| !members.has_removed_directory(*directory));
    }

    /// Saves the progress of the other servers every 10 s if it has changed.
    pub(super) async fn save_regularly(self: Arc<PeerProgress>) {
        let mut saved = Progress::new();
        loop {
            tokio::time::sleep(SAVE_PERIOD).await;
            let known = self.known.lock().clone();
            if known != saved {
                match self.clone().save().await {
                    Ok(()) => saved = known,
                    Err(error) => tracing::warn!(%error, "can't write the `progress` file"),
                }
            }
        }
    }

    pub(super) async fn save(self: Arc<PeerProgress>) -> io::Result<()> {
        let write = move || {
            let known = self.known.lock().clone();
            self.file.write(&known)
        };
        tokio::task::spawn_blocking(write).await?
    }
}
