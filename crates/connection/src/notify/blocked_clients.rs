//! First-come, first-served queues of the clients in blocking commands such as `BLPOP`.
//!
//! A blocked client joins a queue for each of its keys. It is *looking* while it checks for data,
//! and *idle* otherwise. When a log entry writes a key, the first idle client in each of the key's
//! queues is woken to look. If that client leaves, the next one looks instead, so no write goes
//! unnoticed.
//!
//! A client that finds elements leaves enough for the clients ahead of it. It also wakes every
//! client for which there are enough elements, and *clears* it to take them. Cleared clients don't
//! scan the queue again, so waking many clients takes linear time.
//!
//! For a push on this server, a client needn't wait until it's applied: see [`following`].

mod following;
mod pushes;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Waker,
    time::Instant,
};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_kv::{WriteBatch, blocking::Source};

pub(crate) use self::following::Reason;
pub use self::{following::Follower, pushes::FollowLimits};
use self::{
    following::{Attempt, queues_of},
    pushes::Pushes,
};

/// Maximum number of clients ahead of a client that are counted. This limits the cost of a look.
const AHEAD_MAX: usize = 1024;

/// Maximum number of clients that are searched for an idle one. If all of them are looking, they
/// pass the turn on when they leave.
const SEARCHED_MAX: usize = 16;

/// Maximum number of abandoned claims that wait to be withdrawn. Any others just expire.
const ABANDONED_CLAIMS_MAX: usize = 1024;

/// A server's table of clients that are waiting in a blocking command.
#[derive(Debug, Default)]
pub struct BlockedClients {
    state: Mutex<State>,
    /// Number of clients in the queues. While there are none, writes don't take the lock.
    count: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    clients: BTreeMap<Number, Client>,
    queues: BTreeMap<QueueKey, Queue>,
    /// The clients that aren't idle. With a set for each queue, the cost of a write would grow with
    /// the number of keys that its woken client waits for.
    looking: BTreeSet<Number>,
    next: Number,
    pushes: Pushes,
    /// For each queue name, a client that has left with a claim in the log, and that claim's end.
    abandoned_claims: BTreeMap<Bytes, (Number, Instant)>,
}

/// Identifies a client. Later clients have higher numbers.
type Number = u64;
/// Identifies a queue: the store key that its clients wait for, and the queue's name
/// ([`Source::queue`]).
type QueueKey = (Bytes, Bytes);

#[derive(Debug)]
struct Client {
    queues: Vec<QueueKey>,
    /// Name of the queue of the client's first source. Only there can it follow a push, because it
    /// must not take from a later source without checking the earlier ones.
    first_queue: Option<Bytes>,
    attempt: Option<Attempt>,
    /// See [`Follower::connection`].
    connection: u32,
    /// Called when this client is idle and gets its turn.
    waker: Waker,
    /// Whether this client must check for data again. Its current check may have missed a write.
    has_turn: bool,
    /// Whether this client has finished its first look.
    has_looked: bool,
    /// Whether this client keeps its turn even while it is looking. Every call by a consumer writes
    /// to the stream, so a new consumer could otherwise overtake the one that it just woke.
    keeps_turn: bool,
    /// Number of elements that this client takes at once: see [`Source::takes`].
    takes: usize,
    /// Name of the queue in which a write has last given this client a turn.
    woken_in: Option<Bytes>,
    /// Name of the queue in which another client has counted enough elements for this one.
    cleared_in: Option<Bytes>,
}

/// Clients in order of arrival.
#[derive(Debug, Default)]
struct Queue {
    clients: BTreeSet<Number>,
}

/// A blocked client's places in its queues. Dropping this removes the client from the queues.
#[derive(Debug)]
pub(crate) struct BlockedClient {
    blocked: Arc<BlockedClients>,
    number: Number,
}

