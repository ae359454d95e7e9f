//! Input and output for people: messages, exit codes, and numbers with units.

pub mod failure;
pub mod output;
pub mod units;
