//! Integration tests.

mod aggregate;
mod language;
mod memory;
mod mutations;
mod planner;
mod results;
