//! Watches the free space of the disks, so that the cluster refuses new data before they are full.
//! Also probes the state disk, and notices if somebody deletes the data directory.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use nix::sys::statvfs::statvfs;
use pontoon_kv::{expiry_streams, indexes, keyspaces};
use pontoon_replica::{DiskSpace, Input};
use pontoon_storage::{DirectoryWatch, state::StateHandle};

use super::{DiskDelay, DiskProbe, Fatal, StagedSnapshots};
use crate::{core::CoreHandle, stats::Disk};

const INTERVAL: Duration = Duration::from_secs(1);
/// Interval for freeing the space of deleted data, while the cluster is full.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct SpaceWatch {
    pub(crate) directories: [PathBuf; 2],
    pub(crate) data_directory: DirectoryWatch,
    pub(crate) fatal: Fatal,
    /// When less than this is free, a disk counts as nearly full, until 25% more than this is free
    /// again.
    pub(crate) low_bytes: u64,
    /// When less than this is free, the server stores only log entries that the cluster can't
    /// commit without this server.
    pub(crate) exhausted_bytes: u64,
    pub(crate) state: StateHandle,
    pub(crate) state_probe: DiskProbe,
    pub(crate) state_delay: Arc<DiskDelay>,
    pub(crate) staged: Arc<StagedSnapshots>,
    pub(crate) core: CoreHandle,
    /// Disconnected when the core ends.
    pub(crate) core_runs: Receiver<!>,
}

impl SpaceWatch {
    /// Checks the free space regularly until the core ends, and reports each change of
    /// [`DiskSpace`] to the core.
    pub(crate) fn run(mut self) {
        let mut space = DiskSpace::Enough;
        let mut next_reclaim = Instant::now();
        while matches!(self.core_runs.recv_timeout(INTERVAL), Err(RecvTimeoutError::Timeout)) {
            if let Err(reason) = self.data_directory.check() {
                return self.fatal.report(reason);
            }
            if let Err(error) = self.state_delay.measure(&mut self.state_probe) {
                return self.fatal.report(error);
            }
            // A failing disk is reported by the threads that depend on it.
            if let Ok(keyspaces) = keyspaces(&self.state.view(), &self.core.read_context()) {
                self.core.update_status(|status| status.keyspaces = keyspaces.into());
            }
            if let Ok(streams) = expiry_streams(&self.state.view(), &self.core.limits()) {
                self.core.update_status(|status| status.expiry_streams = streams.into());
            }
            if let Ok(indexes) = indexes(&self.state.view()) {
                let indexes = indexes.into_iter().map(Into::into).collect();
                self.core.update_status(|status| status.indexes = indexes);
            }
            let disks = self.directories.iter().filter_map(|directory| measure(directory));
            let Some((free_bytes, size_bytes)) = disks.min() else { continue };
            let before = space;
            space = self.judge(free_bytes, before);
            self.staged.set_refused(space == DiskSpace::Exhausted && !self.core.is_disk_full());
            let is_full = space != DiskSpace::Enough;
            self.core.metrics().set_disk(Disk { free_bytes, size_bytes, is_full });
            if is_full && self.core.is_disk_full() && Instant::now() >= next_reclaim {
                self.state.request_space();
                next_reclaim = Instant::now() + RECLAIM_INTERVAL;
            }
            if space == before {
                continue;
            }
            match space {
                DiskSpace::Enough => tracing::info!(free_bytes, "the disk has space again"),
                DiskSpace::Low => {
                    tracing::warn!(free_bytes, "the disk is nearly full: add space or delete data")
                }
                DiskSpace::Exhausted => tracing::error!(
                    free_bytes,
                    "the disk is full: this server has stopped storing data, so clients must use other \
                     servers. Add disk space"
                ),
            }
            self.core.blocking_submit(Input::DiskSpace(space));
        }
    }

    /// Compares the free space with both limits. A disk that was below a limit counts as below it
    /// until 25% more space than the limit is free.
    fn judge(&self, free_bytes: u64, before: DiskSpace) -> DiskSpace {
        let is_below = |limit: u64, was_below| free_bytes < if was_below { limit / 4 * 5 } else { limit };
        match () {
            () if is_below(self.exhausted_bytes, before == DiskSpace::Exhausted) => DiskSpace::Exhausted,
            () if is_below(self.low_bytes, before != DiskSpace::Enough) => DiskSpace::Low,
            () => DiskSpace::Enough,
        }
    }
}

/// Returns the free space and the size of the directory's disk in bytes, or `None` if the system
/// can't tell.
#[allow(clippy::useless_conversion, reason = "block counts have 32 bits on macOS")]
fn measure(directory: &Path) -> Option<(u64, u64)> {
    let disk = statvfs(directory).ok()?;
    let [all, free, available] = [disk.blocks(), disk.blocks_free(), disk.blocks_available()].map(u64::from);
    let size = usable_blocks(all, free, available);
    Some((available * disk.fragment_size(), size * disk.fragment_size()))
}

/// The used blocks and the available ones. As for the percentage of `df`, blocks that are reserved,
/// for example for the root user, count neither as free nor as used.
fn usable_blocks(all: u64, free: u64, available: u64) -> u64 {
    all.saturating_sub(free) + available
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_blocks_do_not_count_as_used() {
        let all = 252;
        let used = 14;
        let available = 78;
        assert_eq!(100 - 100 * available / usable_blocks(all, all - used, available), 16);
    }
}
