//! The servers under test, each a child process.

mod etcd;
mod pontoon;
mod process;
mod redis;

pub use etcd::FLAGS as ETCD_FLAGS;
pub use process::command;
pub use redis::FLAGS as REDIS_FLAGS;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use process::{Process, free_port};
use tempfile::TempDir;

use crate::{
    args::SystemName,
    document::root,
    load::{Load, Outcome, etcd as grpc, resp},
};

/// How long a server may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// A running system. Its servers end when it's dropped.
#[derive(Debug)]
pub struct System {
    pub name: SystemName,
    /// Addresses for clients, the leader's first. Connections are spread over them in this order.
    servers: Vec<String>,
    processes: Vec<Process>,
    /// The binary with the load generator.
    pontoon: PathBuf,
}

impl System {
    /// Starts the servers and waits until they answer.
    pub fn start(name: SystemName, dir: &Path, pontoon: &Path) -> Result<System> {
        let (servers, processes) = match name {
            SystemName::Pontoon => pontoon::start(pontoon, dir)?,
            SystemName::Etcd => etcd::start(dir)?,
            SystemName::Redis => redis::start(dir)?,
        };
        Ok(System { name, servers, processes, pontoon: pontoon.to_path_buf() })
    }

    pub fn load_keys(&self, load: Load) -> Result<()> {
        match self.name {
            SystemName::Etcd => grpc::load_keys(&self.servers, load),
            _ => resp::measure(&self.pontoon, &self.servers, load, true).map(drop),
        }
    }

    /// Runs one measurement. Fails if a server has ended.
    pub fn measure(&mut self, load: Load) -> Result<Outcome> {
        let outcome = match self.name {
            SystemName::Etcd => grpc::measure(&self.servers, load),
            _ => resp::measure(&self.pontoon, &self.servers, load, false),
        };
        self.processes.iter_mut().try_for_each(Process::check)?;
        outcome
    }
}

/// Creates the folder for the servers' data. It's removed at the end.
pub fn data_folder() -> Result<TempDir> {
    let target = root().join("bench/compare/target");
    fs::create_dir_all(&target)?;
    if statfs(&target)?.filesystem_type() == TMPFS_MAGIC {
        bail!("{} is in memory, where an fsync costs nothing: use a real disk", target.display());
    }
    Ok(tempfile::Builder::new().prefix("data-").tempdir_in(target)?)
}

/// Builds the binary under test.
pub fn build_pontoon() -> Result<PathBuf> {
    let mut build = Command::new("cargo");
    build.current_dir(root()).args(["build", "--profile", "dist", "--locked", "-p", "pontoon-cli"]);
    if !build.status().context("cannot run cargo")?.success() {
        bail!("Pontoon does not build");
    }
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from);
    Ok(target.join("dist/pontoon"))
}

/// Polls until there is a result, for [`READY_TIMEOUT`] at most.
pub fn wait_for<T>(name: &str, mut poll: impl FnMut() -> Option<T>) -> Result<T> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        if let Some(found) = poll() {
            return Ok(found);
        }
        if Instant::now() > deadline {
            bail!("no sign of {name} within {} s", READY_TIMEOUT.as_secs());
        }
        thread::sleep(Duration::from_millis(20));
    }
}
