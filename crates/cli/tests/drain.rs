//! `pontoon drain`: servers stop one at a time while clients keep working.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use pontoon_admin::{Member, ServerStatus};
use pontoon_resp::Reply;
use socket2::{Domain, Socket, Type};

use crate::proxy::await_all;
use crate::support::{Cluster, Connection, Ended, SingleServer, bulk, eventually, pontoon, run, wait_until};

fn drain(cluster: &Cluster, id: usize, timeout: &str) -> Ended {
    cluster.run(&["drain", &id.to_string(), "--timeout", timeout])
}

/// Increments a counter on one server, moving to the next when it stops. Returns the last count.
fn count(ports: &[u16], client: usize, stop: &AtomicBool) -> i64 {
    let (key, mut counted, mut server) = (format!("count-{client}"), 0, client);
    while !stop.load(Ordering::Relaxed) {
        server += 1;
        let Ok(mut connection) = Connection::open(ports[server % ports.len()]) else { continue };
        while !stop.load(Ordering::Relaxed) {
            match connection.try_call(&["INCR", &key]) {
                Some(Reply::Integer(count)) => {
                    assert_eq!(count, counted + 1, "a refused request was executed");
                    counted = count;
                }
                Some(Reply::Error(error)) if error.contains(" not executed") => break,
                // The server had closed the idle connection before the request arrived.
                None => break,
                Some(other) => panic!("{other:?}"),
            }
        }
    }
    counted
}

#[test]
fn a_rolling_restart_leaves_no_outcome_unknown() {
    let mut cluster = Cluster::start(3, &[]);
    let (ports, stop) = (cluster.ids().into_iter().map(|id| cluster.port(id)), AtomicBool::new(false));
    let ports: Vec<u16> = ports.collect();
    thread::scope(|scope| {
        let (ports, stop) = (&ports, &stop);
        let clients: Vec<_> = (0..6).map(|client| scope.spawn(move || count(ports, client, stop))).collect();
        for id in cluster.ids() {
            let drained = drain(&cluster, id, "1m");
            // The connection closes a moment before the process is gone.
            let ended = (drained.code == 0).then(|| eventually(|| cluster.try_end(id))).flatten();
            stop.store(ended.is_none(), Ordering::Relaxed);
            drained.expect(0, &[]);
            assert!(ended.expect("the process has ended").success());
            cluster.restart(id);
        }
        stop.store(true, Ordering::Relaxed);
        assert!(clients.into_iter().all(|client| client.join().unwrap() > 0));
    });
}

#[test]
fn a_stopping_server_names_a_successor_and_keeps_serving() {
    let mut cluster = Cluster::start(3, &[]);
    let mut client = cluster.connect(1);
    let all_are_ready = || matches!(client.call(&["PONTOON", "READY"]), Reply::Array(all) if all.len() == 3);
    wait_until("the servers know their addresses", all_are_ready);
    client.call(&["HELLO", "3"]);
    assert_eq!(client.call(&["CLIENT", "MAINT_NOTIFICATIONS", "ON"]), Reply::Ok);
    cluster.connect(1).send(b"SHUTDOWN\r\n").unwrap();
    let Some(Reply::Push(push)) = client.receive() else { panic!("no push\n{}", cluster.logs()) };
    assert!(cluster.addresses()[1..].iter().any(|other| push[3] == bulk(other)), "{push:?}");
    assert_eq!(client.call(&["INCR", "n"]), Reply::Integer(1));
    drop(client);
    assert!(cluster.await_end(1).success());
}

#[test]
fn all_servers_are_drained_one_after_the_other() {
    let mut cluster = Cluster::start(3, &[]);
    let mut drain = pontoon(&["drain", "--all", "--timeout", "1m", "--servers", &cluster.address(1)]);
    let drain = drain.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    for id in cluster.ids() {
        assert!(cluster.await_end(id).success());
        let others = cluster.ids().into_iter().filter(|other| *other != id).collect::<Vec<_>>();
        assert_eq!(cluster.connect(others[0]).call(&["PING"]), Reply::Status("PONG".into()));
        assert!(others.into_iter().all(|other| cluster.try_end(other).is_none()));
        cluster.restart(id);
    }
    let drained = drain.wait_with_output().unwrap();
    assert!(drained.status.success(), "{drained:?}");
    assert!(String::from_utf8_lossy(&drained.stdout).lines().last().unwrap().starts_with("healthy: "));
}

#[test]
fn a_server_keeps_running_if_requests_would_fail_without_it() {
    let mut cluster = Cluster::start(3, &[]);
    await_all(&cluster);
    cluster.kill(3);
    let error = drain(&cluster, 1, "3s").stderr;
    assert!(error.contains("didn't stop server 1: server 3 at "), "{error}");
    assert!(cluster.try_end(1).is_none());
    cluster.restart(3);
    drain(&cluster, 1, "1m").expect(0, &[]);
    eventually(|| cluster.try_end(1)).expect("the process has ended");
}

