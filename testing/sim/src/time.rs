//! Times are in microseconds from the start of a run.

pub const MS: u64 = 1_000;

pub const SECOND: u64 = 1_000_000;
