//! The crate's integration tests, with a module for each subject.

mod checker;
mod generator;
mod porcupine;
