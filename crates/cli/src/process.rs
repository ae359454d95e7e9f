//! This process: its memory, threads, signals and logs, and its service manager.

pub mod allocator;
pub mod logging;
pub mod open_files;
pub mod service_manager;
pub mod signals;
pub mod threads;
