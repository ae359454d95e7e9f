//! A proxy that starts with the journal of a crashed one.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use pontoon_clerk::{ClerkOptions, Reply, machine::Input};
use pontoon_connection::protocol::Role;
use pontoon_kv::Grant;
use pontoon_proxy::{JournalMemory, Router, Settings};

use crate::{
    pops::JOB,
    script::{NOTHING, Script, Server},
};

type Memory = Arc<[AtomicU64]>;

const FENCE: u64 = 1 << 62;
const SERVERS: [&str; 3] = ["a", "b", "c"];

fn memory(words: usize) -> Memory {
    (0..words).map(|_| AtomicU64::new(0)).collect()
}

/// Starts a proxy after `prepare` has set up its servers.
fn start_with(memory: &Memory, boot: &str, prepare: impl FnOnce(&mut Script)) -> Script {
    let mut script = Script::with(&["a:1", "b:1", "c:1"], Some(Settings::REQUEST_TIMEOUT));
    script.router.keep_journal(Box::new(memory.clone()), boot.as_bytes());
    prepare(&mut script);
    script.pass(500);
    script
}

fn start(memory: &Memory) -> Script {
    start_with(memory, "boot", |_| {})
}

/// Returns the journal of a proxy that has crashed while this request was in flight.
fn crash_during(request: &str) -> Memory {
    let memory = memory(12);
    let mut script = start(&memory);
    script.connect(1);
    script.send(1, request);
    memory
}

#[test]
fn undelivered_pops_are_requeued_and_other_sessions_are_fenced() {
    for (requests, seq) in [
        ("BRPOP foo 0", 2),
        ("LPOP foo", 2),
        ("INCR n;ZPOPMIN foo", 3),
        ("INCR n", FENCE),
        ("LPOP foo;INCR n", FENCE),
        ("BLMOVE foo bar LEFT LEFT 0", FENCE),
    ] {
        let memory = crash_during(requests);
        assert_eq!(start(&memory).requeues, [format!("a < REQUEUE 1 {seq}")], "{requests}");
        assert_eq!(start(&memory).requeues, NOTHING);
    }
}

#[test]
fn a_pop_is_never_requeued_once_its_delivery_has_begun() {
    for pop in ["BRPOP foo 0", "LPOP foo"] {
        let memory = memory(12);
        let mut script = start(&memory);
        script.connect(1);
        script.send(1, pop);
        script.stop_reading(1, 0);
        script.reply(1, JOB);
        assert_eq!(start(&memory).requeues, [format!("a < REQUEUE 1 {FENCE}")]);
    }
}

#[test]
fn clients_wait_until_the_last_session_is_fenced() {
    let memory = memory(12);
    let mut script = start(&memory);
    for client in [1, 2] {
        script.connect(client);
        script.send(client, "INCR n");
    }
    let mut script = start_with(&memory, "boot", |script| {
        script.requeue_replies.push_back(Reply::Integer(0));
        script.requeue_replies.extend(vec![Reply::Error("UNKNOWN timeout".into()); 8]);
    });
    assert_eq!([script.send(1, "INCR n"), script.reply(1, "+OK")].concat(), ["1 -> a"]);
    assert_eq!(script.pass(800), ["a < WRITE 1 1 1 INCR n"]);
}

#[test]
fn a_recovery_survives_crashes_and_stops() {
    let memory = crash_during("BRPOP foo 0");
    start_with(&memory, "boot", |script| script.set(&SERVERS, Server::Silent));
    let mut script = start_with(&memory, "boot", |script| script.set(&SERVERS, Server::Waits(Role::Leader)));
    script.router.step(script.now, Input::Close);
    assert_eq!(start(&memory).requeues, ["a < REQUEUE 1 2"]);
}

#[test]
fn a_stop_counts_each_requeue_that_the_next_proxy_cannot_complete() {
    // The first journal has room for only one session.
    for (words, expired, left) in [(9, None, &[1][..]), (12, Some(2), &[1]), (12, None, &[1, 2])] {
        let memory = memory(words);
        let mut script = start(&memory);
        for worker in [1, 2] {
            script.connect(worker);
            script.send(worker, "BRPOP foo 0");
        }
        script.expired_session = expired;
        script.pass(21_000);
        assert_eq!(script.renewals, 2);
        script.set(&SERVERS, Server::Waits(Role::Leader));
        script.close(1);
        script.close(2);
        script.router.step(script.now, Input::Close);
        assert_eq!(script.router.counts().failed_requeues, 2 - left.len() as u64, "{words} {expired:?}");
        let requeues: Vec<_> = left.iter().map(|session| format!("a < REQUEUE {session} 2")).collect();
        assert_eq!(start(&memory).requeues, requeues);
    }
}

#[test]
fn a_recovery_follows_a_pop_into_a_new_shard_even_if_it_crashes() {
    let memory = crash_during("BRPOP foo 0");
    let moved = Reply::Error("MOVED 12182 x:1".into());
    let script = start_with(&memory, "boot", |script| script.requeue_replies.push_back(moved));
    assert_eq!(script.requeues, ["a < REQUEUE 1 2"]);
    assert_eq!(start_with(&memory, "boot", |script| script.has_split = true).requeues, ["x < REQUEUE 1 2"]);
}

