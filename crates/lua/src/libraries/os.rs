//! The library `os`. As in Redis, it has only `clock`.

use super::Functions;
use crate::engine::{Frame, Returned};

pub(super) const FUNCTIONS: &Functions = &[("clock", clock)];

/// Script cost that takes about a second: see [`Bounds::cost_max`](crate::Bounds::cost_max).
const COST_PER_SECOND: f64 = 100_000_000.0;

/// Estimates the seconds that the script has computed. All replicas must get the same number, so it
/// comes from the script cost instead of a clock.
fn clock(frame: &mut Frame<'_>) -> Returned {
    frame.push_number(frame.run.cost_so_far() as f64 / COST_PER_SECOND);
    Ok(1)
}
