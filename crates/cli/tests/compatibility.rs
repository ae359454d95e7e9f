//! Every version can read the data written by earlier versions.
//!
//! The samples in `compatibility/` never change. Each was written by a build that its name
//! identifies, and [`recipes`] adds new ones. Levels 1 to 4 are commits b5527302, de2a1917,
//! 7b32bd6a and 470a9997.
//!
//! - `<level>-log`: a directory after `kill -9` with every type in its log, the same after a clean
//!   stop, a backup, an archive, and the replies that they must give.
//! - `<level>-upgraded-log`: the same, from a cluster that each level's build has served in turn.
//! - `<level>`: a directory whose values are in the state store, a backup and an archive.
//! - `<level>-shards`: the same from a cluster that has split. Its archive is encrypted.
//! - `revision-3*`: revision 3 of level 2, from commit 1930764a.
//! - `earlier-<commit>`, `development`: builds with earlier revisions of level 2, whose logs are
//!   refused.

mod recipes;

use std::{fs, path::Path, process::Command};

use bytes::BytesMut;
use pontoon_kv::{EARLIER_BUILD_ADVICE, FeatureLevel};
use pontoon_resp::{Protocol, Reply, encode};
use pontoon_watchdog::Watchdog;
use tempfile::TempDir;

use crate::support::{Connection, Ended, SingleServer, array, bulk, free_port, pontoon, text};

const PONTOON: &str = env!("CARGO_BIN_EXE_pontoon");

/// The frozen levels. They are listed here so that removing one from the table fails the tests.
const FROZEN: [u32; 4] = [1, 2, 3, 4];

fn level_of(server: &SingleServer) -> u32 {
    let info = text(&server.call(&["INFO", "raft"]));
    info.lines().find_map(|line| line.strip_prefix("raft_feature_level:")).unwrap().parse().unwrap()
}

/// Returns a read with its reply in RESP, which stays stable even if we rename our types.
fn reply_line(server: &SingleServer, read: &str) -> String {
    let mut reply = BytesMut::new();
    encode(&server.call(&words(read)), Protocol::Resp2, &mut reply);
    format!("{read}: {}\n", reply.escape_ascii())
}

