//! The subcommands of `pontoon`, except for `bench`, `cli`, `up`, and the commands implemented in
//! the `migrate` and `archive` crates.

pub mod archive;
pub mod backup;
mod backup_series;
pub mod cert;
pub mod client;
pub mod cluster;
pub mod containers;
pub mod diagnosis;
pub mod directories;
mod examination;
pub mod meet;
pub mod metadata;
pub mod mismatch;
pub mod pins;
pub mod proxy;
pub mod recover;
pub mod reference;
mod restored_users;
pub mod serve;
pub mod settings;
pub mod shard_backups;
pub mod split;
pub mod status;
pub mod upgrade;
pub mod wait;
