//! Servers with a low limit on open files or address space.

use std::process::{Command, Stdio};

use pontoon_resp::Reply;
use pontoon_watchdog::Watchdog;

use crate::support::{Connection, Process, bulk, eventually, free_port};

/// A server, started by a shell that sets the limits.
struct Limited {
    _process: Process,
    port: u16,
    _directory: tempfile::TempDir,
    _watchdog: Watchdog,
}

impl Limited {
    fn start(limits: &str, connections_max: &str) -> Limited {
        let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
        let process = Process::spawn(
            Command::new("sh")
                .args(["-c", &format!("{limits}; exec \"$@\""), "sh", env!("CARGO_BIN_EXE_pontoon"), "serve"])
                .args(["--stop-on-stdin-eof", "--data", directory.path().join("data").to_str().unwrap()])
                .args(["--listen", &format!("127.0.0.1:{port}"), "--connections-max", connections_max])
                .args(["--snapshot-log-bytes", "64KiB", "--memory-bytes", "256MiB"])
                .stdin(Stdio::piped())
                .stderr(Stdio::null()),
        );
        Limited { _process: process, port, _directory: directory, _watchdog: Watchdog::start() }
    }

    fn connect(&self) -> Connection {
        eventually(|| Connection::open(self.port).ok()).expect("the server accepts")
    }
}

/// Connects until the server refuses, then writes enough for many log files.
fn assert_works_with(server: &Limited, connections_max: usize) {
    let mut writer = server.connect();
    let setting = writer.call(&["CONFIG", "GET", "maxclients"]);
    assert_eq!(setting, Reply::Array(vec![bulk("maxclients"), bulk(&connections_max.to_string())]));
    let mut idle = Vec::new();
    loop {
        let mut next = server.connect();
        match next.call(&["PING"]) {
            Reply::Status(_) => idle.push(next),
            refused => break assert_eq!(refused, Reply::Error("ERR max number of clients reached".into())),
        }
    }
    assert_eq!(idle.len() + 1, connections_max);
    let value = "x".repeat(64 << 10);
    for _ in 0..50 {
        assert_eq!(writer.call(&["SET", "k", &value]), Reply::Ok);
    }
}

#[test]
fn the_soft_open_file_limit_is_raised_for_clients() {
    assert_works_with(&Limited::start("ulimit -Sn 100", "150"), 150);
}

#[test]
fn a_low_hard_open_file_limit_lowers_connections_max() {
    assert_works_with(&Limited::start("ulimit -n 400", "10000"), 200);
}

#[test]
fn a_proxy_warns_if_fewer_clients_can_connect() {
    let output = Command::new("sh")
        .args(["-c", "ulimit -n 400; exec \"$@\"", "sh", env!("CARGO_BIN_EXE_pontoon"), "proxy"])
        .args(["--stop-on-stdin-eof", "--listen", "127.0.0.1:0", "--servers", "127.0.0.1:1"])
        .output()
        .unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.contains("fewer clients can connect") && log.contains("connections_max=200"), "{log}");
}

#[test]
#[cfg(target_os = "linux")]
fn a_server_starts_only_with_address_space_for_scripts() {
    let directory = tempfile::tempdir().unwrap();
    let limit = |gib: u64| format!("ulimit -v {}", gib << 20);
    crate::support::Ended::of(
        Command::new("sh")
            .args(["-c", &format!("{}; exec \"$@\"", limit(8)), "sh", env!("CARGO_BIN_EXE_pontoon"), "serve"])
            .args(["--stop-on-stdin-eof", "--memory-bytes", "256MiB", "--data"])
            .arg(directory.path()),
    )
    .expect(1, &["limited to 8 GiB", "up to 41 GiB"]);
    let server = Limited::start(&limit(41), "100");
    for command in ["EVAL", "EVAL_RO"] {
        assert_eq!(server.connect().call(&[command, "return 1", "0"]), Reply::Integer(1));
    }
}