/// Serves the sample's directory `data`, and compares its replies with the recorded ones.
fn check_replies(sample: &Path, data: &str, level: u32) -> SingleServer {
    let server = SingleServer::start(&sample.join(data), &[]);
    let replies = fs::read_to_string(sample.join("replies")).unwrap();
    assert!(!replies.is_empty());
    for line in replies.split_inclusive('\n') {
        assert_eq!(reply_line(&server, line.split_once(": ").unwrap().0), line, "{data} at level {level}");
    }
    assert_eq!(level_of(&server), level, "{data}");
    server
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run(program: &str, args: &[&str], directory: &Path) {
    Ended::of(Command::new(program).args(args).current_dir(directory)).expect(0, &[]);
}

fn tool(line: &str, directory: &Path) -> Ended {
    Ended::of(pontoon(&words(line)).current_dir(directory))
}

/// Runs a server that is expected to refuse its directory.
fn refuse_to_serve(data: &str, directory: &Path) -> Ended {
    let (client, peer) = (free_port(), free_port());
    let ports = format!("--listen 127.0.0.1:{client} --peer-listen 127.0.0.1:{peer}");
    tool(&format!("serve --stop-on-stdin-eof --data {data} {ports}"), directory)
}

fn file(sample: &str) -> String {
    format!("{}/tests/compatibility/{sample}.tgz", env!("CARGO_MANIFEST_DIR"))
}

fn unpack(sample: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    run("tar", &["-xzf", &file(sample)], directory.path());
    directory
}

fn verify(names: &[&str], sample: &Path) {
    for name in names {
        tool(&format!("verify {name} --max-age 36500d"), sample).expect(0, &["intact"]);
    }
}

fn check_restores(sample: &Path, level: u32) {
    verify(&["backup", "archive"], sample);
    for source in ["backup", "archive"] {
        tool(&format!("restore {source} --keep-users --data from-{source}"), sample).expect(0, &[]);
        check_replies(sample, &format!("from-{source}"), level);
    }
}

fn check_log_sample(sample: &Path, level: u32) {
    verify(&["killed", "stopped"], sample);
    for data in ["killed", "stopped"] {
        check_replies(sample, data, level);
    }
    check_restores(sample, level);
}

#[test]
fn every_frozen_level_has_samples() {
    let frozen = FeatureLevel::all().filter(|level| level.rules().is_frozen);
    assert_eq!(Vec::from_iter(frozen.map(|level| level.0)), FROZEN);
}

#[test]
fn the_logs_of_all_frozen_levels_replay() {
    let watchdog = Watchdog::start();
    for level in FROZEN {
        watchdog.reset();
        check_log_sample(unpack(&format!("{level}-log")).path(), level);
    }
}

#[test]
fn the_log_of_a_cluster_that_began_at_level_1_replays() {
    let watchdog = Watchdog::start();
    for level in FROZEN.into_iter().filter(|level| *level >= 3) {
        watchdog.reset();
        check_log_sample(unpack(&format!("{level}-upgraded-log")).path(), level);
    }
}

/// From level 4 on, a clean stop flushes the state, so the `-log` samples cover it.
#[test]
fn the_states_of_levels_1_to_3_are_readable() {
    let watchdog = Watchdog::start();
    for level in 1..=3 {
        watchdog.reset();
        let sample = unpack(&level.to_string());
        verify(&["data"], sample.path());
        assert_eq!(check_replies(sample.path(), "data", level).call(&["GET", "last"]), bulk("entry"));
        check_restores(sample.path(), level);
    }
}

#[test]
fn shards_of_all_frozen_levels_are_readable() {
    let watchdog = Watchdog::start();
    for level in FROZEN {
        watchdog.reset();
        let directory = unpack(&format!("{level}-shards"));
        for line in [
            "verify data/shard-0",
            "verify data/shard-8192",
            "verify backup",
            "verify archive --identity-file key --max-age 36500d",
            "restore backup --keep-users --data restored",
            "restore archive --identity-file key --data replayed",
        ] {
            tool(line, directory.path()).expect(0, &[]);
        }
        for data in ["data", "restored", "replayed"] {
            let start = |shard| SingleServer::start(&directory.path().join(data).join(shard), &[]);
            let (parent, child) = (start("shard-0"), start("shard-8192"));
            for (server, key) in [(&parent, "b"), (&child, "a")] {
                assert_eq!(server.call(&["GET", key]), bulk("before,after"), "{data}");
                assert_eq!(server.call(&["DBSIZE"]), Reply::Integer(1), "{data}");
                assert_eq!(level_of(server), level, "{data}");
            }
            assert_eq!(parent.call(&["ACL", "USERS"]), array(&["default", "shop"]), "{data}");
            let mut pinned = Connection::open(child.port).unwrap();
            assert_eq!([pinned.ask("SELECT 3"), pinned.ask("GET b")], [Reply::Ok, bulk("pinned")], "{data}");
        }
    }
}

#[test]
fn revision_3_of_level_2_is_migrated() {
    let (_watchdog, sample) = (Watchdog::start(), unpack("revision-3"));
    let sample = sample.path();
    for data in ["killed", "stopped"] {
        refuse_to_serve(data, sample).expect(1, &["must be migrated", "`pontoon recover`"]);
        for command in ["verify", "inspect"] {
            tool(&format!("{command} {data}"), sample).expect(0, &["must be migrated"]);
        }
        tool(&format!("recover {data} --accept-loss"), sample).expect(0, &[]);
        check_replies(sample, data, 2);
    }
    check_restores(sample, 2);
}

#[test]
fn a_migration_reports_an_acknowledged_write_that_it_refuses() {
    let (_watchdog, sample) = (Watchdog::start(), unpack("revision-3-doubtful"));
    let sample = sample.path();
    let report = ["EVAL \"flat\" in database 0: it has exceeded a limit", EARLIER_BUILD_ADVICE];
    tool("verify archive --max-age 36500d", sample).expect(1, &report);
    for (line, data) in [("recover killed --accept-loss", "recovered"), ("restore archive", "restored")] {
        tool(&format!("{line} --data {data}"), sample).expect(1, &report).expect(1, &["is ready to serve"]);
        let server = SingleServer::start(&sample.join(data), &[]);
        assert_eq!(server.call(&["JSON.GET", "flat", "$.a[0:2]"]), bulk("[8,7]"));
    }
    tool("restore backup --keep-users --data whole", sample).expect(0, &[]);
    assert_eq!(check_replies(sample, "whole", 2).call(&["JSON.GET", "flat", "$.a[0:2]"]), bulk("[8,207]"));
}

#[test]
fn data_of_earlier_builds_opens_whole_or_is_refused_with_advice() {
    let watchdog = Watchdog::start();
    let expect_advice = |ended: Ended| {
        assert!(!ended.expect(1, &[EARLIER_BUILD_ADVICE]).text().contains("corrupt"), "{}", ended.text());
    };
    for (name, directories, has_usable_backup) in [
        ("earlier-93780ba4", &["killed", "stopped"][..], false),
        ("earlier-86ada460", &["killed", "stopped"], true),
        ("development", &["data"], true),
    ] {
        watchdog.reset();
        let sample = unpack(name);
        let sample = sample.path();
        for data in directories {
            for command in ["verify", "inspect", "recover --accept-loss"] {
                expect_advice(tool(&format!("{command} {data}"), sample));
            }
            expect_advice(refuse_to_serve(data, sample));
        }
        expect_advice(tool("verify archive --max-age 36500d", sample));
        expect_advice(tool("restore archive --data replayed", sample));
        let restored = tool("restore backup --keep-users --data restored", sample);
        if has_usable_backup {
            restored.expect(0, &[]);
            check_replies(sample, "restored", 2);
        } else {
            expect_advice(restored);
            expect_advice(tool("verify backup", sample));
        }
    }
}
