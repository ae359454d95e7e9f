//! Persistent storage: the Raft log, each group's state, and the data directory that holds them.
//!
//! This crate does file I/O and runs background threads, but has no networking. Its modules can be
//! used independently:
//!
//! - [`directory`] locks the data directory and checks that it belongs to this server.
//! - [`log`] stores the Raft log for all groups. A write is durable here before it is acknowledged.
//! - [`state`] stores a group's state in an LSM tree. The Raft log doubles as the tree's
//!   write-ahead log, so it can only be trimmed up to the last flushed entry.
//! - [`backup`] reads and verifies backup files.
//! - [`new_cluster`] bootstraps a cluster from a backup or from a [stopped] server's directory.
//!
//! After a crash, a group reopens its state as of the last flush and replays the rest of the log:
//!
//! ```text
//!            trimmed          durable state           last entry
//! log           └───────────────────┼──────────────────────┘
//! state  ───────────────────────────┘ └── replayed ──► applied again
//! ```
//!
//! All stored data is checksummed and versioned. Opening a corrupt file returns an error that names
//! the file and leaves the disk untouched. After a failed write or sync, all further writes are
//! refused. The file formats are specified in `docs/internals/formats.md`.

#![warn(missing_docs, clippy::missing_errors_doc)]

use std::any::Any;

pub mod backup;
pub mod directory;
mod disk;
mod disk_watch;
pub mod log;
pub mod new_cluster;
mod read_pool;
pub mod state;
pub mod stopped;

pub use directory::{
    BacklogFile, DataDirectory, DirectoryError, DirectoryWatch, Owner, Progress, ProgressFile, RunMark,
    SupersededMark,
};
pub use disk::{UnsupportedVersion, has_run_out};
pub use disk_watch::DiskWatch;
pub use log::{Log, LogOptions, RestoredLog, WriteError};
pub use state::{StateOptions, StateStore};
pub use stopped::StoppedServer;

/// Recovery advice appended to every error message about corruption.
pub const AFTER_CORRUPTION: &str = "Recover the exact files from this disk (never an older copy), or \
     rebuild this server from another server or a backup: see docs/operations/corrupt-files.md";

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let message =
        panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    message.unwrap_or("a panic without a message")
}
