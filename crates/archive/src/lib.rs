//! Continuous backup to object storage, and point-in-time recovery.
//!
//! The state machine is deterministic, and each log entry carries its time. So a backup plus the
//! later entries is the state at any entry. An archive has these objects for each shard:
//!
//! ```text
//! CLUSTER-ID/SHARD/base/   ●                    ●              ●           backups
//! CLUSTER-ID/SHARD/log/     ├──┼──┼──┼──┼──┼──┼──┼──┤   gap   ├──┼──┼──┤    segments of the log
//! CLUSTER-ID/SHARD/end/                                                 ◆  no later writes by then
//! ```
//!
//! Each segment names the entry that it continues. If the servers' log doesn't have that entry, the
//! archiver begins a new *timeline* with a base. So two histories are never joined.
//!
//! Objects are only created and deleted, never replaced. The name of an object has its entries,
//! their times, its size, its checksum and its recipients. So a listing is enough for all
//! decisions, also without a private key, and a plain copy of an archive is an archive.
//!
//! - [`rules`] has all decisions and formats, without I/O. The simulator runs them, too.
//! - [`store`] is a bucket or a directory. Segments get [`compression`]. [`encryption`] is
//!   optional.
//! - [`archive`] reads and checks the objects of one shard.
//! - [`archiver`] is a client of the cluster that writes them.
//! - `restore`, [`history`] and [`verify`] are the commands that read them. A [`selection`] is the
//!   shards that a restore needs.

// Each module uses only those above it. `tidy` checks that.
pub mod rules;

pub mod store;

pub mod compression;

pub mod encryption;

pub mod args;

pub mod archive;

pub mod archiver;

mod restore;

pub mod selection;

pub mod history;

pub mod verify;