impl BlockedClients {
    /// Creates an empty table with other than the default limits.
    pub fn with_limits(limits: FollowLimits) -> BlockedClients {
        let blocked = BlockedClients::default();
        blocked.state.lock().pushes.limits = limits;
        blocked
    }

    /// Returns the number of clients that have checked for data and are now waiting. As in Redis,
    /// once a client is counted here, any new write is ordered after its command.
    pub fn count(&self) -> usize {
        self.state.lock().clients.values().filter(|client| client.has_looked).count()
    }

    /// Whether any client needs to know of writes.
    pub(crate) fn exist(&self) -> bool {
        self.count.load(Ordering::SeqCst) > 0
    }

    /// Returns the number of keys that clients are blocked on, and how many of those keys have a
    /// consumer group waiting.
    pub fn count_keys(&self) -> (usize, usize) {
        let state = self.state.lock();
        let mut keys = (0, None);
        let mut of_groups = (0, None);
        // The queues of a key are neighbors.
        for ((key, _), queue) in &state.queues {
            let is_of_group = queue.clients.first().is_some_and(|first| state.clients[first].keeps_turn);
            for (count, last) in [&mut keys].into_iter().chain(is_of_group.then_some(&mut of_groups)) {
                *count += usize::from(last.replace(key) != Some(key));
            }
        }
        (keys.0, of_groups.0)
    }

    /// Adds a client to the queues of its sources. The client isn't idle until it calls
    /// [`BlockedClient::take_turn`].
    pub(crate) fn enter(
        self: &Arc<BlockedClients>,
        sources: &[Source],
        connection: u32,
        waker: Waker,
    ) -> BlockedClient {
        let state = &mut *self.state.lock();
        let number = state.next;
        state.next += 1;
        let mut queues = BTreeSet::new();
        for source in sources {
            let queue = queue_name(source, number);
            queues.extend(source.store_keys.iter().map(|key| (key.clone(), queue.clone())));
        }
        for queue in &queues {
            state.queues.entry(queue.clone()).or_default().clients.insert(number);
        }
        for queue in sources.iter().take(1).flat_map(queues_of) {
            state.pushes.watch(queue, &state.queues);
        }
        let queues = queues.into_iter().collect();
        let keeps_turn = sources.iter().any(|source| source.is_group);
        let takes = sources.iter().map(|source| source.takes).max().unwrap_or(1);
        let client = Client {
            takes,
            queues,
            first_queue: sources.first().and_then(|source| source.queue.clone()),
            attempt: None,
            connection,
            waker,
            has_turn: false,
            has_looked: false,
            keeps_turn,
            woken_in: None,
            cleared_in: None,
        };
        state.clients.insert(number, client);
        state.looking.insert(number);
        self.count.fetch_add(1, Ordering::SeqCst);
        BlockedClient { blocked: self.clone(), number }
    }

    /// For each queue of a changed key, makes the first idle client check for data.
    pub(crate) fn on_changes(&self, changes: &WriteBatch) {
        if !self.exist() {
            return;
        }
        let mut state = self.state.lock();
        for (key, _) in changes {
            let queues = state.queues.range((key.clone(), Bytes::new())..).map(|(queue, _)| queue);
            let changed: Vec<_> = queues.take_while(|(of, _)| of == key).cloned().collect();
            for queue in &changed {
                if let Some(number) = state.give_turn(queue) {
                    state.client(number).woken_in = Some(queue.1.clone());
                }
            }
        }
    }

    /// Makes all clients check for data, for example after a snapshot, which may contain writes
    /// that weren't reported here.
    pub fn wake_all(&self) {
        let mut state = self.state.lock();
        let numbers: Vec<Number> = state.clients.keys().copied().collect();
        numbers.into_iter().for_each(|number| state.look(number));
    }
}

