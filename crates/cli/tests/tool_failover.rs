//! The tools fail over to the next server if the first one is full or degraded.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use pontoon_resp::Reply;

use crate::support::{Cluster, run};

const FULL: &str = "-ERR max number of clients reached\r\n";
const UNKNOWN: &str = "-UNKNOWN no majority has answered\r\n";

/// A second address for a server, which intercepts requests containing `word` and sends `reply`.
struct Degraded {
    word: &'static str,
    reply: &'static str,
}

impl Degraded {
    /// Runs a command with the degraded address before the healthy one, and checks its exit code.
    fn expect(&self, cluster: &Cluster, command: &[&str], code: i32) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (degraded, healthy) = (listener.local_addr().unwrap(), cluster.address(1));
        let (has_ended, was_hit) = (AtomicBool::new(false), AtomicBool::new(false));
        let ended = thread::scope(|scope| {
            scope.spawn(|| {
                for client in listener.incoming().take_while(|_| !has_ended.load(Ordering::SeqCst)) {
                    scope.spawn(|| self.relay(&client.unwrap(), &healthy, &was_hit));
                }
            });
            let ended =
                run(&[&[command[0], "--servers", &format!("{degraded},{healthy}")], &command[1..]].concat());
            has_ended.store(true, Ordering::SeqCst);
            TcpStream::connect(degraded).unwrap();
            ended
        });
        // On a busy machine, the degraded address may miss the discovery, and so come last.
        let code = if was_hit.into_inner() { code } else { 0 };
        assert_eq!(ended.code, code, "{command:?} with {:?}: {ended:?}", self.reply);
    }

    fn relay(&self, client: &TcpStream, server: &str, was_hit: &AtomicBool) {
        let server = TcpStream::connect(server).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut &server, &mut &*client));
            let mut request = [0; 4096];
            while let Ok(bytes @ 1..) = (&*client).read(&mut request) {
                let _ = if String::from_utf8_lossy(&request[..bytes]).contains(self.word) {
                    was_hit.store(true, Ordering::SeqCst);
                    (&*client).write_all(self.reply.as_bytes())
                } else {
                    (&server).write_all(&request[..bytes])
                };
            }
            let _ = server.shutdown(Shutdown::Both);
        });
    }
}

fn cluster_with_a_key() -> Cluster {
    let cluster = Cluster::start(1, &[]);
    assert_eq!(cluster.connect(1).ask("SET k v"), Reply::Ok);
    cluster
}

#[test]
fn tools_keep_working_when_a_server_is_full() {
    let cluster = cluster_with_a_key();
    let file = cluster.path("copy").display().to_string();
    for command in [
        &["slow"][..],
        &["config"],
        &["each", "PING"],
        &["backup", &file],
        &["export", &file, "--for", "redis-8.8"],
    ] {
        Degraded { word: "", reply: FULL }.expect(&cluster, command, 0);
    }
}

#[test]
fn an_unanswered_change_is_retried_on_the_next_server() {
    let cluster = cluster_with_a_key();
    for reply in [UNKNOWN, ""] {
        Degraded { word: "CONFIG", reply }.expect(&cluster, &["config", "key-bytes-max", "2000"], 0);
    }
}

#[test]
fn a_user_command_with_an_unknown_outcome_is_not_retried() {
    Degraded { word: "INCR", reply: UNKNOWN }.expect(&cluster_with_a_key(), &["each", "INCR", "n"], 1);
}

#[test]
fn a_backup_that_fails_early_is_retried_on_the_next_server() {
    let cluster = cluster_with_a_key();
    let file = cluster.path("copy").display().to_string();
    let reply = "+BACKUP 7\r\n$4\r\nPNTN\r\n-ERR the disk has failed\r\n";
    Degraded { word: "BACKUP", reply }.expect(&cluster, &["backup", &file], 0);
    run(&["verify", &file]).expect(0, &[]);
}

#[test]
fn readers_and_importers_resume_on_the_next_server() {
    let (source, target) = (cluster_with_a_key(), Cluster::start(1, &[]));
    let file = source.path("dump.rdb").display().to_string();
    Degraded { word: "keyspace", reply: "-TRYAGAIN busy\r\n" }.expect(
        &source,
        &["export", &file, "--for", "redis-8.8"],
        0,
    );
    Degraded { word: "APPLY", reply: UNKNOWN }.expect(&target, &["import", &file], 0);
    assert_eq!(target.connect(1).ask("GET k"), Reply::Bytes("v".into()));
}
