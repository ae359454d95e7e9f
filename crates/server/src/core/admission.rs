//! Admission control for large writes, and for bursts of small requests.
//!
//! Each connection's requests in flight are limited in bytes. But many connections together could
//! keep the disks busy for longer than the request timeout. Then every write would time out with an
//! unknown result, and be executed after its client had given up. So the bytes of all large writes
//! in flight are limited, too. Further large writes wait in their connections, first come, first
//! served. A write's request timeout begins when the write is admitted. A write that isn't admitted
//! within the request timeout is refused, and never executed.

use std::{
    collections::HashMap,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use pontoon_replica::{Request, Ticket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Minimum size of a write that needs a permit. A connection has at most 1,024 requests in flight,
/// so its shorter writes take at most 4 MiB.
const LARGE_WRITE_BYTES: u64 = 4 << 10;
const _: () = assert!(LARGE_WRITE_BYTES >= pontoon_connection::UNCHAINED_BYTES, "no write of a chain waits");

/// Maximum total size of the large writes that the core hasn't answered yet. In a cluster of three
/// servers, that's up to 96 MiB. Disks that write 50 MiB/s of values need about two seconds for
/// that.
pub(crate) const ADMITTED_BYTES_MAX: u32 = 32 << 20;

/// Maximum number of bursts in half of the request timeout. A core that is further behind refuses
/// requests anyway. Until then, bursts take less than half of its room for waiting requests.
const BURSTS_MAX: u32 = 16;

/// Decides when a connection may submit a large write or a burst to the core.
pub(crate) struct Admission {
    free: Arc<Semaphore>,
    bytes_max: u32,
    timeout: Duration,
    /// The start of the present period, and the number of bursts in it.
    bursts: Mutex<(Instant, u32)>,
}

/// Permission to submit one large write. Dropping the permit frees the write's bytes for other
/// writes.
#[derive(Debug)]
pub(crate) struct Permit {
    _bytes: OwnedSemaphorePermit,
}

/// Resolves to a permit, or to `None` after the timeout.
pub(crate) type PermitFuture = Pin<Box<dyn Future<Output = Option<Permit>> + Send>>;

impl Admission {
    pub(crate) fn new(bytes_max: u32, timeout: Duration) -> Admission {
        Admission {
            free: Arc::new(Semaphore::new(bytes_max as usize)),
            bytes_max,
            timeout,
            bursts: Mutex::new((Instant::now(), 0)),
        }
    }

    /// Counts a [burst](pontoon_connection::Host::admit_burst), unless there have been too many.
    pub(crate) fn admit_burst(&self) -> bool {
        let (since, count) = &mut *self.bursts.lock();
        if since.elapsed() >= self.timeout / 2 {
            *since = Instant::now();
            *count = 0;
        }
        *count = count.saturating_add(1);
        *count <= BURSTS_MAX
    }

    /// The size of a request, or `None` if the request needs no permit.
    pub(crate) fn bytes_needed(request: &Request) -> Option<u64> {
        let write = request.command().filter(|command| !command.is_read())?;
        Some(write.bytes()).filter(|bytes| *bytes >= LARGE_WRITE_BYTES)
    }

    /// Returns a permit if this many bytes are free and no other write waits. A write that is
    /// larger than `bytes_max` needs all bytes to be free.
    pub(crate) fn try_admit(&self, bytes: u64) -> Option<Permit> {
        let bytes = self.free.clone().try_acquire_many_owned(self.share(bytes)).ok()?;
        Some(Permit { _bytes: bytes })
    }

    /// Waits for a permit, behind the writes that are already waiting.
    pub(crate) fn admit(&self, bytes: u64) -> PermitFuture {
        let bytes = self.free.clone().acquire_many_owned(self.share(bytes));
        let bytes = tokio::time::timeout(self.timeout, bytes);
        Box::pin(async { Some(Permit { _bytes: bytes.await.ok()?.ok()? }) })
    }

    fn share(&self, bytes: u64) -> u32 {
        u32::try_from(bytes).map_or(self.bytes_max, |bytes| bytes.min(self.bytes_max))
    }
}

/// The permits of requests that the core hasn't answered. The connections don't hold these permits,
/// because the core executes a write even if its client has disconnected.
#[derive(Debug, Default)]
pub(crate) struct TicketPermits {
    permits: Mutex<HashMap<Ticket, Permit>>,
    count: AtomicUsize,
}

impl TicketPermits {
    /// Holds a permit until its request is answered. Call this before the core gets the request.
    pub(crate) fn insert(&self, ticket: Ticket, permit: Permit) {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.permits.lock().insert(ticket, permit);
    }

    /// Drops the permits of answered requests.
    pub(crate) fn release(&self, tickets: impl Iterator<Item = Ticket>) {
        // `insert` counts a permit before the core gets its request. So if the count is 0, no
        // answered request has a permit.
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let mut permits = self.permits.lock();
        for ticket in tickets {
            if permits.remove(&ticket).is_some() {
                self.count.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_kv::Command;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn is_waiting(permit: &mut PermitFuture) -> bool {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        permit.as_mut().poll(&mut context).is_pending()
    }

    #[tokio::test(start_paused = true)]
    async fn writes_are_admitted_in_order_while_there_is_capacity() {
        let admission = Admission::new(100, TIMEOUT);
        let first = admission.try_admit(60).expect("bytes are free");
        let mut second = admission.admit(50);
        let mut third = admission.admit(10);
        assert!(is_waiting(&mut second) && is_waiting(&mut third), "a small write doesn't overtake");
        assert!(admission.try_admit(10).is_none(), "neither does one that can't wait");
        drop(first);
        let second = second.await.expect("bytes are free now");
        let third = third.await.expect("bytes are free now");
        let mut fourth = admission.admit(50);
        assert!(is_waiting(&mut fourth));
        drop((second, third));
        assert!(fourth.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_over_the_limit_is_admitted_alone() {
        let admission = Admission::new(100, TIMEOUT);
        let first = admission.admit(u64::MAX).await.expect("bytes are free");
        let mut second = admission.admit(1);
        assert!(is_waiting(&mut second));
        drop(first);
        assert!(second.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_times_out_leaves_the_queue() {
        let admission = Admission::new(100, TIMEOUT);
        let _first = admission.admit(60).await.expect("bytes are free");
        assert!(admission.admit(50).await.is_none());
        assert!(admission.admit(40).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_releases_the_permit_of_its_request() {
        let admission = Admission::new(100, TIMEOUT);
        let permits = TicketPermits::default();
        permits.release([Ticket(1)].into_iter());
        for ticket in [1, 2] {
            permits.insert(Ticket(ticket), admission.try_admit(50).expect("bytes are free"));
        }
        permits.release([Ticket(3), Ticket(2)].into_iter());
        assert!(admission.try_admit(50).is_some() && admission.try_admit(51).is_none());
        permits.release([Ticket(1)].into_iter());
        assert!(admission.try_admit(100).is_some());
    }

    #[test]
    fn only_large_writes_need_a_permit() {
        let text = |bytes: u64| bytes::Bytes::from(vec![b'x'; bytes as usize]);
        let append = |bytes| Command::append("", text(bytes));
        let needed = |request| Admission::bytes_needed(&request);
        assert_eq!(needed(Request::Plain(append(LARGE_WRITE_BYTES - 1))), None);
        assert_eq!(needed(Request::Plain(append(LARGE_WRITE_BYTES))), Some(LARGE_WRITE_BYTES));
        let read = Command::mget([text(LARGE_WRITE_BYTES)]);
        assert_eq!(needed(Request::Plain(read)), None);
        assert_eq!(needed(Request::OpenSession { random: 0, owner: Default::default() }), None);
    }
}
