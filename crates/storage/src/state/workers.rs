//! A generation's background threads, which flush memtables, compact the tree and collect garbage.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Weak},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use pontoon_kv::Index;

use super::generation::Generation;
use crate::{AFTER_CORRUPTION, panic_message};

/// Interval for dropping old versions of the tree, while there are any.
const OLD_VERSIONS_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a garbage check, as a multiple of that check's duration.
const GARBAGE_PAUSE_FACTOR: u32 = 30;
/// Maximum pause, unless the check itself took longer. On a busy machine, even a cheap check is
/// slow.
const GARBAGE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A generation's background threads. Dropping this value stops and joins them.
pub(super) struct Workers {
    /// Weak, so that the generation can be dropped once its threads have ended.
    generation: Weak<Generation>,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    pub(super) fn start(generation: &Arc<Generation>) -> std::io::Result<Workers> {
        let mut workers = Workers { generation: Arc::downgrade(generation), threads: Vec::new() };
        for (name, work) in [
            ("state-flush", flush as fn(&Generation) -> lsm_tree::Result<()>),
            ("state-compact", compact),
            ("state-garbage", remove_garbage),
        ] {
            let generation = generation.clone();
            let run = move || match catch_unwind(AssertUnwindSafe(|| work(&generation))) {
                Ok(Ok(())) => {}
                Ok(Err(lsm_tree::Error::Io(error))) => generation.fail(&error.to_string()),
                Ok(Err(error)) => {
                    generation.mark_corrupt();
                    generation.fail(&format!("a file is corrupt: {error}. {AFTER_CORRUPTION}"));
                }
                Err(panic) => generation.fail(panic_message(panic.as_ref())),
            };
            workers.threads.push(thread::Builder::new().name(name.to_owned()).spawn(run)?);
        }
        Ok(workers)
    }

    /// Signals the threads to stop, without waiting for them.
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

fn compact(generation: &Generation) -> lsm_tree::Result<()> {
    loop {
        let idle = generation.garbage_interval;
        let timeout = if generation.has_old_versions() { OLD_VERSIONS_INTERVAL.min(idle) } else { idle };
        generation.signals.wait(Some(timeout), |pending| {
            (pending.stop || std::mem::take(&mut pending.compact)).then_some(())
        });
        if generation.signals.is_stopping() {
            return Ok(());
        }
        generation.drop_old_versions()?;
        let has_compacted = generation.compact()?;
        if !has_compacted {
            generation.remove_tombstones()?;
        }
        generation.signals.send(|pending| {
            pending.compact |= has_compacted;
            pending.look = true;
        });
    }
}

/// Looks for garbage after each turn of the compaction thread, and when the disk is full.
fn remove_garbage(generation: &Generation) -> lsm_tree::Result<()> {
    let mut next_tree_look = Instant::now() + generation.garbage_interval;
    let mut next_blob_look = Instant::now();
    // The durable index at the last complete blob collection. Only a flush creates more garbage.
    let mut cleaned: Option<Index> = None;
    loop {
        let is_disk_full = generation.signals.wait(None, |pending| {
            let has_work = pending.stop || pending.reclaim || std::mem::take(&mut pending.look);
            has_work.then(|| std::mem::take(&mut pending.reclaim))
        }) == Some(true);
        if generation.signals.is_stopping() {
            return Ok(());
        }
        generation.flush_for_blobs(is_disk_full);
        let started = Instant::now();
        let durable = generation.durable();
        if is_disk_full || started >= next_blob_look && cleaned != Some(durable) {
            let found = generation.find_blob_garbage(is_disk_full)?;
            next_blob_look = next_look(started);
            cleaned = Some(durable);
            for neighbors in found {
                if !generation.remove_blob_garbage(neighbors)? {
                    cleaned = None;
                }
            }
        }
        let started = Instant::now();
        if (is_disk_full || started >= next_tree_look) && !generation.reclaim_space(is_disk_full)? {
            next_tree_look = next_look(started);
        }
    }
}

/// Schedules the next garbage check, based on the duration of the one that just finished.
fn next_look(started: Instant) -> Instant {
    let took = started.elapsed();
    Instant::now() + (GARBAGE_PAUSE_FACTOR * took).min(GARBAGE_PAUSE_MAX.max(took))
}
