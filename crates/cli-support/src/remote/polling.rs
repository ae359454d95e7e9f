//! Polls a cluster until a condition holds.

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::terminal::failure::Failure;

/// Pause between two checks.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The reason why a check hasn't passed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unmet {
    /// The condition doesn't hold yet.
    #[error("{0}")]
    Because(String),
    /// No server has answered, but one may do so later.
    #[error("{0}")]
    Unanswered(Failure),
    /// Waiting won't help.
    #[error("{0}")]
    Permanent(Failure),
}

/// Repeats a check until it passes, and gives each new reason for waiting to `show`.
///
/// # Errors
///
/// [`Unmet::Permanent`] at once, or the last reason after the deadline.
pub fn wait_until<T>(
    deadline: Instant,
    mut show: impl FnMut(&str),
    mut check: impl FnMut() -> Result<T, Unmet>,
) -> Result<T, Unmet> {
    let mut shown = String::new();
    loop {
        let reason = match check() {
            result @ (Ok(_) | Err(Unmet::Permanent(_))) => return result,
            // Close to the deadline, a call fails for lack of time. The earlier reason says more.
            Err(Unmet::Unanswered(_)) if !shown.is_empty() => shown.clone(),
            Err(unmet) => unmet.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(Unmet::Because(reason));
        }
        if reason != shown {
            show(&reason);
            shown = reason;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

impl Unmet {
    /// Converts to a failure. A permanent failure is returned unchanged, and `explain` supplies the
    /// message for any other reason.
    pub fn into_failure(self, explain: impl FnOnce(Unmet) -> String) -> Failure {
        match self {
            Unmet::Permanent(failure) => failure,
            reason => Failure::new(explain(reason)),
        }
    }
}

impl From<Failure> for Unmet {
    fn from(failure: Failure) -> Unmet {
        Unmet::Permanent(failure)
    }
}
