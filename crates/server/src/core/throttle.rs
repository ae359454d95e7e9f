//! Slows down the writers of databases that are growing faster than they can evict.
//!
//! Only those connections are paused. However, a delayed large write keeps its admission permit,
//! so large writes to other databases may queue behind it.

use std::{
    pin::Pin,
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use pontoon_kv::Database;
use pontoon_replica::Request;
use tokio::sync::watch;

/// Maximum delay per write. After as little as 500 ms, a proxy would blame this server and retry.
const DELAY_MAX: Duration = Duration::from_millis(250);

/// Resolves when a throttled writer may continue.
pub(crate) type Delay = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The set of throttled databases, with one bit for each.
#[derive(Debug, Default)]
pub struct Throttle {
    /// Every request checks this copy, which needs no lock.
    current: AtomicU16,
    changes: watch::Sender<u16>,
}

impl Throttle {
    /// Replaces the set, and releases the writers of all other databases.
    pub fn set(&self, throttled: impl Iterator<Item = Database>) {
        let throttled = bits(throttled);
        if self.current.swap(throttled, Ordering::Relaxed) != throttled {
            self.changes.send_replace(throttled);
        }
    }

    /// Whether the request may grow a throttled database.
    #[inline]
    pub(crate) fn applies_to(&self, request: &Request) -> bool {
        let throttled = self.current.load(Ordering::Relaxed);
        throttled != 0 && throttled & growing(request) != 0
    }

    /// Returns the delay for a request. It only starts, and checks the throttle, once it's polled.
    pub(crate) fn delay(&self, request: &Request) -> Delay {
        let databases = growing(request);
        let mut changes = self.changes.subscribe();
        Box::pin(async move {
            let _ = tokio::time::timeout(DELAY_MAX, changes.wait_for(|throttled| throttled & databases == 0))
                .await;
        })
    }
}

fn growing(request: &Request) -> u16 {
    request.command().map_or(0, |command| bits(command.growing_databases()))
}

fn bits(databases: impl Iterator<Item = Database>) -> u16 {
    databases.fold(0, |bits, database| bits | 1 << database.number())
}
