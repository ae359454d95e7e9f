//! Ways to await a future.

use std::{
    future::{pending, poll_fn},
    pin::pin,
    task::Poll,
};

use tokio::task::unconstrained;

/// Waits for a future, or forever if there's none.
pub(crate) async fn wait<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}

/// Returns the future's result if it's ready now.
pub(crate) async fn now_or_never<F: Future>(future: F) -> Option<F::Output> {
    // Without `unconstrained`, tokio could make a busy task wait although the future is ready.
    let mut future = pin!(unconstrained(future));
    poll_fn(|context| {
        Poll::Ready(match future.as_mut().poll(context) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        })
    })
    .await
}
