//! Threads for reads that may wait for the state's disk, so that a hanging disk doesn't stop
//! writes. If a write changes the state during a read of several records, the apply thread repeats
//! the read between two writes. If the read turns out to be long, the apply thread passes it on to
//! a third thread.

use std::time::{Duration, Instant};

use pontoon_kv::{Prefetch, StoreError};
use pontoon_storage::state::StateHandle;
use tokio::sync::mpsc::UnboundedSender;

use super::{
    ReadBatch,
    execution::{ReadBounds, execute},
};
use crate::{
    core::CoreHandle,
    workers::{ApplyJob, Prefetcher, Worker},
};

/// Limits for short reads: a few milliseconds of work for each connection. A read that exceeds them
/// is a long read, and gets executed by [`LongReader`].
pub(crate) const SHORT_READS: ReadBounds =
    ReadBounds { records_max: 2048, time_max: Duration::from_millis(20), until: None };

const JOBS_MAX: usize = 256;

/// A batch of reads that a thread must execute.
pub(crate) struct ReadJob {
    pub(crate) reads: ReadBatch,
    /// Time at which the core submitted the reads.
    pub(crate) since: Instant,
}

impl ReadJob {
    pub(crate) fn new(reads: ReadBatch) -> ReadJob {
        ReadJob { reads, since: Instant::now() }
    }

    /// Deadline of the reads. After that, the clients have already got a timeout error, so nobody
    /// needs the results.
    fn until(&self, request_timeout: Duration) -> Option<Instant> {
        Some(self.since + request_timeout)
    }
}

/// Executes reads on the newest state.
pub(crate) struct LatestReader {
    pub(crate) state: StateHandle,
    pub(crate) request_timeout: Duration,
    /// The apply thread's queue. It gets the reads that this worker couldn't finish: entries were
    /// applied during the read, or the read is long.
    pub(crate) apply: UnboundedSender<ApplyJob>,
    pub(crate) prefetcher: Prefetcher,
    pub(crate) core: CoreHandle,
}

impl Worker for LatestReader {
    type Job = ReadJob;
    type Error = StoreError;
    const JOBS_MAX: usize = JOBS_MAX;

    fn perform(&mut self, mut jobs: Vec<ReadJob>) -> Result<(), StoreError> {
        // Prefetching may use the first half of a read's time. Older reads don't wait for it.
        let half_time = self.request_timeout / 2;
        let fresh = jobs.split_off(jobs.partition_point(|job| job.since.elapsed() > half_time));
        self.execute_jobs(jobs)?;
        let until = fresh.first().and_then(|job| job.until(half_time));
        let prefetches =
            fresh.iter().flat_map(|job| &job.reads).flat_map(|(_, read)| Prefetch::of_read(read));
        let (latest, context) = (self.state.latest(), self.core.read_context());
        self.prefetcher.run(&latest, self.state.disk(), until, &context, prefetches);
        self.execute_jobs(fresh)
    }
}

impl LatestReader {
    fn execute_jobs(&self, jobs: Vec<ReadJob>) -> Result<(), StoreError> {
        let (latest, disk) = (self.state.latest(), self.state.disk());
        for job in jobs {
            let bounds = ReadBounds { until: job.until(self.request_timeout), ..SHORT_READS };
            let (settled_at, context) = (|| latest.settled_at(), || self.core.read_context());
            let left = disk.run(|| execute(&latest, settled_at, context, disk, job.reads, &bounds))?;
            let left = left.report(&self.core);
            if !left.is_empty() {
                let _ = self.apply.send(ApplyJob::Read(ReadJob { reads: left, since: job.since }));
            }
        }
        Ok(())
    }
}

/// Executes long reads on a view of the state, so that no write waits for them.
pub(crate) struct LongReader {
    pub(crate) state: StateHandle,
    pub(crate) request_timeout: Duration,
    pub(crate) core: CoreHandle,
}

impl Worker for LongReader {
    type Job = ReadJob;
    type Error = StoreError;
    const JOBS_MAX: usize = JOBS_MAX;

    fn perform(&mut self, jobs: Vec<ReadJob>) -> Result<(), StoreError> {
        let context = self.core.read_context();
        let view = self.state.view();
        let context = context.on_view(&view)?;
        for job in jobs {
            let until = job.until(self.request_timeout);
            let bounds = ReadBounds { records_max: usize::MAX, time_max: Duration::MAX, until };
            let settled_at = || Some(context.index);
            execute(&view, settled_at, || context, self.state.disk(), job.reads, &bounds)?.report(&self.core);
        }
        Ok(())
    }
}
