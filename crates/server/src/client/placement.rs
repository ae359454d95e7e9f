//! Chooses a network thread for each new connection or transport.
//!
//! Taking turns would let short-lived clients decide where the lasting ones end up, so the thread
//! with the fewest open connections wins. The first thread also serves the peers and the disks,
//! which can be a third of all network work, so it gets only half a share, or none.

use std::sync::Arc;

use parking_lot::Mutex;

/// With at least this many threads, the first one serves no clients.
const SPARING_THREADS_MIN: usize = 4;

/// A reference count of the [`Assignment`]s for each thread.
pub(super) struct Placement(Mutex<Vec<Arc<()>>>);

/// Counts toward a thread's load until it's dropped.
pub(super) struct Assignment {
    /// The position of the thread's reactor.
    pub(super) thread: usize,
    _count: Arc<()>,
}

impl Placement {
    pub(super) fn new(threads: usize) -> Placement {
        Placement(Mutex::new((0..threads).map(|_| Arc::default()).collect()))
    }

    pub(super) fn assign(&self) -> Assignment {
        let counts = self.0.lock();
        let first = usize::from(counts.len() >= SPARING_THREADS_MIN);
        let load = |thread: &usize| Arc::strong_count(&counts[*thread]) * if *thread == 0 { 2 } else { 1 };
        let thread = (first..counts.len()).min_by_key(load).expect("a server has a network thread");
        Assignment { thread, _count: counts[thread].clone() }
    }
}
