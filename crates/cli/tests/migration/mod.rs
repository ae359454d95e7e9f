//! Data moves unchanged between Pontoon and real Redis and Valkey servers.

#![allow(clippy::print_stderr, reason = "prints a table")]

mod bloom;
mod compare;
mod copy;
mod cutover;
mod data;
mod encode;
mod export;
mod import_databases;
mod import_files;
mod import_link;
mod import_scan;
mod indexes;
mod losses;
mod modules;
mod round_trip;
mod server;
mod timers;
mod users;
mod versions;

use std::process::Command;

use crate::support::{Cluster, Ended};

fn command(cluster: &Cluster, args: &[&str]) -> Command {
    cluster.watchdog.reset();
    let mut command = crate::support::pontoon(args);
    command.args(["--servers", &cluster.addresses().join(",")]).current_dir(cluster.directory.path());
    command
}

fn pontoon(cluster: &Cluster, args: &[&str]) -> Ended {
    Ended::of(&mut command(cluster, args))
}

fn start_cluster() -> Cluster {
    Cluster::start(1, &[])
}
