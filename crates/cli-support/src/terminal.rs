//! Terminal input and output: messages, exit codes, progress bars, and numbers with units.

pub mod failure;
pub mod output;
pub mod progress;
pub mod units;
