//! The crate's integration tests, with a module for each subject.

mod dependencies;
mod error_codes;
mod files;
mod layers;
mod levels;
mod modules;
mod targets;
