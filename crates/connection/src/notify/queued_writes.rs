//! The keys of a shard's **queued writes**: writes that have arrived, but can't be submitted until
//! earlier reads of their connection are answered.
//!
//! Each server tells the others about its own. A read waits until the queued writes of its keys
//! have been submitted, and from then on the replica keeps it behind them. It waits only for those
//! that its server knew of when it arrived, so a chain of waits always leads back in time, and
//! can't form a cycle. See `docs/internals/design/arrival.md`.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pontoon_kv::NodeId;
use pontoon_replica::KeyHash;

/// How long a write counts, because the reads before it may be slow, or the news of its end lost.
/// Tested by `connection/tests/queued_writes.rs: a_read_waits_only_briefly_for_a_write_behind_a_slow_read`.
const AGE_MAX: Duration = Duration::from_millis(250);

/// Size of the table, which forgets its oldest keys first.
const KEYS_MAX: usize = 16_384;

/// The size of a change in the news for other servers: whether the write is queued, the hash of its
/// key, and its place.
const CHANGE_BYTES: usize = 13;

/// A position in the order in which this server has learned of queued writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place(u64);

/// A server's table of queued writes, and of the reads that are waiting for them.
#[derive(Debug, Default)]
pub struct QueuedWrites {
    /// Lets most reads skip the lock.
    has_writes: AtomicBool,
    /// The next place. It changes only under the lock.
    next: AtomicU64,
    table: Mutex<Table>,
}

/// A connection whose read may have to wait.
pub(crate) struct Reader<'a> {
    /// See [`QueuedWrites::new_owner`]. The connection orders its own writes by itself.
    pub(crate) owner: Option<Place>,
    /// The read ignores the writes from this place on.
    pub(crate) arrival: Place,
    pub(crate) waker: &'a Waker,
}

/// Invariant: `by_key` has one element for each of `writes`.
#[derive(Debug, Default)]
struct Table {
    writes: BTreeMap<Place, Write>,
    by_key: BTreeSet<(KeyHash, Place)>,
    /// The changes that the other servers haven't been told about.
    news: Vec<u8>,
    sender: Option<Waker>,
}

#[derive(Debug)]
struct Write {
    key: KeyHash,
    origin: Origin,
    until: Instant,
    readers: Vec<Waker>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Connection(Place),
    /// Another server, and the write's place there.
    Server(NodeId, Place),
}

// The news between servers, which may be lost.
impl QueuedWrites {
    /// Takes the changes to this server's own writes, once there are any.
    pub fn poll_news(&self, context: &Context<'_>) -> Poll<Vec<u8>> {
        let mut table = self.table.lock();
        if table.news.is_empty() {
            table.sender = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(mem::take(&mut table.news))
    }

    /// Applies the result of another server's [`poll_news`](Self::poll_news).
    pub fn on_news(&self, from: NodeId, news: &[u8], now: Instant) {
        self.change(|table| {
            for &[is_queued, a, b, c, d, place @ ..] in news.as_chunks::<CHANGE_BYTES>().0 {
                let key = KeyHash::from_le_bytes([a, b, c, d]);
                let origin = Origin::Server(from, Place(u64::from_le_bytes(place)));
                if is_queued == 1 {
                    table.insert(self.take_place(), key, origin, now);
                } else {
                    let found = table.of_key(key, Place(u64::MAX)).find(|(_, write)| write.origin == origin);
                    if let Some(place) = found.map(|(place, _)| place) {
                        table.remove(place);
                    }
                }
            }
        });
    }
}

// This server's connections.
impl QueuedWrites {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_writes.load(Ordering::Relaxed)
    }

    /// Returns the place of a request that arrives now. All writes in the table precede it.
    pub(crate) fn end(&self) -> Place {
        Place(self.next.load(Ordering::Relaxed))
    }

    /// Returns a value that identifies a connection's writes.
    pub(crate) fn new_owner(&self) -> Place {
        self.change(|_| self.take_place())
    }

    /// Adds a key that a connection's queued write names.
    pub(crate) fn add(&self, key: KeyHash, owner: Place, now: Instant) -> Place {
        self.change(|table| {
            let place = self.take_place();
            table.insert(place, key, Origin::Connection(owner), now);
            table.report(true, key, place);
            place
        })
    }

    /// Removes a connection's writes, and wakes the reads that are waiting for them.
    pub(crate) fn remove(&self, places: impl IntoIterator<Item = Place>) {
        self.change(|table| {
            for place in places {
                if let Some(key) = table.remove(place) {
                    table.report(false, key, place);
                }
            }
        });
    }

    /// Returns `None` if a read of these keys needn't wait. Otherwise, ask again when the reader is
    /// woken, or at the returned time.
    pub(crate) fn hold(
        &self,
        mut keys: impl Iterator<Item = KeyHash>,
        reader: &Reader,
        now: Instant,
    ) -> Option<Instant> {
        self.change(|table| {
            table.forget_old(now);
            let own = reader.owner.map(Origin::Connection);
            let (place, _) = keys.find_map(|key| {
                table
                    .of_key(key, reader.arrival)
                    .rfind(|(_, write)| Some(write.origin) != own && now < write.until)
            })?;
            let write = table.writes.get_mut(&place)?;
            if !write.readers.iter().any(|waker| waker.will_wake(reader.waker)) {
                write.readers.push(reader.waker.clone());
            }
            Some(write.until)
        })
    }

    fn take_place(&self) -> Place {
        Place(self.next.fetch_add(1, Ordering::Relaxed))
    }

    fn change<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.lock();
        let result = change(&mut table);
        self.has_writes.store(!table.writes.is_empty(), Ordering::Relaxed);
        result
    }
}

impl Table {
    fn insert(&mut self, place: Place, key: KeyHash, origin: Origin, now: Instant) {
        self.writes.insert(place, Write { key, origin, until: now + AGE_MAX, readers: Vec::new() });
        self.by_key.insert((key, place));
        self.forget_old(now);
    }

    /// Returns the write's key, unless the table has already forgotten it.
    fn remove(&mut self, place: Place) -> Option<KeyHash> {
        let Write { key, readers, .. } = self.writes.remove(&place)?;
        self.by_key.remove(&(key, place));
        readers.into_iter().for_each(Waker::wake);
        Some(key)
    }

    fn forget_old(&mut self, now: Instant) {
        while let Some((&place, oldest)) = self.writes.first_key_value()
            && (oldest.until <= now || self.writes.len() > KEYS_MAX)
        {
            self.remove(place);
        }
    }

    /// Returns a key's writes before `end`, oldest first.
    fn of_key(&self, key: KeyHash, end: Place) -> impl DoubleEndedIterator<Item = (Place, &Write)> {
        self.by_key.range((key, Place(0))..(key, end)).map(|(_, place)| (*place, &self.writes[place]))
    }

    fn report(&mut self, is_queued: bool, key: KeyHash, place: Place) {
        if self.news.len() < KEYS_MAX * CHANGE_BYTES {
            self.news.push(is_queued.into());
            self.news.extend(key.to_le_bytes().into_iter().chain(place.0.to_le_bytes()));
        }
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
    }
}
