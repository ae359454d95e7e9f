//! The `os` library. As in Redis, it provides only `clock`.

use super::Functions;
use crate::engine::{Frame, Returned};

pub(super) const FUNCTIONS: &Functions = &[("clock", clock)];

/// Script cost that takes about a second: see [`Bounds::cost_max`](crate::Bounds::cost_max).
const COST_PER_SECOND: f64 = 100_000_000.0;

/// Estimates the script's running time in seconds. The estimate is derived from the script cost
/// rather than a clock, so that all replicas agree on it.
fn clock(frame: &mut Frame<'_>) -> Returned {
    frame.push_number(frame.run.cost_so_far() as f64 / COST_PER_SECOND)?;
    Ok(1)
}
