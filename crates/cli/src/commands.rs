//! The subcommands of `pontoon`, except for `bench` and `up`.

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
