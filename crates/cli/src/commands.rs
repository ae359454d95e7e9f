//! The subcommands of `pontoon`, except for `bench`, `up` and those of the crate `migrate`.

pub mod backup;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod containers;
pub mod diagnosis;
pub mod folders;
pub mod proxy;
pub mod reference;
pub mod serve;
pub mod status;
