//! Writes that arrive just before a swap, and groups of which only some swaps succeed.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    sync::mpsc::{self, Receiver, Sender},
    thread,
};

use nix::sys::signal::Signal;
use pontoon_resp::Reply;

use super::{Scene, ask_all, conflicts, send_each};
use crate::support::{Cluster, Connection, Ended, array, bulk, pontoon};

/// What only a swap contains, and what follows the replies to swaps.
const SWAP: &str = "UNCHANGED";
const AFTER_SWAP: &str = "CLOSE";

/// An undo whose requests reach the server only as far as the test lets them.
struct Stepped {
    /// What the undo has sent, with the way to pass it on.
    requests: Receiver<Option<(Vec<u8>, TcpStream)>>,
    held: Option<(Vec<u8>, TcpStream)>,
    undo: thread::JoinHandle<Ended>,
}

impl Stepped {
    fn start(scene: &Scene, since: &str, flags: &[&str]) -> Stepped {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut command = pontoon(&["undo", "--since", since, "--servers", &address, "--apply"]);
        command.arg(&scene.archive.path).args(flags).env("TMPDIR", scene.cluster.path(""));
        if !flags.contains(&"--wait") {
            command.args(["--wait", "60s"]);
        }
        let (sender, requests) = mpsc::channel();
        let server = scene.cluster.address(1);
        let end = sender.clone();
        thread::spawn(move || {
            listener.incoming().flatten().for_each(|client| relay(client, &server, sender.clone()))
        });
        let undo = thread::spawn(move || {
            let ended = Ended::of(&mut command);
            let _ = end.send(None);
            ended
        });
        Stepped { requests, held: None, undo }
    }

    /// Passes requests on, and holds the next one that contains `word`. Returns whether there was one.
    fn advance(&mut self, word: Option<&str>) -> bool {
        loop {
            if let Some((bytes, mut server)) = self.held.take() {
                server.write_all(&bytes).unwrap();
            }
            self.held = self.requests.recv().unwrap();
            let Some((bytes, _)) = &self.held else { return false };
            if word.is_some_and(|word| String::from_utf8_lossy(bytes).contains(word)) {
                return true;
            }
        }
    }

    #[track_caller]
    fn run_until(&mut self, word: &str) {
        assert!(self.advance(Some(word)), "the undo has ended without sending {word}");
    }

    fn finish(mut self) -> Ended {
        self.advance(None);
        self.undo.join().unwrap()
    }
}

fn relay(mut client: TcpStream, server: &str, requests: Sender<Option<(Vec<u8>, TcpStream)>>) {
    let server = TcpStream::connect(server).unwrap();
    let [mut replies, mut back] = [&server, &client].map(|socket| socket.try_clone().unwrap());
    thread::spawn(move || io::copy(&mut replies, &mut back).and_then(|_| back.shutdown(Shutdown::Both)));
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 20];
        while let Ok(len @ 1..) = client.read(&mut buffer)
            && requests.send(Some((buffer[..len].to_vec(), server.try_clone().unwrap()))).is_ok()
        {}
    });
}

const FLAGS: [&str; 2] = ["--command", "unlink,setrange,move,swapdb,rename"];

/// Deletes a key, and damages a group that has a large value and spans two databases.
fn damage() -> (Scene, Connection, String) {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    ask_all(&mut client, "MSET token 1 free 1 text old moved 1, SADD admins ann bob");
    let since = scene.now();
    ask_all(&mut client, "UNLINK token free");
    ask_all(&mut client, "MULTI, SREM admins bob, SETRANGE text 200000 x, MOVE moved 1, EXEC");
    (scene, client, since)
}

#[track_caller]
fn assert_only_free_is_restored(client: &mut Connection) {
    assert_eq!(client.ask("MGET free token moved"), Reply::Array(vec![bulk("1"), Reply::Nil, Reply::Nil]));
    assert_eq!(client.ask("SMEMBERS admins"), array(&["ann"]));
    assert_eq!(client.ask("STRLEN text"), Reply::Integer(200_001));
    assert_eq!(client.ask("KEYS pontoon*"), array(&[]));
    ask_all(client, "SELECT 1");
    assert_eq!(client.ask("GET moved"), bulk("1"));
    ask_all(client, "SELECT 0");
}

