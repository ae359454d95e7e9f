//! Continuous backup to object storage, and point-in-time recovery.
//!
//! The state machine is deterministic and log entries are timestamped, so a base backup plus the
//! log after it can reproduce the state at any later entry. An archive has three kinds of objects
//! per shard:
//!
//! ```text
//! CLUSTER-ID/SHARD/base/   ●                    ●              ●           backups
//! CLUSTER-ID/SHARD/log/     ├──┼──┼──┼──┼──┼──┼──┼──┤   gap   ├──┼──┼──┤    segments of the log
//! CLUSTER-ID/SHARD/end/                                                 ◆  no later writes by then
//! ```
//!
//! Each segment records the entry that precedes it. If the servers' log doesn't contain that entry,
//! the archiver starts a new *timeline* with a fresh base backup, so divergent histories are never
//! spliced together.
//!
//! Objects are immutable, and their names encode their log range, timestamps, size, checksum and
//! encryption recipients. A listing is therefore enough to plan restores and retention, even
//! without a private key, and a plain file copy of an archive is itself a valid archive.
//!
//! - [`pontoon_archive_rules`] contains the formats and policies.
//! - [`store`] abstracts over S3 buckets and local directories.
//! - [`compression`] and the optional [`encryption`] transform objects before they are stored.
//! - [`archive`] reads and verifies one shard's objects, and [`archiver`] writes them.
//! - [`selection`] restores shards to a point in time.
//! - [`history`], [`undo`] and [`verify`] implement the commands of the same names.

#![warn(missing_docs, clippy::missing_errors_doc)]

// Each module uses only those above it. `tidy` checks that.
pub mod store;

pub mod compression;

pub mod encryption;

pub mod args;

pub mod archive;

pub mod archiver;

mod restore;

pub mod selection;

pub mod history;

pub mod undo;

pub mod verify;