impl State {
    /// Wakes the first idle client in a queue. If none is idle, or if the head of the queue keeps
    /// its turn, the head is told to check again after its current check. Returns the earliest
    /// client that was given a turn.
    fn give_turn(&mut self, queue: &QueueKey) -> Option<Number> {
        let Queue { clients } = self.queues.get(queue)?;
        let keeps_turn = clients.first().is_some_and(|first| self.clients[first].keeps_turn);
        let first_idle = clients.iter().take(SEARCHED_MAX).find(|it| !self.looking.contains(it)).copied();
        let first = if keeps_turn || first_idle.is_none() { clients.first().copied() } else { None };
        for number in first.into_iter().chain(first_idle) {
            self.look(number);
        }
        first.or(first_idle)
    }

    /// The clients that came before this one, and want the same elements.
    fn ahead(&self, number: Number, source: &Source) -> impl Iterator<Item = Number> {
        let queue =
            source.queue.as_ref().map(|name| &self.queues[&(source.store_keys[0].clone(), name.clone())]);
        queue.into_iter().flat_map(move |queue| queue.clients.range(..number)).copied().take(AHEAD_MAX)
    }

    fn look(&mut self, number: Number) {
        self.client(number).has_turn = true;
        if self.set_idle(number, false) {
            self.clients[&number].waker.wake_by_ref();
        }
    }

    /// Sets whether a client is idle. Returns whether it was idle before.
    fn set_idle(&mut self, number: Number, is_idle: bool) -> bool {
        if is_idle { !self.looking.remove(&number) } else { self.looking.insert(number) }
    }

    fn client(&mut self, number: Number) -> &mut Client {
        self.clients.get_mut(&number).expect("a blocked client is listed")
    }
}

impl BlockedClient {
    /// Whether the client should check for data again. If not, the client is idle until its waker
    /// is called.
    pub(crate) fn take_turn(&self) -> bool {
        let mut state = self.blocked.state.lock();
        let client = state.client(self.number);
        client.has_looked = true;
        let has_turn = std::mem::take(&mut client.has_turn);
        if !has_turn {
            client.cleared_in = None;
        }
        state.set_idle(self.number, !has_turn);
        has_turn
    }

    /// Counts the client as looking, so that the next client looks when this one leaves.
    pub(crate) fn stop_idling(&self) {
        self.blocked.state.lock().set_idle(self.number, false);
    }

    /// Identifies the client among those of this process.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Number of unserved clients that came earlier, and want the elements of the same source.
    pub(crate) fn ahead(&self, source: &Source) -> usize {
        let state = self.blocked.state.lock();
        state.ahead(self.number, source).filter(|number| !state.clients[number].is_served()).count()
    }

    /// Whether the client is at the head of the source's queue.
    pub(crate) fn is_head(&self, source: &Source) -> bool {
        self.blocked.state.lock().ahead(self.number, source).next().is_none()
    }

    /// Name of the queue in which a write has given this client a turn since the last call.
    pub(crate) fn take_woken_in(&self) -> Option<Bytes> {
        self.blocked.state.lock().client(self.number).woken_in.take()
    }

    /// Records that this client is leaving with a claim that lasts until `end`. It can't wait for a
    /// commit any more, so the queue's next client withdraws the claim.
    pub(crate) fn abandon_claim(&self, queue: Bytes, end: Instant) {
        let mut state = self.blocked.state.lock();
        if state.abandoned_claims.len() == ABANDONED_CLAIMS_MAX {
            state.abandoned_claims.pop_first();
        }
        state.abandoned_claims.insert(queue, (self.number, end));
        state.set_idle(self.number, false);
    }

    /// Returns the number of a departed client whose claim on this queue the caller must withdraw.
    pub(crate) fn take_abandoned_claim(&self, queue: &Bytes, now: Instant) -> Option<u64> {
        let (number, end) = self.blocked.state.lock().abandoned_claims.remove(queue)?;
        (now < end).then_some(number)
    }

