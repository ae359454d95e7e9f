//! Watches the cluster's archive, for the metrics, the doctor and the console.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use pontoon_kv::{ArchiveRecord, Index};

use super::doctor::ArchiveState;
use crate::{
    core::{CommittedEntries, CoreHandle},
    net::time::next_period,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Size of the entries that are read at a time. Usually the first or second entry decides.
const READ_BYTES: u64 = 4 << 10;

/// Measures the lag of the archive.
pub(crate) struct ArchiveWatch {
    core: CoreHandle,
    /// Unix time in milliseconds of the oldest entry that can't be restored from the archive.
    /// `None` if the archive is up to date, ignoring the archiver's own progress reports.
    oldest_unarchived: Mutex<Option<u64>>,
}

/// The core was too busy for a read.
struct Busy;

impl ArchiveWatch {
    pub(super) fn new(core: CoreHandle) -> ArchiveWatch {
        ArchiveWatch { core, oldest_unarchived: Mutex::default() }
    }

    /// Returns the state of the archive, or `None` if no archiver has reported.
    pub(crate) fn state(&self) -> Option<ArchiveState> {
        let members = self.core.members();
        let record = members.cluster.archive?;
        let context = self.core.read_context();
        let oldest_ms = *self.oldest_unarchived.lock();
        let age = |unix_ms| Duration::from_millis(context.clock.unix_ms(context.now).saturating_sub(unix_ms));
        Some(ArchiveState {
            lag: oldest_ms.map_or(Duration::ZERO, age),
            gap_age: (record.gap_unix_ms > 0).then(|| age(record.gap_unix_ms)),
            archivers: self.core.metrics().archivers.details(),
            needed_level: match members.next_level() {
                Some((next, unaware)) if unaware.is_empty() => next.0,
                _ => members.limits.level.0,
            },
        })
    }

    /// Looks for the oldest unarchived entry, until the server stops.
    pub(crate) async fn run(self: Arc<ArchiveWatch>) {
        // Remember the last record searched, so that a stopped archiver causes no repeated reads.
        let mut searched = None;
        loop {
            next_period(CHECK_INTERVAL).await;
            let Some(record) = self.core.members().cluster.archive.filter(|record| Some(*record) != searched)
            else {
                continue;
            };
            if let Ok(oldest_ms) = self.find_oldest(record).await {
                *self.oldest_unarchived.lock() = oldest_ms;
                searched = oldest_ms.map(|_| record);
            }
        }
    }

    async fn find_oldest(&self, record: ArchiveRecord) -> Result<Option<u64>, Busy> {
        let mut last = record.restorable;
        loop {
            let read = self.core.committed_entries(Index(last.0.saturating_add(1)), READ_BYTES).await;
            let CommittedEntries::Found(entries) = read.ok_or(Busy)? else {
                // A snapshot may end with the report itself.
                let has_more = self.core.read_context().index.0 > record.restorable.0.saturating_add(1);
                return Ok(has_more.then_some(record.restorable_unix_ms));
            };
            // A new leader's first entry has no timestamp, and no writes either.
            if let Some(entry) = entries.iter().find(|entry| entry.clock.0 > 0 && !entry.is_archive_report())
            {
                return Ok(Some(self.core.read_context().clock.unix_ms(entry.clock)));
            }
            let Some(newest) = entries.last() else { return Ok(None) };
            last = newest.index;
        }
    }
}
