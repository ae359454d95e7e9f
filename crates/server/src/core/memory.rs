//! Bounds the memory of all client connections together.
//!
//! Each connection has its own limits, but ten thousand connections with half a large request each
//! would still use too much memory. There are two common limits:
//!
//! - **Large replies** may be those of executed writes, so closing their connections loses data.
//!   Above their limit, the threads that make replies [wait](Pacer) until clients have read some.
//!   Only clients that read nothing, or too slowly, are evicted.
//! - **Buffers** are everything else. Near their limit, uploads follow the [`Pool`]'s rule.
//!   Above it, connections are evicted at once.
//!
//! The cluster's [`Limits`] can't depend on one server's memory. So each limit is the clients'
//! share of that memory, plus the largest reply or request that the cluster permits.

use std::{
    cmp::Reverse,
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use pontoon_kv::{Limits, limits::COMMAND_PARTS_MAX};
use pontoon_net::memory::{Holding, Pool, REVIEW_INTERVAL, Review};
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
    holders: Mutex<Holders>,
    last_holder: AtomicU64,
    /// Notified when an upload has to wait.
    shortage: Notify,
    started: Instant,
}

/// The memory of a connection, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) buffers: usize,
    /// The part of `buffers` that holds replies.
    pub(crate) small_replies: usize,
    pub(crate) large_replies: usize,
}

#[derive(Debug, Default)]
struct Counters {
    buffers: AtomicUsize,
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
    evicted: OnceLock<Evicted>,
    woken: Notify,
}

/// The connections, except evicted ones.
#[derive(Debug, Default)]
struct Holders {
    by_id: HashMap<u64, Arc<Holder>>,
    buffers: Pool,
}

/// The memory that one connection uses. Dropping this value makes the memory available to other
/// connections.
#[derive(Debug)]
pub(crate) struct Share<'a> {
    memory: &'a Memory,
    id: u64,
    holder: Arc<Holder>,
    /// See [`Holding::progress`].
    progress: Option<u64>,
    /// See [`Holding::is_paused`].
    is_paused: bool,
    /// Whether the next [`Share::set`] must reach the pool, however small the change.
    is_stale: bool,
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
pub(crate) enum Evicted {
    #[error("the client memory limit is exceeded, and this client is using more than its share")]
    TooLarge,
    #[error("other clients are waiting for memory, and this client is sending or reading too slowly")]
    TooSlow,
}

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
            shortage: Notify::new(),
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
        self.holders.lock().by_id.insert(id, holder.clone());
        Share { memory: self, id, holder, progress: None, is_paused: false, is_stale: false }
    }

    /// Accounts for replies until their connections receive them. Returns `None` if they're too
    /// small to track.
    pub(crate) fn send(self: &Arc<Memory>, bytes: usize) -> Option<InTransit> {
        (bytes > LARGE_REPLY_BYTES).then(|| {
            self.in_transit_bytes.fetch_add(bytes, Ordering::Relaxed);
            InTransit { memory: self.clone(), bytes }
        })
    }

    /// Evicts slow clients whenever uploads are waiting for their memory. Never returns.
    pub(crate) async fn supervise(&self) {
        loop {
            self.shortage.notified().await;
            while self.holders.lock().buffers.waiting() > 0 {
                tokio::time::sleep(REVIEW_INTERVAL).await;
                self.change(|holders| self.review(holders));
            }
        }
    }

    fn review(&self, holders: &mut Holders) {
        let Review { wake, close } = holders.buffers.review(Instant::now().into_std());
        for id in wake {
            holders.by_id[&id].woken.notify_one();
        }
        for id in close {
            holders.admit();
            if holders.buffers.waiting() > 0 {
                self.evict(holders, id, Evicted::TooSlow);
            }
        }
    }

    /// Changes the holders, and passes any memory that this frees to waiting uploads.
    fn change<T>(&self, change: impl FnOnce(&mut Holders) -> T) -> T {
        let mut holders = self.holders.lock();
        holders.buffers.set_capacity(self.buffer_bytes_max());
        let result = change(&mut holders);
        holders.admit();
        result
    }

    /// Whether large replies are within their limit.
    pub(crate) fn has_room_for_replies(&self, limits: &Limits) -> bool {
        self.total.get().large_replies + self.in_transit_bytes.load(Ordering::Relaxed)
            <= self.reply_bytes_max(limits)
    }

    /// Whether large replies exceed their limit by more than the batches of paced threads explain.
    pub(crate) fn is_pacing_overrun(&self, limits: &Limits) -> bool {
        self.total.get().large_replies > self.reply_bytes_max(limits) + self.share_bytes() / 4
    }

    fn reply_bytes_max(&self, limits: &Limits) -> usize {
        self.share_bytes() + limits.write_reply_bytes_max() as usize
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
            let usages = holders.by_id.values().map(|holder| holder.usage.get());
            let largest = usages.map(|usage| usage.buffers - usage.small_replies).max().unwrap_or(0);
            self.total.get().buffers - largest.min(request_bytes_max(limits)) <= self.buffer_bytes_max()
        };
        while !fit(holders) {
            let (_, id) = self.victim(holders, |usage| usage.buffers).expect("the buffers have holders");
            self.evict(holders, id, Evicted::TooLarge);
        }
    }

    /// Returns whether a thread may produce more replies after waiting for `waited`. Evicts stalled
    /// connections, and also slow ones once the wait reaches [`WAIT_MAX`].
    fn make_room_for_replies(&self, waited: Duration, limits: &Limits) -> bool {
        let mut holders = self.holders.lock();
        let is_late = waited >= WAIT_MAX;
        while self.total.get().large_replies > self.reply_bytes_max(limits) {
            match self.victim(&holders, |usage| usage.large_replies) {
                Some((is_stalled, id)) if is_stalled || is_late => {
                    self.evict(&mut holders, id, Evicted::TooLarge)
                }
                _ => return false,
            }
        }
        is_late || self.has_room_for_replies(limits)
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
            holders.by_id.iter().map(rank).filter(|(_, bytes, _)| *bytes > 0).max()?;
        Some((is_stalled, id))
    }

    fn evict(&self, holders: &mut Holders, id: u64, reason: Evicted) {
        if let Some(holder) = self.remove(holders, id) {
            holder.evicted.get_or_init(|| reason);
            holder.woken.notify_one();
        }
    }

    fn remove(&self, holders: &mut Holders, id: u64) -> Option<Arc<Holder>> {
        let holder = holders.by_id.remove(&id)?;
        holders.buffers.remove(id);
        self.total.replace(holder.usage.get(), Usage::default());
        Some(holder)
    }

    fn millis(&self, instant: Instant) -> u64 {
        instant.duration_since(self.started).as_millis() as u64
    }
}

