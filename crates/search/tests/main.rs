//! Integration tests.

mod aggregate;
mod language;
mod memory;
mod planner;
mod results;
mod vectors;
