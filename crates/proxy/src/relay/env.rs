//! The environment in which a relay takes a step.

use std::time::Duration;

use crate::Router;

/// The current time and the router, borrowed for one step of a relay.
pub(crate) struct Env<'a> {
    pub(crate) now: Duration,
    pub(crate) router: &'a mut Router,
}
