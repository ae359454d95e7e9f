//! The queue between the reader and the archive, on the local disk.
//!
//! With it, an outage of the archive leaves no gap, even if the servers trim their logs meanwhile.

use std::mem;

use crossbeam_channel::{Receiver, Sender, bounded};
use tracing::debug;

use super::{Progress, Shared};
use crate::{
    args::now_ms,
    rules::{Kind, Moment, Object},
    store::Scratch,
};

/// Maximum number of waiting jobs: about 4 GiB of segments, each in an open file. Then the reader
/// waits, and the servers keep their logs for it.
const JOBS_MAX: usize = 512;

pub(super) enum Job {
    /// The log begins after this entry, and needs a base.
    Start(Moment),
    /// Another archiver has stored the log this far.
    Skip(Box<Progress>),
    Segment(Object, Scratch),
    /// This entry was still the last write at this time.
    End(Moment),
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

/// Performs the jobs in order, until the archiver stops. `ends` are those in the archive.
pub(super) fn upload(shared: &Shared, jobs: &Receiver<Job>, mut ends: Vec<Object>) -> Option<()> {
    for job in jobs {
        match job {
            Job::Start(start) => shared.progress.lock().on_start(start, now_ms()),
            Job::Skip(ahead) => shared.progress.lock().on_overtaken(*ahead),
            Job::Segment(object, file) => {
                shared.store(&object, &file)?;
                shared.progress.lock().on_segment(&object);
            }
            Job::End(moment) => {
                let end = Object::empty(Kind::End, moment, moment);
                shared.store(&end, &shared.insist("writing to --spool", || Scratch::new(&shared.spool))?)?;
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
