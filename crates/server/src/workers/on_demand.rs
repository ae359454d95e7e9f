//! Coalesces expensive computations on the state, such as the hash for `DEBUG DIGEST`.

use std::{sync::Arc, time::Instant};

use pontoon_kv::{Applied, Reader, StoreError, state_hash};
use tokio::{sync::Mutex, task::spawn_blocking};

/// Computes one result at a time, on a thread that may wait for a disk. Requests that arrive during
/// a computation share the next one, so many clients cause no more work than two.
pub struct OnDemand<T> {
    compute: Box<dyn Fn() -> Result<T, StoreError> + Send + Sync>,
    /// Locked during a computation, even if its client has left.
    last: Arc<Mutex<Last<T>>>,
}

type Computed<T> = Result<T, String>;
/// The last result, and the time at which its computation began.
type Last<T> = Option<(Instant, Computed<T>)>;

impl<T: Clone + Send + 'static> OnDemand<T> {
    /// Wraps `compute`, which may block and runs only when a result is requested.
    pub fn new(compute: impl Fn() -> Result<T, StoreError> + Send + Sync + 'static) -> Arc<OnDemand<T>> {
        Arc::new(OnDemand { compute: Box::new(compute), last: Arc::default() })
    }

    /// Computes the result for the current state or a later state.
    pub(crate) async fn next(self: Arc<OnDemand<T>>) -> Computed<T> {
        let asked = Instant::now();
        let mut last = self.last.clone().lock_owned().await;
        if let Some((_, result)) = last.as_ref().filter(|(began, _)| *began > asked) {
            return result.clone();
        }
        let compute = move || {
            let began = Instant::now();
            let result = (self.compute)().map_err(|error| error.to_string());
            *last = Some((began, result.clone()));
            result
        };
        spawn_blocking(compute).await.map_err(|_| "the computation failed".to_owned())?
    }
}

/// Returns the index and hash of a state.
pub(crate) fn digest(view: &impl Reader) -> Result<String, StoreError> {
    let index = Applied::load(view)?.unwrap_or_default().index;
    Ok(format!("{index}:{:032x}", state_hash(view)?))
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Barrier, atomic::AtomicUsize, atomic::Ordering},
        time::Duration,
    };

    use pontoon_kv::MemStore;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn concurrent_digests_share_one_view_of_the_state() {
        static VIEWS: AtomicUsize = AtomicUsize::new(0);
        let first_view = Arc::new(Barrier::new(2));
        let barrier = first_view.clone();
        let digests = OnDemand::new(move || {
            if VIEWS.fetch_add(1, Ordering::Relaxed) == 0 {
                barrier.wait();
            }
            digest(&MemStore::new())
        });
        let first = tokio::spawn(digests.clone().next());
        while VIEWS.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        let later: Vec<_> = (0..10).map(|_| tokio::spawn(digests.clone().next())).collect();
        // Each request that computes or waits has a reference to the lock.
        while Arc::strong_count(&digests.last) < 12 {
            tokio::task::yield_now().await;
        }
        first_view.wait();
        for request in later.into_iter().chain([first]) {
            let digest = timeout(Duration::from_secs(20), request).await.expect("it ends").expect("no panic");
            assert!(digest.expect("a state in memory can be read").starts_with("0:"));
        }
        assert_eq!(VIEWS.load(Ordering::Relaxed), 2);
    }
}