#[test]
fn a_server_that_moves_during_the_wait_is_stopped() {
    let mut cluster = Cluster::start(3, &[]);
    await_all(&cluster);
    cluster.kill(3);
    let mut drain = pontoon(&["drain", "3", "--timeout", "1m", "--servers", &cluster.address(1)]);
    let mut drain = drain.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut progress = BufReader::new(drain.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(progress.any(|line| line.starts_with("waiting: ")));
    cluster.relocate(3);
    cluster.restart(3);
    let progress: Vec<String> = progress.collect();
    assert!(drain.wait().unwrap().success(), "{progress:?}");
    assert!(cluster.await_end(3).success());
}

#[test]
fn a_different_server_at_the_same_address_is_not_stopped() {
    let mut cluster = Cluster::start(3, &[]);
    await_all(&cluster);
    cluster.terminate(3);
    let other = SingleServer::start_at("127.0.0.1", cluster.port(3), &cluster.path("other"), &[]);
    assert_eq!(other.call(&["PING"]), Reply::Status("PONG".into()));
    for confirmation in [&[][..], &["--yes"]] {
        let error = cluster.run_at(1, &[&["drain", "3", "--timeout", "3s"], confirmation].concat()).stderr;
        assert!(error.contains("server 3 at ") && error.contains("it belongs to cluster"), "{error}");
    }
    assert_eq!(other.call(&["PING"]), Reply::Status("PONG".into()));
}

#[test]
fn a_hung_server_does_not_keep_others_from_answering() {
    let cluster = Cluster::start(1, &[]);
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = format!("{},{}", hanging.local_addr().unwrap(), cluster.address(1));
    run(&["config", "--timeout", "6s", "--servers", &servers]).expect(0, &[]);
}

/// A server with TLS refuses connections this way when it has too many clients.
#[test]
fn a_refused_connection_does_not_prove_that_a_server_stopped() {
    let _watchdog = pontoon_watchdog::Watchdog::start();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let id = "*4\r\n$16\r\n00000000000000ab\r\n:1\r\n:0\r\n:16383\r\n";
    let members = vec![Member { id: 1, client: address.clone(), ..Member::default() }];
    let status = serde_json::to_string(&ServerStatus { members, ..ServerStatus::default() }).unwrap();
    let status = format!("${}\r\n{status}\r\n", status.len());
    let server = thread::spawn(move || {
        // The command first finds the shards, and then the members.
        let known = [[id, id], [id, &status]].map(|replies| {
            let (mut known, _) = listener.accept().unwrap();
            for reply in replies {
                assert!(known.read(&mut [0; 100]).unwrap() > 0);
                known.write_all(reply.as_bytes()).unwrap();
            }
            known
        });
        drop(listener.accept().unwrap());
        known
    });
    let refused = run(&["drain", "1", "--yes", "--servers", &address]);
    server.join().unwrap();
    assert_ne!(refused.code, 0, "{refused:?}");
}

#[test]
fn a_dead_address_does_not_use_up_a_long_timeout() {
    let cluster = Cluster::start(1, &[]);
    // Linux drops connection attempts while a listener's queue is full.
    let gone = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    gone.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    gone.listen(0).unwrap();
    let gone_address = gone.local_addr().unwrap().as_socket().unwrap();
    let _queued = TcpStream::connect(gone_address).unwrap();
    let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = format!("{gone_address},{},{}", hanging.local_addr().unwrap(), cluster.address(1));
    for command in [&["wait"][..], &["config", "key-bytes-max"]] {
        let started = Instant::now();
        run(&[command, &["--servers", &servers, "--timeout", "2m"]].concat()).expect(0, &[]);
        // Splitting the timeout evenly would give each address 40 s.
        assert!(started.elapsed() < Duration::from_secs(30), "{command:?} took {:?}", started.elapsed());
    }
}

/// Each connection to the silent server means that the command waited once.
#[test]
fn a_command_waits_only_once_for_a_silent_server() {
    let cluster = Cluster::start(1, &[]);
    assert_eq!(cluster.connect(1).call(&["DEL", "k"]), Reply::Integer(0));
    for command in [&["import", "--abort"][..], &["config", "key-bytes-max"]] {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let servers = format!("{},{}", silent.local_addr().unwrap(), cluster.address(1));
        let output = run(&[command, &["--servers", &servers]].concat());
        silent.set_nonblocking(true).unwrap();
        assert_eq!(silent.incoming().map_while(Result::ok).count(), 1, "{command:?}: {output:?}");
    }
}
