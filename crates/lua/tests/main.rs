//! The crate's integration tests, with a module for each subject.

mod common;
mod functions;
mod hostile;
mod redis_server;
mod same_result;
mod scripts;
