//! A proxy that other machines share: TLS on its port, and health checks for a load balancer.

use std::{
    fs,
    io::{self, Read, Write},
    net::TcpStream,
    thread,
    time::Duration,
};

use nix::sys::signal::Signal;
use pontoon_net::{admin_port::CONNECTIONS_MAX, tls};
use pontoon_resp::Reply;
use rustls::{ClientConnection, StreamOwned};

use crate::support::{
    Cluster, Ended, free_port, http_get, pontoon, proxy::Proxy, wait_until, write_certificate,
};

type Client = StreamOwned<ClientConnection, TcpStream>;

/// Connects with a self-signed certificate as the CA. With a `key`, the client presents it too.
fn connect(proxy: &Proxy, certificate: &str, key: Option<&str>) -> Client {
    let pem = fs::read(certificate).unwrap();
    let own =
        key.map(|key| (tls::certificates(&pem).unwrap(), tls::private_key(&fs::read(key).unwrap()).unwrap()));
    let config = tls::client_config(tls::trust_store(&pem).unwrap(), own).unwrap();
    let socket = TcpStream::connect(&proxy.address).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    StreamOwned::new(
        ClientConnection::new(config, tls::server_name(&proxy.address).unwrap()).unwrap(),
        socket,
    )
}

fn ask(client: &mut Client, request: &str, expected: &str) -> io::Result<()> {
    client.write_all(format!("{request}\r\n").as_bytes())?;
    let mut reply = vec![0; expected.len()];
    // A slow reader keeps the socket full, so that the end of a long reply stays in the TLS buffer.
    for part in reply.chunks_mut(16 << 10) {
        client.read_exact(part)?;
        thread::sleep(Duration::from_millis(1));
    }
    assert!(reply == expected.as_bytes(), "{request}: {:.80}", String::from_utf8_lossy(&reply));
    Ok(())
}

#[test]
fn a_tls_client_of_the_proxy_survives_a_failover() {
    let mut cluster = Cluster::start(3, &[]);
    let [certificate, key] = write_certificate(&cluster.path(""), "127.0.0.1");
    let mut proxy = Proxy::start(&cluster, &["--listen-cert-file", &certificate, "--listen-key-file", &key]);
    let mut client = connect(&proxy, &certificate, None);
    ask(&mut client, "INCR counter", ":1\r\n").unwrap();
    cluster.kill(cluster.await_leader());
    ask(&mut client, "INCR counter", ":2\r\n").unwrap();

    let value = "v".repeat(100_000);
    assert_eq!(proxy.connect().call(&["SET", "k", &value]), Reply::Ok, "a local client needs no TLS");
    let replies = format!("$100000\r\n{value}\r\n").repeat(80);
    ask(&mut client, &["GET k"; 80].join("\r\n"), &replies).unwrap();

    write_certificate(&cluster.path(""), "127.0.0.1");
    wait_until("the renewal", || ask(&mut connect(&proxy, &certificate, None), "PING", "+PONG\r\n").is_ok());
    ask(&mut client, "INCR counter", ":3\r\n").unwrap();
    assert!(proxy.stop().success());
    assert_eq!(client.read_to_end(&mut Vec::new()).expect("a drain ends TLS cleanly"), 0);
}

#[test]
fn the_proxy_can_require_client_certificates() {
    let (cluster, admin) = (Cluster::start(1, &[]), free_port());
    let [certificate, key] = write_certificate(&cluster.path(""), "127.0.0.1");
    let files = ["--listen-cert-file", &certificate, "--listen-key-file", &key];
    let others = ["--listen-ca-cert-file", &certificate, "--admin-listen", &format!("127.0.0.1:{admin}")];
    let proxy = Proxy::start(&cluster, &[files, others].concat());
    assert!(proxy.connect().error_of("INCR counter").contains("needs TLS"));
    ask(&mut connect(&proxy, &certificate, None), "INCR counter", ":1\r\n").unwrap_err();
    ask(&mut connect(&proxy, &certificate, Some(&key)), "INCR counter", ":1\r\n").unwrap();
    let (_, metrics) = http_get(admin, "/metrics");
    for name in ["\npontoon_certificate_expiry", "\npontoon_client_certificate_expiry"] {
        assert!(metrics.contains(name), "{metrics}");
    }
}

