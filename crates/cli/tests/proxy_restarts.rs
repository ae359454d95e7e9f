//! A proxy that is replaced while a client sends long pipelines.

use std::{
    fs,
    net::TcpListener,
    os::{
        fd::OwnedFd,
        unix::{fs::PermissionsExt, net::UnixStream},
    },
    process::{Command, Stdio},
};

use nix::sys::signal::Signal;
use pontoon_resp::Reply;

use crate::support::{Cluster, Connection, Process, bulk, free_port, proxy::Proxy, run};

/// Stops a proxy in the middle of a pipeline. Returns a client that connected afterward.
fn stop_amid_pipeline(proxy: &mut Process, mut client: Connection, port: u16) -> Connection {
    const WRITES: usize = 3_000;
    client.send("INCR n\r\n".repeat(WRITES).as_bytes()).unwrap();
    proxy.signal(Signal::SIGTERM);
    assert_eq!(std::iter::from_fn(|| client.receive()).count(), WRITES);
    assert!(proxy.wait().success());
    Connection::open(port).expect("the port stays open")
}

#[test]
fn a_service_manager_socket_outlives_the_proxy() {
    let cluster = Cluster::start(1, &[]);
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = socket.local_addr().unwrap().port();
    let start = || {
        Process::spawn(
            Command::new("sh")
                .args(["-c", r#"LISTEN_PID=$$ LISTEN_FDS=1 exec "$0" "$@" 3<&0 </dev/null"#])
                .args([env!("CARGO_BIN_EXE_pontoon"), "proxy", "--log-level", "off"])
                .args(["--request-timeout", "60s", "--servers", &cluster.address(1)])
                .stdin(OwnedFd::from(socket.try_clone().unwrap()))
                .stdout(Stdio::null()),
        )
    };
    let (mut client, mut old) = (Connection::open(port).unwrap(), start());
    assert_eq!(client.ask("SET n 0"), Reply::Ok);
    let mut waiting = stop_amid_pipeline(&mut old, client, port);
    let _new = start();
    assert_eq!(waiting.ask("GET n"), bulk("3000"));
}

#[test]
fn a_new_proxy_starts_alongside_the_old_one() {
    let cluster = Cluster::start(1, &[]);
    let [listen, admin] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let start = || Proxy::start(&cluster, &["--reuse-port", "--listen", &listen, "--admin-listen", &admin]);
    let mut old = start();
    let mut client = old.connect();
    assert_eq!(client.ask("SET n 0"), Reply::Ok);
    let new = start();
    assert_eq!(stop_amid_pipeline(&mut old.process, client, new.port()).ask("GET n"), bulk("3000"));
}

#[test]
fn a_new_proxy_takes_over_a_unix_socket() {
    let cluster = Cluster::start(1, &[]);
    let path = cluster.path("proxy.sock").display().to_string();
    let [mut old, new] = [(); 2].map(|()| Proxy::start(&cluster, &["--reuse-port", "--listen", &path]));
    assert!(old.stop().success());
    assert_eq!(new.address, path);
    UnixStream::connect(path).expect("the new proxy listens");
}

#[test]
fn a_unix_socket_is_closed_to_other_users_by_default() {
    let cluster = Cluster::stopped(1, 1, &[]);
    let path = cluster.path("proxy.sock").display().to_string();
    for (flags, mode) in [(&[][..], 0o660), (&["--socket-mode", "666", "--reuse-port"], 0o666)] {
        let _proxy = Proxy::start(&cluster, &[&["--listen", &path], flags].concat());
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, mode);
    }
    for mode in ["888", "1777", "rw", ""] {
        run(&["proxy", "--listen", &path, "--socket-mode", mode]).expect(1, &["octal"]);
    }
}
