//! Process-wide concerns: the allocator, threads, signals, panics, logs and the service manager.

pub mod address_space;
pub mod allocator;
pub mod logging;
pub mod open_files;
pub mod panics;
pub mod service_manager;
pub mod signals;
pub mod threads;
