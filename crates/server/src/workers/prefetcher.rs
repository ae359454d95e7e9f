//! Prefetches records on many threads, while the data doesn't fit into memory.

use std::{
    mem,
    sync::{Arc, atomic::AtomicUsize},
    time::Instant,
};

use pontoon_kv::{Prefetch, ReadContext, Reader};
use pontoon_storage::{DiskWatch, read_in_parallel};

/// Number of prefetches that cost about as much as one slow read. If slow reads are rarer than
/// that, prefetching would take more time than it saves.
const PREFETCHES_PER_SLOW_READ: usize = 16;

/// Total size of the long strings that are prefetched for a batch: a third of the smallest record
/// cache. More might evict each other before their reads run.
const STRING_BYTES_MAX: usize = 16 << 20;

/// Prefetches for the batches of commands that one thread executes.
#[derive(Default)]
pub(crate) struct Prefetcher {
    /// The disk's count of slow reads before the previous batch.
    slow_reads_before: u64,
    /// Moving average of the slow reads per batch.
    slow_reads_expected: usize,
}

impl Prefetcher {
    /// Runs the prefetches of the next batch, if recent batches have waited for the disk. Returns
    /// when all have ended. After the time `until`, no further prefetch starts. Calls `view` only
    /// if there's something to prefetch.
    pub(super) fn run<R: Reader + Send + Sync + 'static>(
        &mut self,
        view: impl FnOnce() -> Arc<R>,
        disk: &Arc<DiskWatch>,
        until: Option<Instant>,
        context: &ReadContext,
        prefetches: impl Iterator<Item = Prefetch>,
    ) {
        let total = disk.slow_reads();
        let latest = total - mem::replace(&mut self.slow_reads_before, total);
        self.slow_reads_expected = self.slow_reads_expected.midpoint(latest as usize);
        if self.slow_reads_expected < 2 {
            return;
        }
        let len_max = self.slow_reads_expected * PREFETCHES_PER_SLOW_READ;
        let prefetches: Vec<_> = prefetches.take(len_max + 1).collect();
        if !(2..=len_max).contains(&prefetches.len()) {
            return;
        }
        let view = view();
        let disk = disk.clone();
        let context = *context;
        let string_bytes_left = AtomicUsize::new(STRING_BYTES_MAX);
        read_in_parallel(prefetches, move |prefetch| {
            if until.is_none_or(|until| Instant::now() < until) {
                disk.run(|| prefetch.run_with_strings(&*view, &context, &string_bytes_left));
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            Barrier,
            atomic::{AtomicUsize, Ordering},
        },
        thread,
        time::Duration,
    };

    use bytes::Bytes;
    use pontoon_kv::{Command, StoreError};
    use pontoon_storage::PARALLEL_READS_MAX;
    use pontoon_watchdog::Watchdog;

    use super::*;

    /// An empty store that answers only when [`PARALLEL_READS_MAX`] reads wait for it.
    struct ParallelStore {
        barrier: Barrier,
        reads: AtomicUsize,
    }

    impl Reader for ParallelStore {
        fn get(&self, _: &[u8]) -> Result<Option<Bytes>, StoreError> {
            self.reads.fetch_add(1, Ordering::Relaxed);
            self.barrier.wait();
            Ok(None)
        }

        fn scan(
            &self,
            _: &[u8],
            _: &[u8],
            _: &mut dyn FnMut(Bytes, Bytes) -> bool,
        ) -> Result<(), StoreError> {
            unreachable!("prefetches don't scan")
        }
    }

    /// Returns the number of prefetched records of a batch with 256 keys.
    fn prefetched_after(slow_reads: usize, until: Option<Instant>) -> usize {
        let _watchdog = Watchdog::start();
        let disk = Arc::new(DiskWatch::default());
        (0..slow_reads).for_each(|_| disk.read(|| thread::sleep(Duration::from_millis(1))));
        let store =
            Arc::new(ParallelStore { barrier: Barrier::new(PARALLEL_READS_MAX), reads: AtomicUsize::new(0) });
        let prefetches = Prefetch::of_read(&Command::mget(vec!["k".into(); 256]));
        Prefetcher::default().run(
            || store.clone(),
            &disk,
            until,
            &ReadContext::default(),
            prefetches.into_iter(),
        );
        store.reads.load(Ordering::Relaxed)
    }

    #[test]
    fn after_slow_reads_16_threads_wait_for_the_disk_together() {
        assert_eq!(prefetched_after(100, None), 256);
    }

    #[test]
    fn nothing_is_prefetched_while_slow_reads_are_rare() {
        assert_eq!([0, 10].map(|slow_reads| prefetched_after(slow_reads, None)), [0, 0]);
    }

    #[test]
    fn nothing_is_prefetched_after_the_deadline() {
        assert_eq!(prefetched_after(100, Some(Instant::now())), 0);
    }
}
