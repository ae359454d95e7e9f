//! Bounds the memory of all client connections together.
//!
//! Each connection has its own limits, but ten thousand connections with half a large request each
//! would still use too much memory. Beyond the common limit, connections are evicted, the largest
//! first. Connections whose clients read no replies are evicted before all others.

use std::{
    cmp::Reverse,
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// Smaller changes of a connection's memory aren't counted, so that connections with small requests
/// don't compete for the common counter.
const STEP_BYTES: usize = 16 << 10;

/// If clients use too much memory, those that have read no replies for this long are evicted first.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// The memory that all connections use.
#[derive(Debug)]
pub(crate) struct Memory {
    bytes_max: usize,
    /// Memory of all connections together, except evicted ones.
    bytes: AtomicUsize,
    holders: Mutex<HashMap<u64, Arc<Holder>>>,
    last_holder: AtomicU64,
    started: Instant,
}

/// A connection that uses memory.
#[derive(Debug, Default)]
struct Holder {
    bytes: AtomicUsize,
    /// The time since which the client hasn't read its replies, in milliseconds after
    /// [`Memory::started`]. `u64::MAX` if no replies wait for the client.
    stalled_since: AtomicU64,
    evicted: AtomicBool,
    woken: Notify,
}

/// The memory that one connection uses. Dropping this value makes the memory available to other
/// connections.
#[derive(Debug)]
pub(crate) struct Share<'a> {
    memory: &'a Memory,
    id: u64,
    holder: Arc<Holder>,
}

/// The connection must be closed, because all connections together use too much memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("clients use too much memory in total, and this one uses more than its share")]
pub(crate) struct Evicted;

impl Memory {
    pub(crate) fn new(bytes_max: usize) -> Memory {
        Memory {
            bytes_max,
            bytes: AtomicUsize::new(0),
            holders: Mutex::default(),
            last_holder: AtomicU64::new(0),
            started: Instant::now(),
        }
    }

    pub(crate) fn open(&self) -> Share<'_> {
        let id = self.last_holder.fetch_add(1, Ordering::Relaxed);
        let holder = Arc::new(Holder { stalled_since: AtomicU64::new(u64::MAX), ..Holder::default() });
        self.holders.lock().insert(id, holder.clone());
        Share { memory: self, id, holder }
    }

    /// Evicts connections until the remaining ones use at most `bytes_max` together.
    fn evict(&self) {
        let holders = self.holders.lock();
        let now = self.millis(Instant::now());
        let rank = |holder: &&Arc<Holder>| {
            let stalled = now.saturating_sub(holder.stalled_since.load(Ordering::Relaxed));
            (u128::from(stalled) >= STALLED_AFTER.as_millis(), holder.bytes.load(Ordering::Relaxed))
        };
        let mut candidates: Vec<_> =
            holders.values().filter(|holder| !holder.evicted.load(Ordering::Relaxed)).collect();
        candidates.sort_by_cached_key(|holder| Reverse(rank(holder)));
        for holder in candidates {
            if self.bytes.load(Ordering::Relaxed) <= self.bytes_max {
                return;
            }
            holder.evicted.store(true, Ordering::Relaxed);
            self.bytes.fetch_sub(holder.bytes.load(Ordering::Relaxed), Ordering::Relaxed);
            holder.woken.notify_one();
        }
    }

    fn millis(&self, instant: Instant) -> u64 {
        instant.duration_since(self.started).as_millis() as u64
    }
}

impl Share<'_> {
    /// Sets the memory that the connection uses. `stalled_since` is the time since which the client
    /// has read none of the waiting replies, if there are any.
    pub(crate) fn set(&mut self, bytes: usize, stalled_since: Option<Instant>) {
        let Share { memory, holder, .. } = self;
        let stalled_since = stalled_since.map_or(u64::MAX, |instant| memory.millis(instant));
        holder.stalled_since.store(stalled_since, Ordering::Relaxed);
        let before = holder.bytes.load(Ordering::Relaxed);
        if bytes.abs_diff(before) < STEP_BYTES {
            return;
        }
        let holders = memory.holders.lock();
        if holder.evicted.load(Ordering::Relaxed) {
            return;
        }
        holder.bytes.store(bytes, Ordering::Relaxed);
        let sum = memory.bytes.load(Ordering::Relaxed) - before + bytes;
        memory.bytes.store(sum, Ordering::Relaxed);
        drop(holders);
        if bytes > before && sum > memory.bytes_max {
            memory.evict();
        }
    }

    /// Whether at least half of the memory is free, so that connections may read ahead.
    pub(crate) fn is_ample(&self) -> bool {
        self.memory.bytes.load(Ordering::Relaxed) < self.memory.bytes_max / 2
    }

    /// Waits until the connection must be closed.
    pub(crate) async fn evicted(&self) -> Evicted {
        while !self.holder.evicted.load(Ordering::Relaxed) {
            self.holder.woken.notified().await;
        }
        Evicted
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        let mut holders = self.memory.holders.lock();
        holders.remove(&self.id);
        if !self.holder.evicted.load(Ordering::Relaxed) {
            self.memory.bytes.fetch_sub(self.holder.bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn is_evicted(share: &Share<'_>) -> bool {
        share.holder.evicted.load(Ordering::Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn the_largest_client_that_takes_no_replies_is_evicted_first() {
        let memory = Memory::new(10 * MIB);
        let [mut lazy, mut lazier, mut busy, mut newcomer] = [(); 4].map(|()| memory.open());
        let then = Instant::now();
        lazy.set(2 * MIB, Some(then));
        lazier.set(3 * MIB, Some(then));
        tokio::time::advance(STALLED_AFTER).await;
        busy.set(4 * MIB, Some(Instant::now()));
        assert!(!is_evicted(&lazier), "there is room for all");
        newcomer.set(4 * MIB, None);
        assert_eq!([&lazy, &lazier, &busy, &newcomer].map(is_evicted), [false, true, false, false]);
        lazier.evicted().await;
        newcomer.set(6 * MIB, None);
        assert_eq!([&lazy, &busy, &newcomer].map(is_evicted), [true, false, false]);
        newcomer.set(7 * MIB, None);
        assert_eq!(
            [&busy, &newcomer].map(is_evicted),
            [false, true],
            "the largest, if all take their replies"
        );
    }

    #[tokio::test]
    async fn memory_that_a_client_gives_back_is_free_for_others() {
        let memory = Memory::new(10 * MIB);
        let [mut first, mut second] = [(); 2].map(|()| memory.open());
        first.set(9 * MIB, None);
        first.set(MIB, None);
        second.set(9 * MIB, None);
        drop(second);
        let mut third = memory.open();
        third.set(9 * MIB, None);
        assert!(!is_evicted(&first) && !is_evicted(&third));
    }
}
