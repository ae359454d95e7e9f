//! Bounds the memory of all client connections together.
//!
//! Each connection has its own limits, but ten thousand connections with half a large request each
//! would still use too much memory. There are two common limits:
//!
//! - **Large replies** may be those of executed writes, so closing their connections loses data.
//!   Above their limit, the threads that make replies [wait](Pacer) until clients have read some.
//!   Only clients that read nothing, or too slowly, are evicted.
//! - **Buffers** are everything else. Near their limit, uploads [wait](Memory::wait_for_room).
//!   Above it, connections are evicted at once.
//!
//! The cluster's [`Limits`] can't depend on one server's memory. So each limit is the clients'
//! share of that memory, plus the largest reply or request that the cluster permits.

use std::{
    cmp::Reverse,
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use pontoon_kv::{Limits, limits::COMMAND_PARTS_MAX};
use pontoon_replica::Answer;
use tokio::{sync::Notify, time::Instant};

/// Smaller changes of a connection's memory aren't counted, so that connections with small requests
/// don't compete for the common counters.
const STEP_BYTES: usize = 16 << 10;

/// Size above which a reply is large. The core loop can't wait, and makes no such replies.
pub(crate) const LARGE_REPLY_BYTES: usize = 128 << 10;

/// If clients use too much memory, those that have read no replies for this long are evicted first.
const STALLED_AFTER: Duration = Duration::from_secs(1);

/// Maximum time for which a thread waits for clients that read. Other clients wait meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Maximum time for which the first upload in line waits. The memory may belong to clients that
/// never release it, and only admitting the upload gets those evicted.
const UPLOAD_WAIT_MAX: Duration = Duration::from_millis(500);

/// Reply bytes that a thread may produce between checks of the limit.
const UNPACED_BYTES_MAX: usize = 1 << 20;

/// The memory that all connections use.
#[derive(Debug)]
pub(crate) struct Memory {
    share_bytes: AtomicUsize,
    reserved_bytes: AtomicUsize,
    /// Sums over the holders. They change only under the lock of `holders`.
    total: Counters,
    /// Replies between the thread that has made them and their connections.
    in_transit_bytes: AtomicUsize,
    /// The connections, except evicted ones.
    holders: Mutex<HashMap<u64, Arc<Holder>>>,
    last_holder: AtomicU64,
    /// Held by the first upload that is waiting for room. The lock is fair.
    uploads: tokio::sync::Mutex<()>,
    started: Instant,
}

/// The memory of a connection, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) buffers: usize,
    /// The part of `buffers` that holds admitted requests.
    pub(crate) requests: usize,
    /// The part of `buffers` that holds replies.
    pub(crate) small_replies: usize,
    pub(crate) large_replies: usize,
}

#[derive(Debug, Default)]
struct Counters {
    buffers: AtomicUsize,
    requests: AtomicUsize,
    small_replies: AtomicUsize,
    large_replies: AtomicUsize,
}

/// A connection that uses memory.
#[derive(Debug, Default)]
struct Holder {
    usage: Counters,
    /// The time since which the client hasn't read its replies, in milliseconds after
    /// [`Memory::started`]. `u64::MAX` if no replies wait for the client.
    stalled_since: AtomicU64,
    evicted: AtomicBool,
    woken: Notify,
}

type Holders = HashMap<u64, Arc<Holder>>;

/// The memory that one connection uses. Dropping this value makes the memory available to other
/// connections.
#[derive(Debug)]
pub(crate) struct Share<'a> {
    memory: &'a Memory,
    id: u64,
    holder: Arc<Holder>,
}

/// Accounts for the memory of replies on their way to connections, until dropped.
#[derive(Debug)]
pub struct InTransit {
    memory: Arc<Memory>,
    bytes: usize,
}

/// Slows a thread that makes replies down to the speed at which clients read them.
#[derive(Debug, Default)]
pub(crate) struct Pacer {
    unpaced_bytes: usize,
}

/// The connection must be closed, because all connections together use too much memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the client memory limit is exceeded, and this client is using more than its share")]
pub(crate) struct Evicted;

/// The approximate memory of an answer, in bytes.
pub(crate) fn answer_bytes(answer: &Answer) -> usize {
    if let Answer::Reply(reply) = answer { reply.bytes() as usize } else { 0 }
}

/// The memory of the largest request: in a buffer that has doubled its size, with its words.
fn request_bytes_max(limits: &Limits) -> usize {
    2 * limits.command_bytes_max() as usize + 64 * COMMAND_PARTS_MAX
}

