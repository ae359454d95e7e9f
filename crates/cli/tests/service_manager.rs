//! Messages to the service manager that started the server, such as systemd.

use std::{os::unix::net::UnixDatagram, process::Stdio, time::Duration};

use nix::sys::signal::Signal;
use pontoon_watchdog::Watchdog;

use crate::support::{Connection, Process, free_port, pontoon};

#[test]
fn the_service_manager_is_told_whether_the_server_is_working() {
    let _watchdog = Watchdog::start();
    let directory = tempfile::tempdir().unwrap();
    let socket = UnixDatagram::bind(directory.path().join("notify")).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let receive = || {
        let mut message = [0; 64];
        let length = socket.recv(&mut message).expect("the server sends a message");
        String::from_utf8_lossy(&message[..length]).trim_end().to_string()
    };
    let port = free_port();
    let mut server = Process::spawn(
        pontoon(&["serve", "--stop-on-stdin-eof", "--data", directory.path().join("data").to_str().unwrap()])
            .args(["--listen", &format!("127.0.0.1:{port}")])
            .args(["--peer-listen", &format!("127.0.0.1:{}", free_port()), "--drain-time", "1s"])
            .env("NOTIFY_SOCKET", directory.path().join("notify"))
            .env("WATCHDOG_USEC", "3000000")
            .stdin(Stdio::piped())
            .stderr(Stdio::null()),
    );

    assert_eq!(receive(), "READY=1");
    Connection::open(port).expect("a ready server accepts clients");
    assert_eq!(receive(), "WATCHDOG=1");
    server.signal(Signal::SIGTERM);
    let last = std::iter::repeat_with(receive).find(|message| message != "WATCHDOG=1");
    assert_eq!(last.as_deref(), Some("STOPPING=1"));
    assert_eq!(receive(), "EXTEND_TIMEOUT_USEC=61000000", "the time to drain comes on top");
    assert!(server.wait().success());
}