#[test]
fn a_proxy_is_ready_only_while_it_should_get_new_clients() {
    let (mut cluster, admin) = (Cluster::stopped(1, 1, &[]), free_port());
    let proxy =
        Proxy::start(&cluster, &["--drain-time", "10m", "--admin-listen", &format!("127.0.0.1:{admin}")]);
    assert_eq!(["/livez", "/readyz"].map(|path| http_get(admin, path).0), [200, 503]);
    cluster.restart(1);
    wait_until("the proxy is ready", || http_get(admin, "/readyz").0 == 200);
    proxy.process.signal(Signal::SIGTERM);
    wait_until("the proxy leaves", || http_get(admin, "/readyz") == (503, "this proxy is stopping\n".into()));
    assert_eq!(proxy.connect().ask("INCR counter"), Reply::Integer(1));
}

#[test]
fn idle_connections_do_not_fail_a_proxys_health_checks() {
    let (cluster, admin) = (Cluster::stopped(1, 1, &[]), free_port());
    let _proxy = Proxy::start(&cluster, &["--admin-listen", &format!("127.0.0.1:{admin}")]);
    let idle = [(); 2 * CONNECTIONS_MAX].map(|()| TcpStream::connect(("127.0.0.1", admin)).unwrap());
    assert_eq!(http_get(admin, "/livez").0, 200);
    // The check didn't have to wait until the others had timed out.
    let mut newest = idle.last().unwrap();
    newest.write_all(b"GET /livez HTTP/1.0\r\n\r\n").unwrap();
    assert!(io::read_to_string(newest).unwrap().ends_with("alive\n"));
}

#[test]
fn a_shared_proxy_says_whom_it_refuses_and_why() {
    let cluster = Cluster::start(1, &[]);
    let [certificate, key] = write_certificate(&cluster.path(""), "127.0.0.1");
    let files = ["--listen-cert-file", &certificate, "--listen-key-file", &key];
    let mut program = pontoon(&[]);
    program.stderr(fs::File::create(cluster.path("proxy.log")).unwrap());
    let flags = [files, ["--connections-max", "1", "--log-level", "warn"]].concat();
    let mut proxy = Proxy::start_program(program, &cluster, &flags);
    let mut client = connect(&proxy, &certificate, None);
    let address = client.sock.local_addr().unwrap();
    ask(&mut client, "AUTH default sesame", "+OK\r\n").unwrap();
    let wrong = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";
    for login in ["HELLO 3 AUTH shop sesame", "AUTH shop sesame"] {
        ask(&mut client, login, wrong).unwrap();
    }
    let _silent = TcpStream::connect(&proxy.address).unwrap();
    ask(&mut connect(&proxy, &certificate, None), "PING", "-ERR max number of clients reached\r\n").unwrap();
    drop(client);
    assert!(proxy.stop().success());
    let log = fs::read_to_string(cluster.path("proxy.log")).unwrap();
    for line in [&format!("user=\"shop\" address={address}"), "raise --connections-max"] {
        assert!(log.contains(line) && !log.contains("sesame"), "{log}");
    }
}

#[test]
fn the_doctor_reports_credentials_that_will_fail_later() {
    let cluster = Cluster::start(1, &[]);
    let mut admin = cluster.connect(cluster.await_leader());
    assert_eq!(admin.ask("ACL SETUSER proxy on >right +@all"), Reply::Ok);
    let [certificate, key, password] =
        ["localhost.pem", "localhost.key", "password"].map(|name| cluster.path(name).display().to_string());
    Ended::of(pontoon(&["cert", "localhost", "--days", "1"]).current_dir(cluster.path(""))).expect(0, &[]);
    fs::write(&password, "right").unwrap();
    let files = ["--listen-cert-file", &certificate, "--listen-key-file", &key];
    let _proxy = Proxy::start(&cluster, &[files, ["--user", "proxy", "--password-file", &password]].concat());
    let says = |text| cluster.run(&["doctor"]).stdout.contains(text);
    wait_until("the expiry", || says("The TLS certificate of the proxy"));
    for (contents, is_unusable) in [("", true), ("right", false), ("wrong", true), ("right", false)] {
        fs::write(&password, contents).unwrap();
        wait_until(contents, || says("can't use its changed TLS or password files") == is_unusable);
    }
}
