//! The availability of a slot range over the course of an outage.

use std::{mem, time::Duration};

use crate::timing::{DOWN_AFTER, GRACE};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Availability {
    Up,
    /// `since` is when the router noticed the outage, because the proxy itself may have stalled.
    Down {
        since: Duration,
    },
    /// The outage has lasted for the request timeout.
    Dead,
}

impl Availability {
    /// Returns whether the stage has changed. Without a `timeout`, no slot is ever dead.
    pub(crate) fn update(&mut self, served_at: Duration, timeout: Option<Duration>, now: Duration) -> bool {
        let rest = timeout.map(|timeout| timeout.saturating_sub(DOWN_AFTER).max(GRACE));
        let next = match *self {
            _ if now < served_at + DOWN_AFTER => Availability::Up,
            Availability::Up => Availability::Down { since: now },
            Availability::Down { since } if rest.is_some_and(|rest| since + rest <= now) => {
                Availability::Dead
            }
            stage => stage,
        };
        mem::replace(self, next) != next
    }
}
