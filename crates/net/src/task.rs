//! Helpers that keep each wakeup of a connection's task cheap.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Poll, Wake, Waker},
};

use tokio::task::unconstrained;

/// The waker for a task's rare events, such as eviction or shutdown.
///
/// Polling each of their futures for every request would cost a lock and a cache miss apiece. The
/// task polls them with this waker instead, and only after it has been raised.
#[derive(Debug, Default)]
pub struct Interrupt {
    is_raised: AtomicBool,
    task: OnceLock<Waker>,
}

impl Interrupt {
    /// Makes this interrupt wake the current task from now on, and raises it once.
    ///
    /// # Panics
    ///
    /// Panics if it's called twice.
    pub async fn attach(&self) {
        let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        self.task.set(waker).expect("an interrupt belongs to one task");
        self.is_raised.store(true, Ordering::Release);
    }

    /// Whether the waker has been called since the last [`take`](Self::take).
    #[inline]
    pub fn is_raised(&self) -> bool {
        self.is_raised.load(Ordering::Relaxed)
    }

    /// Waits until the interrupt is raised. Only the [attached](Self::attach) task may call this.
    pub fn raised(&self) -> impl Future<Output = ()> {
        poll_fn(|_| if self.is_raised() { Poll::Ready(()) } else { Poll::Pending })
    }

    /// Clears the interrupt, and returns whether it was raised.
    #[inline]
    pub fn take(&self) -> bool {
        self.is_raised() && self.is_raised.swap(false, Ordering::Acquire)
    }
}

impl Wake for Interrupt {
    fn wake(self: Arc<Interrupt>) {
        self.is_raised.store(true, Ordering::Release);
        self.task.get().inspect(|task| task.wake_by_ref());
    }
}

/// Polls a future once, even if the task has used up its budget. Returns `None` if it isn't ready.
pub async fn if_ready<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(unconstrained(future));
    match poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}
