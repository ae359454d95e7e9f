//! Input and output for people: messages, exit codes, progress, and numbers with units.

pub mod failure;
pub mod output;
pub mod progress;
pub mod units;