    /// Makes more clients check for data: those that wait for the same source, up to one client per
    /// element of the source. Returns whether this client may take its elements now.
    pub(crate) fn share(&self, source: &Source, elements: usize) -> bool {
        let mut state = self.blocked.state.lock();
        let name = queue_name(source, self.number);
        if state.client(self.number).cleared_in.take_if(|cleared| *cleared == name).is_some() {
            return true;
        }
        let ahead: Vec<Number> = state.ahead(self.number, source).take(elements).collect();
        // Attempts may be executed in any order, so there must be enough for all of them.
        let wanted =
            ahead.iter().map(|number| state.clients[number].takes).fold(source.takes, usize::saturating_add);
        if !ahead.is_empty() && wanted > elements {
            // Their current checks may have missed the elements.
            ahead.into_iter().for_each(|number| state.look(number));
            return false;
        }
        let Queue { clients } = &state.queues[&(source.store_keys[0].clone(), name.clone())];
        let mut left = elements;
        for number in clients.iter().take(elements.min(AHEAD_MAX)).copied().collect::<Vec<_>>() {
            let client = state.client(number);
            let Some(rest) = left.checked_sub(client.takes) else { break };
            left = rest;
            if number != self.number {
                client.cleared_in = Some(name.clone());
            }
            if !state.looking.contains(&number) {
                state.look(number);
            }
        }
        true
    }
}

impl Drop for BlockedClient {
    fn drop(&mut self) {
        let mut state = self.blocked.state.lock();
        let was_idle = !state.looking.remove(&self.number);
        let client = state.clients.remove(&self.number).expect("a blocked client is listed");
        // A client that looks checks all of its keys. So one successor is enough for all queues in
        // which that successor comes next.
        let mut successor = None;
        for name in &client.queues {
            let State { queues, looking, .. } = &mut *state;
            let queue = queues.get_mut(name).expect("a client is in its queues");
            queue.clients.remove(&self.number);
            let is_next = |successor: Number| {
                queue.clients.contains(&successor)
                    && queue.clients.range(..successor).all(|ahead| looking.contains(ahead))
            };
            if queue.clients.is_empty() {
                state.queues.remove(name);
            } else if !was_idle && !successor.is_some_and(is_next) {
                successor = state.give_turn(name);
            }
        }
        self.blocked.count.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A client that only reads doesn't compete with others, so it gets its own queue.
fn queue_name(source: &Source, client: Number) -> Bytes {
    source.queue.clone().unwrap_or_else(|| client.to_be_bytes().to_vec().into())
}

#[cfg(test)]
mod tests {
    use pontoon_kv::{Command, Database};

    use super::*;

    #[test]
    fn few_clients_scan_the_queue_when_many_are_woken() {
        const CLIENTS: usize = 4_000;
        let pop = Command::parse(Database::FIRST, &["BRPOP", "jobs", "0"].map(Bytes::from)).unwrap();
        let sources = pop.blocking_call().unwrap().unwrap().sources;
        let blocked = Arc::new(BlockedClients::default());
        let mut clients: Vec<_> =
            (0..CLIENTS).map(|_| blocked.enter(&sources, 0, Waker::noop().clone())).collect();
        assert!(!clients.iter().any(BlockedClient::take_turn));
        blocked.on_changes(&vec![(sources[0].store_keys[0].clone(), None)]);
        let mut walks = 0;
        while let elements @ 1.. = clients.len() {
            let woken: Vec<_> = clients.extract_if(.., |client| client.take_turn()).collect();
            assert!(!woken.is_empty(), "{elements} clients are never woken");
            for client in &woken {
                let is_cleared = blocked.state.lock().client(client.number).cleared_in.is_some();
                walks += usize::from(!is_cleared);
                // A walk would leave a single element for the clients ahead.
                assert!(client.share(&sources[0], if is_cleared { 1 } else { elements }));
            }
        }
        assert!(walks <= 2 * CLIENTS.div_ceil(AHEAD_MAX), "{walks} walks");
    }
}
