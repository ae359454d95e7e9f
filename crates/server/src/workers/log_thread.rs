//! The log thread writes the Raft log. The log-reader thread reads old entries for followers that
//! lag and for archivers, and deletes trimmed files.

use std::{
    error::Error,
    path::PathBuf,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, Sender};
use pontoon_kv::{GroupId, Index};
use pontoon_replica::{Input, LogRead, Persist};
use pontoon_storage::{DiskWatch, Log};
use tokio::sync::oneshot;

use super::{DiskProbe, Fatal, QueuedBytes, Worker};
use crate::core::{CommittedEntries, CoreHandle};

/// Maximum number of persists that share one fsync.
const PERSISTS_PER_WRITE_MAX: usize = 1024;

/// How long the log reader's helper thread waits for another job.
const HELPER_IDLE_MAX: Duration = Duration::from_millis(100);

/// Interval at which a simulated hang checks whether it's over.
const HANG_POLL: Duration = Duration::from_millis(5);

/// Writes the log, with one fsync per batch of jobs.
pub(crate) struct LogWriter {
    pub(crate) log: Log,
    pub(crate) reader: Sender<LogReadJob>,
    /// Counts the bytes of committed entries that aren't applied yet. If there are too many, the
    /// log thread waits.
    pub(crate) queued_entries: Arc<QueuedBytes>,
    pub(crate) disk: Arc<DiskWatch>,
    pub(crate) probe: DiskProbe,
    pub(crate) faults: LogFaults,
    pub(crate) core: CoreHandle,
}

impl Worker for LogWriter {
    type Job = (GroupId, Persist);
    type Error = Box<dyn Error>;
    const JOBS_MAX: usize = PERSISTS_PER_WRITE_MAX;

    fn perform(&mut self, persists: Vec<(GroupId, Persist)>) -> Result<(), Self::Error> {
        self.queued_entries.wait();
        let began = Instant::now();
        self.disk.run_io(|| -> Result<(), Self::Error> {
            self.faults.inject();
            match &persists[..] {
                // In the log itself, probes would pile up: an idle log is never trimmed.
                [(_, persist)] if persist.is_probe() => Ok(self.probe.run()?),
                _ => {
                    self.log.write(&persists)?;
                    self.core.metrics().log_sync.record(began.elapsed());
                    Ok(())
                }
            }
        })?;
        if persists.iter().any(|(_, persist)| persist.trim_to.is_some() || persist.reset_to.is_some()) {
            let _ = self.reader.send(LogReadJob::Purge);
        }
        let (_, last) = persists.last().expect("a batch has at least one job");
        self.core.blocking_submit(Input::Persisted(last.number));
        Ok(())
    }
}

/// Simulated faults of the log disk.
pub(crate) struct LogFaults {
    pub(crate) fsync_delay: Duration,
    pub(crate) hang_file: Option<PathBuf>,
}

impl LogFaults {
    fn inject(&self) {
        if !self.fsync_delay.is_zero() {
            thread::sleep(self.fsync_delay);
        }
        while self.hang_file.as_ref().is_some_and(|file| file.exists()) {
            thread::sleep(HANG_POLL);
        }
    }
}

pub(crate) enum LogReadJob {
    Read {
        low: Index,
        high: Index,
        bytes_max: u64,
    },
    /// Like `Read`, for a client's connection.
    ReadCommitted {
        low: Index,
        high: Index,
        bytes_max: u64,
        answer: oneshot::Sender<CommittedEntries>,
    },
    /// Free the disk space of trimmed entries.
    Purge,
}

/// Performs log-read jobs on a helper thread. The log caches a block for each thread that reads. So
/// the helper thread ends when there have been no jobs for a while, which frees the block.
pub(crate) struct LogReader {
    pub(crate) group: GroupId,
    pub(crate) log: Log,
    pub(crate) jobs: Receiver<LogReadJob>,
    pub(crate) core: CoreHandle,
    pub(crate) fatal: Fatal,
}

impl LogReader {
    /// Performs jobs until all senders are dropped or a job fails.
    pub(crate) fn run(self) {
        while let Ok(job) = self.jobs.recv() {
            let done = thread::scope(|scope| scope.spawn(|| self.perform_until_idle(job)).join());
            if let Err(error) = done.unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                return self.fatal.report(error);
            }
        }
    }

    fn perform_until_idle(&self, mut job: LogReadJob) -> Result<(), String> {
        loop {
            match job {
                LogReadJob::Read { low, high, bytes_max } => {
                    let entries = self.log.read(self.group, low, high, bytes_max);
                    let entries = entries.map_err(|error| error.to_string())?;
                    self.core.blocking_submit(Input::LogRead(LogRead { low, entries }));
                }
                LogReadJob::ReadCommitted { low, high, bytes_max, answer } => {
                    let entries = self.log.read(self.group, low, high, bytes_max);
                    let entries = entries.map_err(|error| error.to_string())?;
                    drop(answer.send(match entries.is_empty() {
                        true => CommittedEntries::Trimmed,
                        false => CommittedEntries::Found(entries),
                    }));
                }
                LogReadJob::Purge => self.log.purge().map_err(|error| error.to_string())?,
            }
            match self.jobs.recv_timeout(HELPER_IDLE_MAX) {
                Ok(next) => job = next,
                Err(_) => return Ok(()),
            }
        }
    }
}
