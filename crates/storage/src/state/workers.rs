//! The two threads of a generation: one flushes memtables, the other compacts the tree.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Weak},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::generation::Generation;
use crate::panic_message;

/// Interval for dropping old versions of the tree, while there are any.
const OLD_VERSIONS_INTERVAL: Duration = Duration::from_secs(1);

/// Interval for looking for garbage while the tree doesn't change.
const GARBAGE_INTERVAL: Duration = Duration::from_secs(10);
/// After a look for garbage without success, the next one waits this many times as long as it took.
const GARBAGE_PAUSE_FACTOR: u32 = 30;
/// Maximum pause, unless the look took even longer. On a busy machine, a look takes long although
/// it costs little.
const GARBAGE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The threads of a generation. Dropping this value waits until they have ended.
pub(super) struct Workers {
    /// Weak, so that the generation can be dropped once its threads have ended.
    generation: Weak<Generation>,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    pub(super) fn start(generation: &Arc<Generation>) -> std::io::Result<Workers> {
        let mut workers = Workers { generation: Arc::downgrade(generation), threads: Vec::new() };
        for (name, work) in
            [("state-flush", flush as fn(&Generation) -> lsm_tree::Result<()>), ("state-compact", compact)]
        {
            let generation = generation.clone();
            let run = move || match catch_unwind(AssertUnwindSafe(|| work(&generation))) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => generation.fail(&error.to_string()),
                Err(panic) => generation.fail(panic_message(panic.as_ref())),
            };
            workers.threads.push(thread::Builder::new().name(name.to_owned()).spawn(run)?);
        }
        Ok(workers)
    }

    /// Asks the threads to end, and doesn't wait.
    pub(super) fn stop(&self) {
        if let Some(generation) = self.generation.upgrade() {
            generation.signals.send(|pending| pending.stop = true);
        }
    }

    pub(super) fn have_ended(&self) -> bool {
        self.threads.iter().all(JoinHandle::is_finished)
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.stop();
        for thread in self.threads.drain(..) {
            thread.join().expect("the thread catches panics");
        }
    }
}

fn flush(generation: &Generation) -> lsm_tree::Result<()> {
    loop {
        let announce = generation.signals.wait(None, |pending| {
            let work = pending.stop || std::mem::take(&mut pending.flush);
            work.then(|| (!pending.stop).then(|| std::mem::take(&mut pending.announce)))
        });
        let Some(Some(announce)) = announce else { return Ok(()) };
        let mut announced = false;
        while !generation.signals.is_stopping() && generation.flush_oldest()? {
            generation.signals.send(|pending| pending.compact = true);
            announced = true;
        }
        if announce && !announced {
            generation.announce_durable();
        }
    }
}

/// Task of the compaction thread.
enum Task {
    Stop,
    ReclaimSpace,
    Compact,
}

fn compact(generation: &Generation) -> lsm_tree::Result<()> {
    let mut next_look = Instant::now() + GARBAGE_INTERVAL;
    loop {
        let timeout = if generation.has_old_versions() { OLD_VERSIONS_INTERVAL } else { GARBAGE_INTERVAL };
        let task = generation.signals.wait(Some(timeout), |pending| match () {
            () if pending.stop => Some(Task::Stop),
            () if std::mem::take(&mut pending.compact) => Some(Task::Compact),
            () => std::mem::take(&mut pending.reclaim).then_some(Task::ReclaimSpace),
        });
        match task {
            Some(Task::Stop) => return Ok(()),
            Some(Task::ReclaimSpace) => _ = generation.reclaim_space(true)?,
            // One compaction at a time, so that a steady writer can't prevent looks for garbage.
            Some(Task::Compact) if generation.compact()? => {
                generation.signals.send(|pending| pending.compact = true)
            }
            Some(Task::Compact) => generation.remove_tombstones()?,
            None => generation.drop_old_versions()?,
        }
        let started = Instant::now();
        if started >= next_look && !generation.reclaim_space(false)? {
            let took = started.elapsed();
            next_look = Instant::now() + (GARBAGE_PAUSE_FACTOR * took).min(GARBAGE_PAUSE_MAX.max(took));
        }
    }
}
