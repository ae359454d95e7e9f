//! Bytes on disk: the Raft log, the state of each group, and the data directory that holds them.
//!
//! This crate has files and threads, but no sockets. You can use each part by itself:
//!
//! - [`directory`]: the data directory. It belongs to one server of one cluster, and one process at
//!   a time can use it.
//! - [`log`]: the Raft log of all groups. A write is durable here before it's acknowledged.
//! - [`state`]: the state of a group, in an LSM tree. The Raft log is the tree's write-ahead log,
//!   so the log is trimmed only up to the last entry that is durable in the tree.
//! - [`backup`]: files with a copy of a state. [`new_cluster`] begins a cluster with a backup, or
//!   with the directory of a [stopped] server.
//!
//! After a crash, a group restarts with the state of the last flush, and applies the later entries
//! of the log again:
//!
//! ```text
//!            trimmed          durable state           last entry
//! log           └───────────────────┼──────────────────────┘
//! state  ───────────────────────────┘ └── replayed ──► applied again
//! ```
//!
//! Everything on disk has a checksum and a format version. If a file is corrupt, opening it changes
//! nothing on disk, and returns an error that names the file. After a failed write or sync, nothing
//! more is written. `docs/formats.md`, "Data directory, log and state store", describes the bytes.

#![warn(clippy::missing_errors_doc)]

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

pub use directory::{DataDirectory, DirectoryError, DirectoryWatch, Owner, Progress, ProgressFile, RunMark};
pub use disk::has_run_out;
pub use disk_watch::DiskWatch;
pub use log::{Log, LogOptions, RestoredLog, WriteError};
pub use read_pool::{PARALLEL_READS_MAX, read_in_parallel};
pub use state::{StateOptions, StateStore};
pub use stopped::StoppedServer;

/// Advice for the operator, at the end of each message about corruption.
pub const AFTER_CORRUPTION: &str = "Bring back the same bytes from this disk (never an older copy), or \
     leave this server off and continue with the others: see docs/operations/corrupt-files.md";

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let message =
        panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    message.unwrap_or("a panic without a message")
}
