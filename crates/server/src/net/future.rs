//! Small future combinators.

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

/// Polls a future once, even if the task has used up its budget. `None`: it isn't ready.
pub(crate) async fn if_ready<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(unconstrained(future));
    match poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}
