//! Threads for reads that may wait for the state's disk. They read views of the state, so no read
//! sees half of a batch, and no write waits for a read.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use pontoon_kv::{Prefetch, StoreError};
use pontoon_storage::state::StateHandle;
use tokio::sync::mpsc::UnboundedSender;

use super::{
    ReadBatch,
    execution::{ReadBounds, ReplyBounds, execute},
};
use crate::{
    core::{CoreHandle, memory::Pacer},
    settings::Settings,
    workers::{Prefetcher, Worker},
};

/// Limits for short reads: a few milliseconds of work for each connection. A read that exceeds them
/// starts again on the thread for long reads.
const SHORT_READS: ReadBounds =
    ReadBounds { records_max: 2048, time_max: Duration::from_millis(20), until: None };
const LONG_READS: ReadBounds = ReadBounds { records_max: usize::MAX, time_max: Duration::MAX, until: None };

/// A batch of reads that a thread must execute.
pub(crate) struct ReadJob {
    pub(crate) reads: ReadBatch,
    /// Time at which the core submitted the reads.
    pub(crate) since: Instant,
}

/// Executes short reads, or long ones.
pub(crate) struct ReadWorker {
    state: StateHandle,
    /// After this time, the client of a read has got a timeout error, so nobody needs the result.
    request_timeout: Duration,
    replies: ReplyBounds,
    /// The queue of the worker for long reads. `None` in that worker itself.
    long_reads: Option<UnboundedSender<ReadJob>>,
    prefetcher: Prefetcher,
    pacer: Pacer,
    core: CoreHandle,
}

impl ReadWorker {
    pub(crate) fn new(
        settings: &Settings,
        state: StateHandle,
        long_reads: Option<UnboundedSender<ReadJob>>,
        core: CoreHandle,
    ) -> ReadWorker {
        let (request_timeout, replies) = (settings.request_timeout, ReplyBounds::of(settings));
        let (prefetcher, pacer) = Default::default();
        ReadWorker { state, request_timeout, replies, long_reads, prefetcher, pacer, core }
    }
}

impl Worker for ReadWorker {
    type Job = ReadJob;
    type Error = StoreError;
    const JOBS_MAX: usize = 256;

    fn perform(&mut self, mut jobs: Vec<ReadJob>) -> Result<(), StoreError> {
        let (disk, context) = (self.state.disk(), self.core.read_context());
        let view = Arc::new(self.state.view());
        let context = disk.run(|| context.on_view(&*view))?;
        let bounds = if self.long_reads.is_some() { SHORT_READS } else { LONG_READS };
        let mut execute_job = |ReadJob { mut reads, since }| -> Result<(), StoreError> {
            let bounds = ReadBounds { until: Some(since + self.request_timeout), ..bounds };
            while !reads.is_empty() {
                self.pacer.wait(self.core.memory(), &context.limits);
                let executed = disk.run(|| execute(&*view, context, reads, &bounds, self.replies))?;
                self.core.metrics().timeline.on_read(since, Instant::now());
                self.pacer.add(executed.reply_bytes as usize);
                let (left, rest) = executed.report(&self.core);
                if !left.is_empty() {
                    let long_reads = self.long_reads.as_ref().expect("no read is too long");
                    let _ = long_reads.send(ReadJob { reads: left, since });
                }
                reads = rest;
            }
            Ok(())
        };
        // Prefetching may use the first half of a read's time. Older reads don't wait for it.
        let half_time = self.request_timeout / 2;
        let fresh = jobs.split_off(jobs.partition_point(|job| job.since.elapsed() > half_time));
        jobs.into_iter().try_for_each(&mut execute_job)?;
        let until = fresh.first().map(|job| job.since + half_time);
        let prefetches =
            fresh.iter().flat_map(|job| &job.reads).flat_map(|(_, read)| Prefetch::of_read(read));
        self.prefetcher.run(|| view.clone(), disk, until, &context, prefetches);
        fresh.into_iter().try_for_each(execute_job)
    }
}
