//! Computes results that take long and need the state's disk, such as the hash for `DEBUG DIGEST`.

use std::{sync::Arc, thread};

use parking_lot::Mutex;
use pontoon_kv::{Applied, Reader, StoreError, state_hash};
use tokio::sync::oneshot;

/// Computes one result at a time, on a thread of its own. Requests that arrive during a computation
/// share the next computation. Otherwise many clients could overload the disk, because each view of
/// the state causes a flush.
pub struct OnDemand<T> {
    thread_name: &'static str,
    compute: Box<dyn Fn() -> Result<T, StoreError> + Send + Sync>,
    requests: Mutex<Requests<T>>,
}

type Computed<T> = Result<T, String>;

struct Requests<T> {
    /// Requests that will get the next result.
    waiting: Vec<oneshot::Sender<Computed<T>>>,
    /// Whether the thread is running.
    is_running: bool,
}

impl<T: Clone + Send + 'static> OnDemand<T> {
    pub fn new(
        thread_name: &'static str,
        compute: impl Fn() -> Result<T, StoreError> + Send + Sync + 'static,
    ) -> Arc<OnDemand<T>> {
        let requests = Mutex::new(Requests { waiting: Vec::new(), is_running: false });
        Arc::new(OnDemand { thread_name, compute: Box::new(compute), requests })
    }

    /// Computes the result for the current state or a later state.
    pub(crate) async fn next(self: Arc<OnDemand<T>>) -> Computed<T> {
        self.request().await.map_err(|_| "the computation failed".to_owned())?
    }

    fn request(self: Arc<OnDemand<T>>) -> oneshot::Receiver<Computed<T>> {
        let (sender, result) = oneshot::channel();
        let mut requests = self.requests.lock();
        requests.waiting.push(sender);
        if !requests.is_running {
            let on_demand = self.clone();
            let thread = thread::Builder::new().name(self.thread_name.to_string());
            requests.is_running = thread.spawn(move || on_demand.run()).is_ok();
        }
        if !requests.is_running {
            // The system can't start another thread. Dropping the senders makes these requests
            // fail.
            requests.waiting.clear();
        }
        result
    }

    fn run(&self) {
        loop {
            let mut requests = self.requests.lock();
            let clients = std::mem::take(&mut requests.waiting);
            requests.is_running = !clients.is_empty();
            drop(requests);
            if clients.is_empty() {
                return;
            }
            let result = (self.compute)().map_err(|error| error.to_string());
            for client in clients {
                // A client that has left needs no result.
                let _ = client.send(result.clone());
            }
        }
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

    /// Before digests shared views, four clients that called `DEBUG DIGEST` in a loop halved the
    /// throughput of writes, because each view causes a flush.
    #[tokio::test]
    async fn concurrent_digests_share_one_view_of_the_state() {
        static VIEWS: AtomicUsize = AtomicUsize::new(0);
        let first_view = Arc::new(Barrier::new(2));
        let barrier = first_view.clone();
        let digests = OnDemand::new("test", move || {
            if VIEWS.fetch_add(1, Ordering::Relaxed) == 0 {
                barrier.wait();
            }
            digest(&MemStore::new())
        });
        let first = digests.clone().request();
        while VIEWS.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
        let later: Vec<_> = (0..10).map(|_| digests.clone().request()).collect();
        first_view.wait();
        for request in later.into_iter().chain([first]) {
            let digest = timeout(Duration::from_secs(20), request).await.expect("it ends").expect("no panic");
            assert!(digest.expect("a state in memory can be read").starts_with("0:"));
        }
        assert_eq!(VIEWS.load(Ordering::Relaxed), 2);
    }
}
