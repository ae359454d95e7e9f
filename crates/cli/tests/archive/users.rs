//! The users of direct writes, and the period that `pontoon history` has searched.

use std::{path::Path, process::Command};

use bytes::Bytes;
use nix::sys::signal::Signal;
use pontoon_archive_rules::time;
use pontoon_resp::Reply;
use pontoon_swarm::Words;
use serde_json::Value;

use super::{Archive, now_ms, parse};
use crate::support::{Cluster, Connection, Ended, Process, SingleServer, array, pontoon, wait_until};

fn pipeline(requests: &str) -> Vec<Words> {
    let words = |request: &str| request.split(' ').map(|word| Bytes::from(word.to_string())).collect();
    requests.split(", ").map(words).collect()
}

fn undo(archive: &Archive, server: &str, since_ms: u64, flags: &str) -> Ended {
    let since = time(since_ms).to_string();
    let mut command = pontoon(&["undo", "--since", &since, "--servers", server, "--wait", "60s"]);
    Ended::of(command.arg(&archive.path).args(flags.split(' ')))
}

#[test]
fn a_direct_write_belongs_to_the_user_who_was_logged_in_when_it_arrived() {
    let cluster = Cluster::start(3, &[]);
    let archive = Archive::of(&cluster);
    let _archiver = archive.start(&cluster, &["--upload-interval", "100ms"]);
    let follower = cluster.await_leader() % 3 + 1;
    let mut client = cluster.connect(follower);
    client.pipeline(&pipeline("ACL SETUSER ann on >a ~* +@all, ACL SETUSER bob on >b ~* +@all"));
    client.call(&["SET", "large", &"x".repeat(1 << 20)]);
    let since_ms = now_ms(&cluster, follower);

    // The large read defers the write behind it, which is then submitted a second time.
    let requests = "SET k:default 1, AUTH ann a, GET large, SET k:ann 1, HELLO 2 AUTH bob b, SET k:bob 1, MULTI, \
                    INCR k:bob, EXEC, RESET, INCR k:default, AUTH ann a, RPUSH k:ann:list 1, BLPOP k:ann:list 0";
    let replies = client.pipeline(&pipeline(requests));
    assert!(!replies.iter().any(|reply| matches!(reply, Reply::Error(_))));
    archive.await_writes(&cluster);
    let found = archive.run("history", &["--key", "k:*", "--json"]).expect(0, &[]).stdout.clone();
    assert_eq!(found.lines().count(), 7, "{found}");
    for write in found.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
        assert_eq!(write["user"].as_str(), write["keys"][0].as_str().unwrap().split(':').nth(1), "{found}");
    }

    undo(&archive, &cluster.address(follower), since_ms, "--user ann --command set --apply").expect(0, &[]);
    let values = client.ask("MGET k:default k:ann k:bob");
    assert_eq!(values, Reply::Array(vec![Reply::Bytes("2".into()), Reply::Nil, Reply::Bytes("2".into())]));
}

#[test]
fn an_undo_of_a_user_fails_while_an_anonymous_write_may_be_that_users() {
    let directory = tempfile::tempdir().unwrap();
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compatibility/4-log.tgz");
    Ended::of(Command::new("tar").arg("-xzf").arg(sample).current_dir(&directory)).expect(0, &[]);
    let server = SingleServer::start(&directory.path().join("stopped"), &[]);
    let address = format!("127.0.0.1:{}", server.port);
    server.call(&["MSET", "k:named", "right", "k:anonymous", "right"]);
    server.call(&["ACL", "SETUSER", "ann", "on", ">a", "~*", "+@all"]);
    let archive = Archive { path: directory.path().join("new-archive") };
    let _archiver = Process::spawn(pontoon(&["archive", "--servers", &address]).arg(&archive.path));
    wait_until("the first base", || archive.run("history", &[]).code == 0);
    let since_ms = parse(&archive.objects("base")[0]).last.unix_ms + 1;

    let mut client = Connection::open(server.port).unwrap();
    client.ask("AUTH ann a");
    client.call(&["EVAL", "redis.call('SET', 'k:named', 'junk')", "0"]);
    client.ask("SET k:anonymous junk");
    client.ask("SETNX k:new 1");
    client.ask("SETNX k:new 2");
    let undo = |flags| undo(&archive, &address, since_ms, flags);
    let failure = ["can't select 2 writes whose user is unknown"];
    undo("--user ann").expect(1, &failure);
    undo("--user ann --key k:anonymous").expect(1, &["can't select 1 writes"]);
    undo("--user ann --key k:named").expect(0, &[]);
    undo("--user ann --apply --force").expect(1, &failure);
    assert_eq!(client.ask("MGET k:named k:anonymous"), array(&["right", "junk"]));
    archive.run("history", &["--user", "ann", "--key", "k:*"]).expect(0, &["left out 2 writes"]);
}

#[test]
fn a_search_says_which_period_it_has_covered() {
    let cluster = Cluster::start(1, &[]);
    let archive = Archive::of(&cluster);
    let mut archiver = archive.start(&cluster, &["--upload-interval", "100ms"]);
    let inside = time(now_ms(&cluster, 1)).to_string();
    archive.await_writes(&cluster);
    archiver.signal(Signal::SIGTERM);
    assert!(archiver.wait().success());
    let base = parse(&archive.objects("base")[0]).last;
    let (start, entry) = (time(base.unix_ms), (base.index.0 + 1).to_string());
    let starts = format!("the archive starts at {start}");

    for filter in [["--key", "mark"], ["--command", "eval"], ["--key", "unknown"]] {
        let period = |flags: &[&str]| {
            let ended = archive.run("history", &[&filter, flags].concat());
            ended.expect(0, &[]).stderr.lines().last().unwrap().to_string()
        };
        for line in [period(&[]), period(&["--since", "1d", "--json"])] {
            let (searched, limits) = line.split_once(": ").unwrap();
            let end = searched.strip_prefix(&format!("searched from {start} to ")).unwrap();
            assert!(limits.starts_with(&format!("{starts}, and the archive ends at {end}")), "{line}");
        }
        assert_eq!(
            period(&["--since", &inside, "--until", &inside]),
            format!("searched from {inside} to {inside}")
        );
        assert_eq!(period(&["--entry", &entry]), format!("searched entry {entry}"));
        for outside in [["--until", "1d"], ["--since", "0s"], ["--entry", "999999"]] {
            let line = period(&outside);
            assert!(
                line.starts_with(&format!("the selected period isn't in the archive: {starts}")),
                "{line}"
            );
        }
    }
}
