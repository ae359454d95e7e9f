//! Servers that can't write their logs.

use std::{
    fs::File,
    io::{ErrorKind, Write},
    process::Stdio,
};

use nix::{
    fcntl::{FcntlArg, OFlag, fcntl},
    sys::signal::Signal,
};
use pontoon_resp::Reply;
use pontoon_watchdog::Watchdog;

use crate::support::{Connection, Ended, Process, eventually, free_port, pontoon};

/// Starts a server with this stderr, writes data and stops the server.
fn assert_works(stderr: impl Into<Stdio>) {
    let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
    let (data, _watchdog) = (directory.path().join("data"), Watchdog::start());
    let mut server = Process::spawn(
        pontoon(&["serve", "--stop-on-stdin-eof", "--log-level", "trace", "--data", data.to_str().unwrap()])
            .args(["--listen", &format!("127.0.0.1:{port}")])
            .stdin(Stdio::piped())
            .stderr(stderr),
    );
    let mut client = eventually(|| Connection::open(port).ok()).expect("the server accepts");
    assert_eq!(client.call(&["PING"]), Reply::Status("PONG".into()));
    for _ in 0..50 {
        assert_eq!(client.call(&["SET", "k", "v"]), Reply::Ok);
    }
    server.signal(Signal::SIGTERM);
    let status = eventually(|| server.try_wait()).expect("the server stops");
    assert_eq!(status.code(), Some(0));
}

#[test]
fn a_server_works_when_its_log_cannot_be_written() {
    assert_works(File::options().write(true).open("/dev/full").unwrap());
}

#[test]
fn a_server_works_when_nothing_reads_its_log() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert_works(writer);
}

#[test]
fn a_server_works_while_its_log_reader_is_stalled() {
    let (_reader, mut writer) = std::io::pipe().unwrap();
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).unwrap();
    let full = loop {
        if let Err(error) = writer.write(&[b'\n'; 4096]) {
            break error;
        }
    };
    assert_eq!(full.kind(), ErrorKind::WouldBlock);
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::empty())).unwrap();
    assert_works(writer);
}

#[test]
fn a_json_log_has_one_object_per_line() {
    let (directory, taken) =
        (tempfile::tempdir().unwrap(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let (data, admin) = (directory.path().to_str().unwrap(), taken.local_addr().unwrap().to_string());
    let serve = ["serve", "--log-format", "json", "--data", data, "--listen", "127.0.0.1:0"];
    let ended = Ended::of(pontoon(&serve).args(["--admin-listen", &admin]));
    let text = &ended.expect(75, &[]).stderr;
    let lines: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}"))).collect();
    let last = lines.last().expect("the reason of the failure");
    assert_eq!(last["level"], "ERROR");
    assert!(last["message"].as_str().unwrap().contains("choose another --admin-listen address"), "{last}");
}