#[test]
fn a_restore_that_has_overridden_a_write_is_taken_back_with_its_group() {
    let (scene, mut client, since) = damage();
    let mut undo = Stepped::start(&scene, &since, &FLAGS);
    undo.run_until(SWAP);
    ask_all(&mut client, "DEL token, SREM admins bob");
    for ended in [undo.finish(), scene.undo(&since, &[&FLAGS[..], &["--apply"]].concat())] {
        ended.expect(2, &["failed: 0", "SREM"]);
        assert_eq!(
            Vec::from_iter(conflicts(&ended)),
            ["0 admins", "0 moved", "0 text", "0 token", "1 moved"]
        );
        assert_only_free_is_restored(&mut client);
    }
}

#[test]
fn a_run_that_could_not_check_its_restores_fails_and_the_next_one_takes_them_back() {
    let (scene, mut client, since) = damage();
    let mut undo = Stepped::start(&scene, &since, &[&FLAGS[..], &["--wait", "10s"]].concat());
    undo.run_until(SWAP);
    scene.archiver.signal(Signal::SIGSTOP);
    ask_all(&mut client, "DEL token, SREM admins bob");
    let ended = undo.finish();
    scene.archiver.signal(Signal::SIGCONT);
    ended.expect(1, &["the undo is incomplete"]);
    assert_eq!(client.ask("EXISTS token"), Reply::Integer(1));

    scene.undo(&since, &FLAGS).expect(1, &["failed: 5", "--apply takes that back"]);
    scene.undo(&since, &[&FLAGS[..], &["--apply"]].concat()).expect(2, &["conflicts: 5,", "failed: 0"]);
    assert_only_free_is_restored(&mut client);
}

#[test]
fn a_wrong_restore_that_someone_has_built_on_fails_every_run() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    ask_all(&mut client, "SET text old, SADD admins ann bob");
    let since = scene.now();
    ask_all(&mut client, "MULTI, SREM admins bob, SETRANGE text 0 bad, EXEC");
    let mut undo = Stepped::start(&scene, &since, &FLAGS);
    undo.run_until(SWAP);
    ask_all(&mut client, "SREM admins bob");
    undo.run_until(AFTER_SWAP);
    ask_all(&mut client, "APPEND text er");
    let flags = [&FLAGS[..], &["--apply"]].concat();
    for ended in [undo.finish(), scene.undo(&since, &flags)] {
        ended.expect(1, &["failed: 2", "can't be taken back", "SREM"]);
        assert_eq!([client.ask("GET text"), client.ask("SCARD admins")], [bulk("older"), Reply::Integer(2)]);
    }
    scene.undo(&since, &[&flags[..], &["--force"]].concat()).expect(0, &["already as before: 2"]);
    let confirmed = [&flags[..], &["--skip", "admins"]].concat();
    ask_all(&mut client, "SREM admins bob");
    scene.undo(&since, &flags).expect(1, &["failed: 2"]);
    scene.undo(&since, &confirmed).expect(0, &["failed: 0"]);
    assert_eq!(client.ask("SMEMBERS admins"), array(&["ann"]));
}

#[test]
fn a_write_that_the_take_back_has_overridden_fails_every_run() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    ask_all(&mut client, "SADD admins ann bob");
    let since = scene.now();
    ask_all(&mut client, "UNLINK admins");
    let mut undo = Stepped::start(&scene, &since, &FLAGS);
    for request in ["SREM admins bob", "SADD admins ann"] {
        undo.run_until(SWAP);
        ask_all(&mut client, request);
    }
    for ended in [undo.finish(), scene.undo(&since, &[&FLAGS[..], &["--apply"]].concat())] {
        ended.expect(1, &["failed: 1", "taking back its restore has overridden"]);
    }
}

#[test]
fn a_forced_restore_is_never_taken_back() {
    let (scene, mut client, since) = damage();
    let mut undo = Stepped::start(&scene, &since, &[&FLAGS[..], &["--force"]].concat());
    undo.run_until(SWAP);
    ask_all(&mut client, "DEL token, SREM admins bob");
    undo.finish().expect(0, &[]);
    scene.undo(&since, &[&FLAGS[..], &["--apply"]].concat()).expect(0, &["already as before: 6,"]);
    assert_eq!(client.ask("MGET token text"), array(&["1", "old"]));
}

