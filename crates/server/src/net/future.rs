//! Small future combinators.

use std::future::pending;

/// Waits for a future, or forever if there's none.
pub(crate) async fn wait<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}
