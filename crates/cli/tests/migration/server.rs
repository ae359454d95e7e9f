//! Redis and Valkey processes.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use pontoon_resp::Reply;
use pontoon_watchdog::tools;
use tempfile::TempDir;

use crate::support::{Connection, Process, eventually, free_port};

/// A product to import from and export to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Program {
    Redis70,
    Redis88,
    Valkey9,
}

impl Program {
    /// The product's name in `pontoon export --for`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Program::Redis70 => "redis-7.0",
            Program::Redis88 => "redis-8.8",
            Program::Valkey9 => "valkey-9",
        }
    }

    /// Starts a server, optionally from an RDB file. Returns `None` if the test is skipped (see
    /// [`tools`]).
    pub(crate) fn start(self, file: Option<&Path>) -> Option<Server> {
        let path = match self {
            Program::Redis70 => tools::redis_7_server(),
            Program::Redis88 => tools::redis_server(),
            Program::Valkey9 => tools::valkey_server(),
        }?;
        let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
        if let Some(file) = file {
            fs::copy(file, directory.path().join("dump.rdb")).unwrap();
        }
        let process = Process::spawn(
            Command::new(path)
                .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--logfile", "log"])
                .args(["--sanitize-dump-payload", "yes", "--repl-diskless-sync-delay", "0"])
                .current_dir(directory.path())
                .stdout(Stdio::null()),
        );
        let mut server = Server { process, port, directory };
        let has_loaded = eventually(|| match server.process.try_wait() {
            Some(_) => Some(false),
            None => (Connection::open(port).ok()?.try_call(&["PING"])? == Reply::Status("PONG".into()))
                .then_some(true),
        });
        let log = fs::read_to_string(server.directory.path().join("log")).unwrap_or_default();
        assert_eq!(has_loaded, Some(true), "{self:?} doesn't start:\n{log}");
        Some(server)
    }
}

/// A running server. Dropping it kills the process.
pub(crate) struct Server {
    process: Process,
    pub(crate) port: u16,
    directory: TempDir,
}

impl Server {
    pub(crate) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    pub(crate) fn connect(&self) -> Connection {
        Connection::open(self.port).unwrap()
    }

    /// Writes an RDB file, and returns its path.
    pub(crate) fn save(&self) -> PathBuf {
        assert_eq!(self.connect().call(&["SAVE"]), Reply::Ok);
        self.directory.path().join("dump.rdb")
    }
}
