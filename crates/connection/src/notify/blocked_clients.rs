//! Clients whose commands wait for data, such as `BLPOP`, in order of arrival.
//!
//! A client that waits for a key is in one of the key's queues. A client *looks* while it checks
//! for data, and is *idle* otherwise. When a log entry writes the key, the first idle client of
//! each queue looks. If that client leaves the queue, the next one looks, so no write goes
//! unnoticed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_kv::{WriteBatch, blocking::Source};
use tokio::sync::Notify;

/// All blocked clients of a server.
#[derive(Debug, Default)]
pub struct BlockedClients {
    state: Mutex<State>,
    /// Number of blocked clients. While there are none, writes don't take the lock.
    count: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    clients: BTreeMap<Number, Client>,
    queues: BTreeMap<QueueKey, Queue>,
    next: Number,
}

/// Identifies a client. Later clients have higher numbers.
type Number = u64;
/// Identifies a queue: the store key that its clients wait for, and the queue's name
/// ([`Source::queue`]).
type QueueKey = (Bytes, Bytes);

#[derive(Debug)]
struct Client {
    queues: Arc<[QueueKey]>,
    /// Notified when this client is idle and should check for data again.
    turn: Arc<Notify>,
    /// Whether this client must check for data again after its current check, which may have missed
    /// a write.
    looks_again: bool,
}

/// Clients in order of arrival.
#[derive(Debug, Default)]
struct Queue {
    clients: BTreeSet<Number>,
    /// Clients that aren't checking for data at the moment.
    idle: BTreeSet<Number>,
}

/// A blocked client's places in its queues. Dropping this removes the client from the queues.
#[derive(Debug)]
pub struct BlockedClient {
    blocked: Arc<BlockedClients>,
    number: Number,
    turn: Arc<Notify>,
}

impl BlockedClients {
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Adds a client to the queues of its sources. The client isn't idle until it calls
    /// [`BlockedClient::turn`].
    pub fn enter(self: &Arc<BlockedClients>, sources: &[Source]) -> BlockedClient {
        let turn = Arc::new(Notify::new());
        let mut state = self.state.lock();
        let number = state.next;
        state.next += 1;
        let mut queues = BTreeSet::new();
        for source in sources {
            // A client that only reads doesn't compete with others, so it gets its own queue.
            let queue = source.queue.clone().unwrap_or_else(|| number.to_be_bytes().to_vec().into());
            queues.extend(source.store_keys.iter().map(|key| (key.clone(), queue.clone())));
        }
        for queue in &queues {
            state.queues.entry(queue.clone()).or_default().clients.insert(number);
        }
        let queues = queues.into_iter().collect();
        state.clients.insert(number, Client { queues, turn: turn.clone(), looks_again: false });
        self.count.fetch_add(1, Ordering::SeqCst);
        BlockedClient { blocked: self.clone(), number, turn }
    }

    /// For each queue of a changed key, makes the first idle client check for data.
    pub fn on_changes(&self, changes: &WriteBatch) {
        if self.count.load(Ordering::SeqCst) == 0 {
            return;
        }
        let mut state = self.state.lock();
        for key in changes.keys() {
            let queues = state.queues.range((key.clone(), Bytes::new())..).map(|(queue, _)| queue);
            let changed: Vec<_> = queues.take_while(|(of, _)| of == key).cloned().collect();
            for queue in &changed {
                state.give_turn(queue);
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
    /// Makes the first idle client of a queue check for data, and returns the client. If no client
    /// is idle, the queue's first client checks again after its current check.
    fn give_turn(&mut self, queue: &QueueKey) -> Option<Number> {
        let next = self.queues.get(queue).and_then(|queue| queue.idle.first().or(queue.clients.first()));
        next.copied().inspect(|number| self.look(*number))
    }

    fn look(&mut self, number: Number) {
        if self.set_idle(number, false) {
            self.clients[&number].turn.notify_one();
        } else {
            self.clients.get_mut(&number).expect("a client in a queue is listed").looks_again = true;
        }
    }

    /// Sets whether a client is idle. Returns whether it was idle before.
    fn set_idle(&mut self, number: Number, is_idle: bool) -> bool {
        let queues = self.clients[&number].queues.clone();
        let mut was_idle = false;
        for queue in queues.iter() {
            let idle = &mut self.queues.get_mut(queue).expect("a client is in its queues").idle;
            was_idle = if is_idle { !idle.insert(number) } else { idle.remove(&number) };
        }
        was_idle
    }
}

impl BlockedClient {
    /// Waits until the client should check for data again.
    pub async fn turn(&self) {
        {
            let mut state = self.blocked.state.lock();
            let client = state.clients.get_mut(&self.number).expect("a blocked client is listed");
            if std::mem::take(&mut client.looks_again) {
                return;
            }
            state.set_idle(self.number, true);
        }
        self.turn.notified().await;
    }

    /// Makes more clients check for data: those that wait for the same source, up to one client per
    /// element of the source.
    pub fn share(&self, source: &Source, elements: usize) {
        let mut state = self.blocked.state.lock();
        let queues = state.clients[&self.number].queues.clone();
        for queue in queues.iter().filter(|(key, _)| source.store_keys.contains(key)) {
            let Queue { clients, idle } = &state.queues[queue];
            let looking = clients.len() - idle.len();
            let more: Vec<Number> = idle.iter().take(elements.saturating_sub(looking)).copied().collect();
            more.into_iter().for_each(|number| state.look(number));
        }
    }
}

impl Drop for BlockedClient {
    fn drop(&mut self) {
        let mut state = self.blocked.state.lock();
        let was_idle = state.set_idle(self.number, false);
        let client = state.clients.remove(&self.number).expect("a blocked client is listed");
        // A client that looks checks all of its keys. So one successor is enough for all queues in
        // which that successor comes next.
        let mut successor = None;
        for name in client.queues.iter() {
            let queue = state.queues.get_mut(name).expect("a client is in its queues");
            queue.clients.remove(&self.number);
            let is_next = |successor: Number| {
                queue.clients.contains(&successor) && queue.idle.first().is_none_or(|idle| successor < *idle)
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
