//! The subcommands of `pontoon`, except for `bench`, `cli`, `up`, and the commands implemented in
//! the `migrate` and `archive` crates.

mod admin_client;
pub mod archive;
pub mod backup;
mod backup_series;
pub mod bootstrap;
pub mod cert;
pub mod client;
mod confirmation;
pub mod containers;
pub mod diagnosis;
pub mod drain;
mod examination;
pub mod meet;
pub mod metadata;
pub mod mismatch;
pub mod pins;
pub mod proxy;
pub mod recover;
pub mod reference;
pub mod remove_server;
pub mod restore;
mod restored_users;
pub mod serve;
pub mod settings;
pub mod shard_backups;
mod source;
pub mod split;
pub mod status;
pub mod transfer_leader;
pub mod upgrade;
pub mod verify;
pub mod wait;
