//! The queue between the reader and the archive, on the local disk.
//!
//! With it, an outage of the archive leaves no gap, even if the servers trim their logs meanwhile.

use std::mem;

use crossbeam_channel::{Receiver, Sender, bounded};
use pontoon_kv::Index;
use tracing::{debug, error, info};

use super::{
    Shared,
    check::{ArchiveCheck, Condition},
};
use crate::{
    args::now_ms,
    rules::{Moment, Object},
    store::Scratch,
};

/// Maximum number of waiting jobs: about 4 GiB of segments, each in an open file. Then the reader
/// waits, and the servers keep their logs for it.
const JOBS_MAX: usize = 512;

pub(super) enum Job {
    /// A server's log has this last entry of a timeline.
    Start {
        check: Box<ArchiveCheck>,
        last: Moment,
        anchor: Index,
    },
    /// The servers' log doesn't continue the archive.
    Break,
    /// The first base of a shard that was split off.
    Reference(Object),
    /// A segment, and its last entry that has a time of its own.
    Segment(Object, Scratch, Option<Index>),
    End(Object),
}

/// The reader's end of the queue. `None`: it's closed.
pub(super) struct Spool(Option<Sender<Job>>);

pub(super) fn new() -> (Spool, Receiver<Job>) {
    let (sender, receiver) = bounded(JOBS_MAX);
    (Spool(Some(sender)), receiver)
}

impl Spool {
    /// Adds a job, and waits while the queue is full.
    pub(super) fn add(&self, job: Job) {
        if let Some(sender) = &self.0 {
            // This fails only if the archiver is stopping.
            let _ = sender.send(job);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(Sender::is_empty)
    }

    /// Drops all later jobs.
    pub(super) fn close(&mut self) {
        self.0 = None;
    }
}

/// Performs the jobs in order, until the archiver stops.
pub(super) fn upload(shared: &Shared, jobs: &Receiver<Job>) -> Option<()> {
    let empty = shared.insist("writing to --spool", || Scratch::new(&shared.spool))?;
    // The stored ends of the current timeline.
    let mut ends = Vec::new();
    for job in jobs {
        match job {
            Job::Start { check, last, anchor } => {
                start(shared, &check, last, anchor);
                ends = check.ends;
            }
            Job::Break => shared.progress.lock().on_break(now_ms()),
            Job::Reference(base) => shared.store(&base, &empty)?,
            Job::Segment(object, file, anchor) => {
                shared.store(&object, &file)?;
                let mut progress = shared.progress.lock();
                progress.on_segment(&object);
                if let Some(anchor) = anchor {
                    progress.on_anchor(anchor);
                }
            }
            Job::End(end) => {
                shared.store(&end, &empty)?;
                let older = mem::replace(&mut ends, vec![end]).into_iter().filter(|older| *older != end);
                let names = older.map(|older| shared.archive.name(&older)).collect();
                if let Err(reason) = shared.archive.store.delete(names) {
                    debug!(%reason, "an earlier end stays in the archive");
                }
            }
        }
    }
    Some(())
}

fn start(shared: &Shared, check: &ArchiveCheck, last: Moment, anchor: Index) {
    info!(timeline = check.timeline.0, after = last.index.0, "storing the log");
    let mut progress = shared.progress.lock();
    progress.on_start(check.timeline, last, check.restorable);
    progress.on_anchor(anchor);
    if check.condition == Condition::Corrupt {
        error!("objects are missing or cut off: find out why. Making a new base backup");
        progress.on_corruption(check.restorable, now_ms());
    } else if check.condition == Condition::OtherKeys && progress.promised().is_none() {
        info!("the keys of --encrypt-to have changed. Making a new base backup");
    }
}