impl Holders {
    fn admit(&mut self) {
        while self.buffers.waiting() > 0
            && let Some(id) = self.buffers.admit(Instant::now().into_std())
        {
            self.by_id[&id].woken.notify_one();
        }
    }
}

impl Counters {
    fn get(&self) -> Usage {
        Usage {
            buffers: self.buffers.load(Ordering::Relaxed),
            small_replies: self.small_replies.load(Ordering::Relaxed),
            large_replies: self.large_replies.load(Ordering::Relaxed),
        }
    }

    /// Replaces a part of the counted memory. Only one thread at a time may call this.
    fn replace(&self, old: Usage, new: Usage) {
        for (counter, old, new) in [
            (&self.buffers, old.buffers, new.buffers),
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
        let is_stale = std::mem::take(&mut self.is_stale);
        let Share { memory, holder, .. } = &*self;
        let stalled_since = stalled_since.map_or(u64::MAX, |instant| memory.millis(instant));
        holder.stalled_since.store(stalled_since, Ordering::Relaxed);
        let before = holder.usage.get();
        let change = usage.buffers.abs_diff(before.buffers)
            + usage.small_replies.abs_diff(before.small_replies)
            + usage.large_replies.abs_diff(before.large_replies);
        if change < STEP_BYTES && !is_stale {
            return;
        }
        self.change(|holders| {
            holder.usage.replace(before, usage);
            memory.total.replace(before, usage);
            let holding =
                Holding { bytes: usage.buffers, progress: self.progress, is_paused: self.is_paused };
            holders.buffers.set(self.id, holding, Instant::now().into_std());
            if usage.buffers > before.buffers && memory.total.get().buffers > memory.buffer_bytes_max() {
                memory.limit_buffers(holders, limits);
            }
        });
    }

    /// Sets the parts of the [`Holding`] that the next [`Share::set`] reports besides the memory.
    pub(crate) fn set_progress(&mut self, progress: Option<u64>, is_paused: bool) {
        self.is_stale |= std::mem::replace(&mut self.progress, progress) != progress;
        self.is_stale |= std::mem::replace(&mut self.is_paused, is_paused) != is_paused;
    }

    /// See [`Pool::grow`]. When it's time to ask again, [`Share::evicted`] calls its waker.
    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        let is_granted =
            self.change(|holders| holders.buffers.grow(self.id, bytes, Instant::now().into_std()));
        self.is_stale = true;
        if !is_granted {
            self.memory.shortage.notify_one();
        }
        is_granted
    }

    /// See [`Pool::finish`].
    pub(crate) fn finish(&self) {
        self.change(|holders| holders.buffers.finish(self.id, Instant::now().into_std()));
    }

    /// See [`Pool::settle`].
    pub(crate) fn settle(&self) {
        self.change(|holders| holders.buffers.settle(self.id));
    }

    /// Calls `change` unless the connection has been evicted.
    fn change<T: Default>(&self, change: impl FnOnce(&mut Holders) -> T) -> T {
        self.memory.change(
            |holders| if self.holder.evicted.get().is_some() { T::default() } else { change(holders) },
        )
    }

    /// Loads what [`Share::set`] needs into the CPU's cache.
    pub(crate) fn prefetch(&self) {
        pontoon_os::prefetch(&*self.holder);
    }

    /// Whether the buffers take less than half of the share, so that connections may read ahead.
    pub(crate) fn has_headroom(&self) -> bool {
        self.memory.total.get().buffers < self.memory.buffer_bytes_max() / 2
    }

    /// Waits until the connection must be closed.
    pub(crate) fn evicted(&self) -> impl Future<Output = Evicted> + use<> {
        let holder = self.holder.clone();
        async move {
            loop {
                if let Some(reason) = holder.evicted.get() {
                    return *reason;
                }
                holder.woken.notified().await;
            }
        }
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.memory.change(|holders| self.memory.remove(holders, self.id));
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
mod tests;
