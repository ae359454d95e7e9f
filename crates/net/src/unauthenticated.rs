//! Keeps unauthenticated connections from exhausting a port's connection limit. Connections to the
//! admin port always count as unauthenticated.
//!
//! When a port has no room left, a new connection replaces the oldest unauthenticated one. A
//! legitimate client or member authenticates within milliseconds. To keep such a client out, an
//! attacker would have to open as many connections as the port allows within that time.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use pontoon_resp::RequestLimits;
use tokio::sync::Notify;

/// Number of connections that a listener accepts before it lets other tasks run. This number is low
/// enough that handshakes can finish before a flood of new connections evicts them. With a much
/// lower number, the flood would pile up in the kernel's queue.
pub const ACCEPTS_PER_YIELD: usize = 32;

/// Maximum number of evicted connections that haven't ended yet.
const EVICTED_MAX: usize = 64;

/// Request limits for unauthenticated clients. As in Redis, they allow very little memory use.
pub const REQUEST_LIMITS: RequestLimits = RequestLimits {
    arguments_max: 10,
    bulk_bytes_max: 16 << 10,
    request_bytes_max: 64 << 10,
    inline_bytes_max: 16 << 10,
};

/// The unauthenticated connections of one port, oldest first.
#[derive(Default)]
pub struct UnauthenticatedList {
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    last: u64,
    evictions: BTreeMap<u64, Arc<Notify>>,
}

/// An unauthenticated connection's entry in its port's list. Drop the entry when the connection
/// has authenticated.
pub struct Unauthenticated {
    list: Arc<UnauthenticatedList>,
    number: u64,
    eviction: Arc<Notify>,
}

impl UnauthenticatedList {
    /// Adds a new connection to the list.
    pub fn enter(self: &Arc<UnauthenticatedList>) -> Unauthenticated {
        let eviction = Arc::new(Notify::new());
        let mut entries = self.entries.lock();
        entries.last += 1;
        let number = entries.last;
        entries.evictions.insert(number, eviction.clone());
        Unauthenticated { list: self.clone(), number, eviction }
    }

    /// Returns whether a port with `open` connections can accept another. At the limit, this evicts
    /// the oldest unauthenticated connection, which closes shortly afterward.
    pub fn make_room(&self, open: usize, connections_max: usize) -> bool {
        open.checked_sub(connections_max).is_none_or(|excess| excess < EVICTED_MAX && self.evict_oldest())
    }

    /// Number of connections in the list.
    pub fn count(&self) -> usize {
        self.entries.lock().evictions.len()
    }

    /// Closes the oldest connection. Returns false if there is none.
    pub fn evict_oldest(&self) -> bool {
        let oldest = self.entries.lock().evictions.pop_first();
        oldest.map(|(_, eviction)| eviction.notify_one()).is_some()
    }
}

impl Unauthenticated {
    /// Waits until this connection must be closed.
    pub fn evicted(&self) -> impl Future<Output = ()> + use<> {
        let eviction = self.eviction.clone();
        async move { eviction.notified().await }
    }
}

impl Drop for Unauthenticated {
    fn drop(&mut self) {
        self.list.entries.lock().evictions.remove(&self.number);
    }
}
