//! Data moves between Pontoon and real servers of Redis and Valkey, without a difference.

#![allow(clippy::print_stderr, reason = "prints a table")]

mod compare;
mod data;
mod encode;
mod export;
mod import_files;
mod import_link;
mod round_trip;
mod server;

use std::process::Command;

use crate::support::Cluster;

/// The exit code of a command, and all that it has printed.
#[derive(Debug)]
struct Ended {
    code: i32,
    text: String,
}

impl Ended {
    /// Asserts the exit code, and that the output has all these parts.
    #[track_caller]
    fn expect(&self, code: i32, parts: &[&str]) -> &Ended {
        let has_parts = parts.iter().all(|part| self.text.contains(part));
        assert!(
            self.code == code && has_parts,
            "not {code} with {parts:?}, but {}:\n{}",
            self.code,
            self.text
        );
        self
    }
}

fn command(cluster: &Cluster, args: &[&str]) -> Command {
    cluster.watchdog.reset();
    let mut command = Command::new(env!("CARGO_BIN_EXE_pontoon"));
    command.args(args).args(["--servers", &cluster.addresses().join(",")]).current_dir(cluster.folder.path());
    command
}

fn pontoon(cluster: &Cluster, args: &[&str]) -> Ended {
    let output = command(cluster, args).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    Ended { code: output.status.code().unwrap_or(-1), text }
}

/// Starts a cluster whose requests wait on a busy machine, instead of failing.
fn start_cluster() -> Cluster {
    Cluster::start(1, &["--request-timeout", "30s"])
}