#[test]
fn a_group_that_changes_between_its_swaps_is_taken_back() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    ask_all(&mut client, "SET key first, SELECT 1, SET key second, SELECT 0");
    let since = scene.now();
    ask_all(&mut client, "DEL mark, SWAPDB 0 1, SELECT 1");
    let mut undo = Stepped::start(&scene, &since, &FLAGS);
    undo.run_until(SWAP);
    ask_all(&mut client, "APPEND key !, SELECT 0");
    undo.finish().expect(2, &["conflicts: 2,", "failed: 0"]);
    assert_eq!(client.ask("GET key"), bulk("second"));
}

#[test]
fn a_group_of_several_pages_has_a_copy_of_each_value_at_every_step() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    send_each(&mut client, 0..1100, "SET user:# 1");
    let since = scene.now();
    send_each(&mut client, 0..1100, "BATCH 2 3 RENAME user:# acct:# 3 SADD index #");
    let mut undo = Stepped::start(&scene, &since, &FLAGS);
    while undo.advance(Some(SWAP)) {
        assert!(!send_each(&mut client, 0..1100, "EXISTS user:# acct:#").contains(&Reply::Integer(0)));
    }
    undo.undo.join().unwrap().expect(0, &["restored: 1100, deleted: 1101,"]);

    // Its swaps are one group for a later undo too.
    ask_all(&mut client, "SADD index new");
    scene.undo(&since, &["--command", "undo", "--apply"]).expect(2, &["restored: 0, deleted: 0,"]);
}

#[test]
fn a_queue_comes_back_only_after_its_jobs() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    ask_all(&mut client, "RPUSH queue job, ZADD due 1 job, HSET job a 1");
    send_each(&mut client, 0..1100, "SET other:# 1");
    let since = scene.now();
    ask_all(&mut client, "UNLINK queue due");
    send_each(&mut client, 0..1100, "UNLINK other:#");
    ask_all(&mut client, "UNLINK job");
    let mut undo = Stepped::start(&scene, &since, &FLAGS);
    while undo.advance(Some(SWAP)) {
        assert!(client.ask("EXISTS queue due") == Reply::Integer(0) || client.ask("HGET job a") == bulk("1"));
    }
    undo.undo.join().unwrap().expect(0, &["restored: 1103,"]);
}

#[test]
fn a_full_database_never_costs_a_group_its_last_copy() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    ask_all(&mut client, "CONFIG SET db1-bytes-max 1mb, SELECT 1, MSET moved 1 renamed 1");
    let since = scene.now();
    ask_all(&mut client, "MOVE moved 0, RENAME renamed new");
    let replies = send_each(&mut client, 0..500, &format!("SET filler# {}", "x".repeat(3000)));
    assert!(matches!(replies.last(), Some(Reply::Error(_))));
    let flags = [&FLAGS[..], &["--apply"]].concat();
    scene.undo(&since, &flags).expect(1, &["OOM", "failed: 4"]);
    assert_eq!(client.ask("EXISTS renamed new"), Reply::Integer(1));
    ask_all(&mut client, "SELECT 0");
    assert_eq!(client.ask("GET moved"), bulk("1"));

    ask_all(&mut client, "CONFIG SET db1-bytes-max 1gb, SELECT 1");
    scene.undo(&since, &flags).expect(0, &["restored: 2, deleted: 2,"]);
    assert_eq!(client.ask("MGET moved renamed"), array(&["1", "1"]));
}

#[test]
fn a_restore_by_another_clock_is_repeated() {
    let scene = Scene::start(Cluster::start(1, &[]), &[]);
    let mut client = scene.cluster.connect(1);
    ask_all(&mut client, "SET key 1 PXAT 9999999999999");
    let since = scene.now();
    ask_all(&mut client, "UNLINK key");
    let mut undo = Stepped::start(&scene, &since, &[&FLAGS[..], &["--force"]].concat());
    undo.run_until(SWAP);
    // The swap now has the deadline and the stamp of a clock that has since been corrected.
    let (swap, _) = undo.held.as_mut().unwrap();
    for (old, new) in [("9999999999999", b'8'), ("46116860184", b'3')] {
        let at = swap.windows(old.len()).position(|window| window == old.as_bytes()).unwrap();
        swap[at] = new;
    }
    undo.run_until(AFTER_SWAP);
    assert_eq!(client.ask("PEXPIRETIME key"), Reply::Integer(8_999_999_999_999));
    undo.finish();
    scene.undo(&since, &[&FLAGS[..], &["--apply"]].concat()).expect(0, &["restored: 1,"]);
    assert_eq!(client.ask("PEXPIRETIME key"), Reply::Integer(9_999_999_999_999));
}
