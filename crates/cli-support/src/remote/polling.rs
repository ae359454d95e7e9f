//! Polls a cluster until a condition holds.

use std::{
    thread,
    time::{Duration, Instant},
};

use super::connection::DEAD_AFTER;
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
            Err(Unmet::Unanswered(_)) if !shown.is_empty() && Instant::now() + DEAD_AFTER >= deadline => {
                shown.clone()
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_error_does_not_hide_the_current_one() {
        let errors = ["connection refused", "wrong password"];
        let mut left = errors.into_iter();
        let mut shown = Vec::new();
        let check = || left.next().map_or(Ok(()), |error| Err(Unmet::Unanswered(Failure::new(error))));
        let deadline = Instant::now() + Duration::from_secs(600);
        wait_until(deadline, |reason| shown.push(reason.to_string()), check).unwrap();
        assert_eq!(shown, errors);
    }
}