#[test]
fn a_failed_recovery_is_counted_and_blocks_nobody() {
    for error in ["SESSIONEXPIRED text", "NOPERM text", "ERR text"] {
        for (request, failures) in [("BRPOP foo 0", 1), ("INCR n", 0)] {
            let fail = |script: &mut Script| script.requeue_replies.push_back(Reply::Error(error.into()));
            let mut script = start_with(&crash_during(request), "boot", fail);
            assert_eq!(script.router.counts().failed_requeues, failures);
            script.connect(1);
        }
    }
}

#[test]
fn the_journal_of_another_boot_or_cluster_is_ignored() {
    let mut script = start_with(&crash_during("BRPOP foo 0"), "next boot", |_| {});
    assert_eq!(script.requeues, NOTHING);
    script.connect(1);

    let replace_cluster = |script: &mut Script| script.set(&SERVERS, Server::OfOtherCluster);
    let script = start_with(&crash_during("BRPOP foo 0"), "boot", replace_cluster);
    assert_eq!((script.requeues.len(), script.router.requeues()), (0, 0));
}

#[test]
fn a_damaged_journal_never_blocks_clients_or_names_another_session() {
    for at in 0..12 {
        for bit in [0, 13, 40, 63] {
            let memory = crash_during("BRPOP foo 0");
            memory[at].fetch_xor(1 << bit, Relaxed);
            let mut script = start(&memory);
            assert!(script.requeues.iter().all(|line| line.starts_with("a < REQUEUE 1 ")), "{at} {bit}");
            script.connect(1);
        }
    }
}

#[test]
fn a_proxy_with_a_full_journal_serves_and_warns() {
    for words in [0, 6] {
        let mut script = start(&memory(words));
        script.connect(1);
        assert_eq!(script.send(1, "INCR n"), ["a < WRITE 1 1 1 INCR n"]);
        assert!(script.send(2, "PROXY WARNINGS").concat().contains("can't write its journal"));
    }
}

/// Returns the journal of another proxy, which has crashed during a pop in session `session`.
fn orphan(session: u64) -> Memory {
    let memory = memory(12);
    let mut script = Script::with(&["a:1"], Some(Settings::REQUEST_TIMEOUT));
    script.router = Router::new(ClerkOptions::new(["a:1"]), None, 0, session.into());
    script.router.keep_journal(Box::new(memory.clone()), b"boot");
    script.sessions = session - 1;
    script.secret = format!("{session:x}");
    script.pass(500);
    script.connect(1);
    script.send(1, "BRPOP foo 0");
    memory
}

fn inherit(script: &mut Script, memory: &Memory) {
    script.router.inherit_journal(Box::new(memory.clone()), b"boot");
}

#[test]
fn each_inherited_journal_is_recovered_once_with_its_own_secret() {
    let (first, second) = (orphan(7), orphan(8));
    let mut script = start_with(&crash_during("BRPOP foo 0"), "boot", |script| inherit(script, &first));
    inherit(&mut script, &second);
    script.pass(100);
    assert_eq!(script.requeues, ["a < REQUEUE 1 2", "a < REQUEUE 7 2", "a < REQUEUE 8 2"]);
    assert_eq!(script.requeue_grants, [&b"abc"[..], b"7", b"8"].map(Grant::of));
    assert_eq!([start(&first).requeues, start(&second).requeues], [NOTHING; 2]);
}

#[test]
fn only_new_connections_wait_for_a_recovery_while_the_proxy_runs() {
    let mut script = start(&memory(12));
    script.connect(1);
    script.requeue_replies.extend(vec![Reply::Error("UNKNOWN timeout".into()); 4]);
    inherit(&mut script, &orphan(7));
    assert_eq!(script.send(1, "GET k"), ["a < GET k"]);
    script.reply(1, ":1");
    assert_eq!([script.send(2, "GET k"), script.reply(2, "+OK")].concat(), ["2 -> a"]);
    assert_eq!(script.pass(800), ["a < GET k"]);
}

#[test]
fn a_copy_of_a_proxys_own_journal_is_not_recovered() {
    let own = memory(12);
    let mut script = start(&own);
    script.connect(1);
    script.send(1, "BRPOP foo 0");
    inherit(&mut script, &own.iter().map(|word| AtomicU64::new(word.load(Relaxed))).collect());
    script.pass(100);
    assert_eq!(script.requeues, NOTHING);
    script.connect(2);
}

/// A file system on which, once it has failed, the words can be neither changed nor deleted.
#[derive(Debug)]
struct Failing(Memory, Arc<AtomicBool>);

impl JournalMemory for Failing {
    fn words(&self) -> &[AtomicU64] {
        &self.0
    }

    fn grow(&mut self) -> io::Result<()> {
        self.0.grow()
    }

    fn take_outdated(&mut self) -> bool {
        self.1.swap(false, Relaxed)
    }
}

#[test]
fn the_sessions_of_a_journal_that_resists_deletion_are_closed_after_their_pops() {
    let fails = Arc::new(AtomicBool::new(false));
    let mut script = Script::with(&["a:1"], Some(Settings::REQUEST_TIMEOUT));
    script.router.keep_journal(Box::new(Failing(memory(12), fails.clone())), b"boot");
    script.pass(500);
    script.connect(1);
    script.send(1, "BRPOP foo 0");
    fails.store(true, Relaxed);
    script.pass(200);
    assert!(script.closed_sessions.is_empty());
    script.reply(1, JOB);
    script.pass(200);
    assert_eq!(script.closed_sessions, [1]);
    for _ in 0..3 {
        script.send(1, "BRPOP foo 0");
        script.reply(1, JOB);
        script.pass(200);
    }
    assert_eq!(script.closed_sessions, [1], "later sessions aren't in that file");
}