impl Default for Memory {
    fn default() -> Memory {
        Memory {
            share_bytes: AtomicUsize::new(0),
            reserved_bytes: AtomicUsize::new(0),
            total: Counters::default(),
            in_transit_bytes: AtomicUsize::new(0),
            holders: Mutex::default(),
            last_holder: AtomicU64::new(0),
            uploads: tokio::sync::Mutex::default(),
            started: Instant::now(),
        }
    }
}

impl Memory {
    /// Sets the clients' share of the server's memory.
    pub(crate) fn set_share(&self, bytes: usize) {
        self.share_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Sets the part of the share that buffers can't use, because the key evictor has it.
    pub(crate) fn set_reserved(&self, bytes: usize) {
        self.reserved_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn open(&self) -> Share<'_> {
        let id = self.last_holder.fetch_add(1, Ordering::Relaxed);
        let holder = Arc::new(Holder { stalled_since: AtomicU64::new(u64::MAX), ..Holder::default() });
        self.holders.lock().insert(id, holder.clone());
        Share { memory: self, id, holder }
    }

    /// Accounts for replies until their connections receive them. Returns `None` if they're too
    /// small to track.
    pub(crate) fn send(self: &Arc<Memory>, bytes: usize) -> Option<InTransit> {
        (bytes > LARGE_REPLY_BYTES).then(|| {
            self.in_transit_bytes.fetch_add(bytes, Ordering::Relaxed);
            InTransit { memory: self.clone(), bytes }
        })
    }

    /// Whether a request of this size may be read without waiting.
    pub(crate) fn admits_at_once(&self, bytes: usize) -> bool {
        let (used, max) = (self.total.get(), self.buffer_bytes_max());
        // Waiting helps only if other requests are about to free their memory.
        used.buffers + bytes <= max / 4 * 3 || used.requests <= max / 16
    }

    /// Waits until a request of this size may be read. Count it with [`Share::set`] right away.
    pub(crate) async fn wait_for_room(&self, bytes: usize) {
        let _first = self.uploads.lock().await;
        let deadline = Instant::now() + UPLOAD_WAIT_MAX;
        while !self.admits_at_once(bytes) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn share_bytes(&self) -> usize {
        self.share_bytes.load(Ordering::Relaxed)
    }

    fn buffer_bytes_max(&self) -> usize {
        self.share_bytes().saturating_sub(self.reserved_bytes.load(Ordering::Relaxed))
    }

    /// Evicts connections until the buffers fit the limit. The single largest request is exempt.
    fn limit_buffers(&self, holders: &mut Holders, limits: &Limits) {
        let fit = |holders: &Holders| {
            let usages = holders.values().map(|holder| holder.usage.get());
            let largest = usages.map(|usage| usage.buffers - usage.small_replies).max().unwrap_or(0);
            self.total.get().buffers - largest.min(request_bytes_max(limits)) <= self.buffer_bytes_max()
        };
        while !fit(holders) {
            let (_, id) = self.victim(holders, |usage| usage.buffers).expect("the buffers have holders");
            self.evict(holders, id);
        }
    }

    /// Returns whether a thread may produce more replies after waiting for `waited`. Evicts stalled
    /// connections, and also slow ones once the wait reaches [`WAIT_MAX`].
    fn make_room_for_replies(&self, waited: Duration, limits: &Limits) -> bool {
        let bytes_max = self.share_bytes() + limits.write_reply_bytes_max() as usize;
        let (mut holders, is_late) = (self.holders.lock(), waited >= WAIT_MAX);
        while self.total.get().large_replies > bytes_max {
            match self.victim(&holders, |usage| usage.large_replies) {
                Some((is_stalled, id)) if is_stalled || is_late => self.evict(&mut holders, id),
                _ => return false,
            }
        }
        is_late || self.total.get().large_replies + self.in_transit_bytes.load(Ordering::Relaxed) <= bytes_max
    }

    /// Picks the connection to evict: the largest by `bytes`, preferring stalled connections.
    /// Returns whether it's stalled, and its id.
    fn victim(&self, holders: &Holders, bytes: fn(Usage) -> usize) -> Option<(bool, u64)> {
        let now = self.millis(Instant::now());
        let rank = |(id, holder): (&u64, &Arc<Holder>)| {
            let stalled = now.saturating_sub(holder.stalled_since.load(Ordering::Relaxed));
            (u128::from(stalled) >= STALLED_AFTER.as_millis(), bytes(holder.usage.get()), Reverse(*id))
        };
        let (is_stalled, _, Reverse(id)) =
            holders.iter().map(rank).filter(|(_, bytes, _)| *bytes > 0).max()?;
        Some((is_stalled, id))
    }

    fn evict(&self, holders: &mut Holders, id: u64) {
        if let Some(holder) = holders.remove(&id) {
            self.total.replace(holder.usage.get(), Usage::default());
            holder.evicted.store(true, Ordering::Relaxed);
            holder.woken.notify_one();
        }
    }

    fn millis(&self, instant: Instant) -> u64 {
        instant.duration_since(self.started).as_millis() as u64
    }
}

impl Counters {
    fn get(&self) -> Usage {
        Usage {
            buffers: self.buffers.load(Ordering::Relaxed),
            requests: self.requests.load(Ordering::Relaxed),
            small_replies: self.small_replies.load(Ordering::Relaxed),
            large_replies: self.large_replies.load(Ordering::Relaxed),
        }
    }

    /// Replaces a part of the counted memory. Only one thread at a time may call this.
    fn replace(&self, old: Usage, new: Usage) {
        for (counter, old, new) in [
            (&self.buffers, old.buffers, new.buffers),
            (&self.requests, old.requests, new.requests),
            (&self.small_replies, old.small_replies, new.small_replies),
            (&self.large_replies, old.large_replies, new.large_replies),
        ] {
            counter.store(counter.load(Ordering::Relaxed) - old + new, Ordering::Relaxed);
        }
    }
}

impl Share<'_> {
    /// Sets the memory that the connection uses. `stalled_since` is the time since which the client
    /// has read none of the waiting replies, if there are any.
    pub(crate) fn set(&mut self, usage: Usage, stalled_since: Option<Instant>, limits: &Limits) {
        let Share { memory, holder, .. } = self;
        let stalled_since = stalled_since.map_or(u64::MAX, |instant| memory.millis(instant));
        holder.stalled_since.store(stalled_since, Ordering::Relaxed);
        let before = holder.usage.get();
        let change = usage.buffers.abs_diff(before.buffers)
            + usage.requests.abs_diff(before.requests)
            + usage.small_replies.abs_diff(before.small_replies)
            + usage.large_replies.abs_diff(before.large_replies);
        if change < STEP_BYTES {
            return;
        }
        let mut holders = memory.holders.lock();
        if holder.evicted.load(Ordering::Relaxed) {
            return;
        }
        holder.usage.replace(before, usage);
        memory.total.replace(before, usage);
        if usage.buffers > before.buffers && memory.total.get().buffers > memory.buffer_bytes_max() {
            memory.limit_buffers(&mut holders, limits);
        }
    }

    /// Loads what [`Share::set`] needs into the CPU's cache.
    pub(crate) fn prefetch(&self) {
        pontoon_os::prefetch(&*self.holder);
    }

    /// Whether the buffers take less than half of the share, so that connections may read ahead.
    pub(crate) fn is_ample(&self) -> bool {
        self.memory.total.get().buffers < self.memory.buffer_bytes_max() / 2
    }

    /// Waits until the connection must be closed.
    pub(crate) fn evicted(&self) -> impl Future<Output = Evicted> + use<> {
        let holder = self.holder.clone();
        async move {
            while !holder.evicted.load(Ordering::Relaxed) {
                holder.woken.notified().await;
            }
            Evicted
        }
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.memory.evict(&mut self.memory.holders.lock(), self.id);
    }
}

impl Drop for InTransit {
    fn drop(&mut self) {
        self.memory.in_transit_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Pacer {
    /// Notes that the thread has made replies of this total size.
    pub(crate) fn add(&mut self, bytes: usize) {
        self.unpaced_bytes += bytes;
    }

    /// Blocks until there's room for more replies, for at most [`WAIT_MAX`]. A thread with small
    /// replies rarely waits for the large ones of other threads.
    pub(crate) fn wait(&mut self, memory: &Memory, limits: &Limits) {
        if self.unpaced_bytes <= UNPACED_BYTES_MAX {
            return;
        }
        self.unpaced_bytes = 0;
        let since = Instant::now();
        while !memory.make_room_for_replies(since.elapsed(), limits) {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    /// The largest request takes 100 MiB, and the largest reply 80 MiB.
    const LIMITS: &Limits = &Limits::DEFAULT;

    fn memory() -> Arc<Memory> {
        let memory = Arc::new(Memory::default());
        memory.set_share(10 * MIB);
        memory
    }

    fn buffers(mib: usize) -> Usage {
        Usage { buffers: mib * MIB, ..Usage::default() }
    }

    fn replies(mib: usize) -> Usage {
        Usage { large_replies: mib * MIB, ..Usage::default() }
    }

    fn is_evicted(share: &Share<'_>) -> bool {
        share.holder.evicted.load(Ordering::Relaxed)
    }

    #[test]
    fn reserved_memory_is_unavailable_to_buffers() {
        for reserved in [0, MIB] {
            let memory = memory();
            memory.set_reserved(reserved);
            let [mut largest, mut other] = [(); 2].map(|()| memory.open());
            largest.set(buffers(20), None, LIMITS);
            other.set(buffers(10), None, LIMITS);
            assert_eq!(is_evicted(&largest), reserved > 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_largest_client_that_is_not_reading_is_evicted_first() {
        let memory = memory();
        let [mut lazy, mut lazier, mut busy, mut busier, mut newcomer] = [(); 5].map(|()| memory.open());
        let then = Instant::now();
        lazy.set(buffers(2), Some(then), LIMITS);
        lazier.set(buffers(3), Some(then), LIMITS);
        tokio::time::advance(STALLED_AFTER).await;
        busy.set(buffers(4), Some(Instant::now()), LIMITS);
        busier.set(buffers(8), None, LIMITS);
        assert!(!is_evicted(&lazier), "there is room for all");
        newcomer.set(buffers(4), None, LIMITS);
        assert_eq!([&lazy, &lazier, &busy, &busier].map(is_evicted), [false, true, false, false]);
        lazier.evicted().await;
        newcomer.set(buffers(6), None, LIMITS);
        assert_eq!([&lazy, &busy, &busier].map(is_evicted), [true, false, false]);
        newcomer.set(buffers(7), None, LIMITS);
        assert_eq!([&busy, &busier, &newcomer].map(is_evicted), [false, true, false], "then the largest");
    }

    #[tokio::test]
    async fn one_client_may_exceed_the_share_by_the_largest_request() {
        let memory = memory();
        let mut only = memory.open();
        only.set(buffers(110), None, LIMITS);
        assert!(!is_evicted(&only));
        only.set(buffers(111), None, LIMITS);
        assert!(is_evicted(&only));
    }

    #[tokio::test]
    async fn small_replies_cannot_use_the_headroom_for_a_request() {
        let memory = memory();
        let mut only = memory.open();
        only.set(Usage { small_replies: 10 * MIB, ..buffers(50) }, None, LIMITS);
        assert!(!is_evicted(&only));
        only.set(Usage { small_replies: 11 * MIB, ..buffers(51) }, None, LIMITS);
        assert!(is_evicted(&only));
    }

    #[tokio::test]
    async fn memory_released_by_a_client_is_available_to_others() {
        let memory = memory();
        let [mut first, mut second] = [(); 2].map(|()| memory.open());
        first.set(buffers(90), None, LIMITS);
        first.set(buffers(1), None, LIMITS);
        second.set(buffers(90), None, LIMITS);
        drop(second);
        let mut third = memory.open();
        third.set(buffers(90), None, LIMITS);
        assert!(!is_evicted(&first) && !is_evicted(&third));
    }

    #[tokio::test(start_paused = true)]
    async fn new_replies_wait_for_clients_that_read_but_not_forever() {
        let memory = memory();
        let has_room = |waited| memory.make_room_for_replies(waited, LIMITS);
        let [mut lazy, mut fast, mut slow] = [(); 3].map(|()| memory.open());
        lazy.set(replies(80), Some(Instant::now()), LIMITS);
        tokio::time::advance(WAIT_MAX).await;
        assert!(has_room(Duration::ZERO) && !is_evicted(&lazy), "one reply may take its time");
        let in_transit = memory.send(60 * MIB);
        assert!(!has_room(Duration::ZERO));
        fast.set(replies(60), None, LIMITS);
        slow.set(replies(70), None, LIMITS);
        drop(in_transit);
        assert!(!has_room(Duration::ZERO));
        assert_eq!([&lazy, &fast, &slow].map(is_evicted), [true, false, false]);
        fast.set(replies(20), None, LIMITS);
        assert!(has_room(Duration::ZERO));
        fast.set(replies(60), None, LIMITS);
        assert!(has_room(WAIT_MAX));
        assert_eq!([&fast, &slow].map(is_evicted), [false, true]);
    }
}
