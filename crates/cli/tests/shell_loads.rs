//! What `pontoon cli` reports when a load stops, and its `--pipe` and `--scan`.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    process::Stdio,
    thread,
};

use bytes::BytesMut;
use nix::sys::signal::Signal;
use pontoon_resp::{Reply, encode_request};

use crate::{
    shell::{cli, with_input},
    support::{Cluster, Ended, Process, bulk, pontoon, text},
};

fn protocol(lines: &str) -> BytesMut {
    let mut requests = BytesMut::new();
    for line in lines.lines() {
        encode_request(&Vec::from_iter(line.split(' ')), &mut requests);
    }
    requests
}

#[test]
fn a_load_that_stops_says_which_lines_ran() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster.connect(1);
    for mode in [&[][..], &["--pipe"]] {
        for (input, report, count) in [
            (
                "INCR n\n# Don't stop here.\n\nINCR n\nNOPE\nINCR n",
                ["line 5: ERR unknown", "lines 1 to 4 ran"],
                "2",
            ),
            (
                "INCR n\nMULTI\nINCR n\nINCR\nEXEC",
                ["line 4: ERR wrong number", "the transaction from line 2 on was not executed; line 1 ran"],
                "1",
            ),
            (
                "MULTI\nINCR n\nEXEC\nMULTI\nINCR n\nEXEC\nMULTI\nINCR n\nECHO \"\nEXEC",
                ["line 9: not executed", "the transaction from line 7 on was not executed; lines 1 to 6 ran"],
                "2",
            ),
            (
                "MULTI\nINCR n\nHSET h a 1 b\nEXEC\nINCR n\nSELECT 0\nINCR n",
                ["line 4: executed, but one command failed with ERR wrong number", "were skipped"],
                if mode.is_empty() { "1" } else { "2" },
            ),
            ("INCR n\nMULTI\nINCR n\nEXEC now\nINCR n", ["line 4: EXECABORT", "line 1 ran"], "1"),
            ("INCR n\nHGET n f\nSELECT 99\nINCR n", ["line 2: WRONGTYPE", "lines 1 to 2 ran"], "1"),
        ] {
            client.ask("DEL n");
            with_input(&cluster, mode, input).expect(1, &report);
            assert_eq!(client.ask("GET n"), bulk(count), "{mode:?} {input}");
        }
        for line in [
            "AUHT sesame",
            "ACL SETUSER a <sesame",
            "ACL SETUSER a #sesame",
            "ACL SETUSER a sesame",
            "user a on >sesame ~* +@all",
            "REDIS_PASSWORD=sesame",
            "sesame42",
            "ACL\u{a0}SETUSER\u{a0}a\u{a0}>sesame",
            "ACL SETUSER\u{a0}a\u{a0}>sesame",
            "ACL SETUSER a +@all\u{a0}>sesame",
            "HELLO 3 AUTH\u{a0}a\u{a0}sesame",
            "CONFIG SET requirepass\u{a0}sesame 1",
        ] {
            let each = Vec::from_iter(["each"].into_iter().chain(line.split(' ')));
            let each = Ended::of(pontoon(&each).env("PONTOON_SERVERS", cluster.address(1)));
            for ended in [with_input(&cluster, mode, line), each] {
                assert!(!ended.expect(1, &["ERR"]).text().contains("sesame"), "{}", ended.text());
            }
        }
    }
}

#[test]
fn an_interrupt_between_lines_reports_the_discarded_transaction() {
    let cluster = Cluster::start(1, &[]);
    let (stdin, mut input) = io::pipe().unwrap();
    let errors = File::create(cluster.path("errors")).unwrap();
    let mut load = Process::spawn(cli(&cluster, &[]).stdin(stdin).stdout(Stdio::piped()).stderr(errors));
    input.write_all(b"INCR n\nMULTI\nINCR n\n").unwrap();
    let mut replies = BufReader::new(load.take_stdout()).lines();
    assert_eq!(replies.nth(2).unwrap().unwrap(), "QUEUED");
    load.signal(Signal::SIGINT);
    assert_eq!(load.wait().code(), Some(130));
    let errors = fs::read_to_string(cluster.path("errors")).unwrap();
    assert!(errors.contains("the transaction from line 2 on was not executed; line 1 ran"), "{errors}");
    assert_eq!(cluster.connect(1).ask("GET n"), bulk("1"));
}

#[test]
fn the_redis_protocol_needs_pipe_and_keeps_every_byte() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster.connect(1);
    let value = b"\xef\xbb\xbf\xff\xfe\r\nflushdb\n\0";
    let mut input = protocol("SET kept 1");
    encode_request(&[&b"SET"[..], b"piped", value], &mut input);
    with_input(&cluster, &[], &input).expect(1, &["line 1: not executed", "--pipe"]);
    with_input(&cluster, &["--pipe"], &input[..input.len() - 4])
        .expect(1, &["command 2: not executed: the input ends in the middle", "command 1 ran"]);
    assert_eq!(with_input(&cluster, &["--pipe"], &input).expect(0, &[]).text(), "errors: 0, replies: 2\n");

    with_input(&cluster, &["-x", "set", "last"], value).expect(0, &[]);
    let mut put = pontoon(&["put", "put", "-", "--servers", &cluster.address(1)]);
    Ended::of(put.stdin(File::open(cluster.path("input")).unwrap())).expect(0, &[]);
    for key in ["piped", "last", "put"] {
        assert_eq!(client.call(&["GET", key]), Reply::Bytes(value[..].into()), "{key}");
    }

    with_input(&cluster, &["--pipe"], protocol("HGET kept a\nHGET kept b\nINCR kept"))
        .expect(1, &["commands 1 to 2: WRONGTYPE", "errors: 2, replies: 3"]);
}

/// A pipeline that only writes would stall, once the other side stops reading from it.
#[test]
fn a_pipe_keeps_moving_with_large_requests_and_replies() {
    let cluster = Cluster::start(1, &[]);
    let input = protocol(&format!("GETSET k {}\n", "v".repeat(1 << 20)).repeat(70));
    for mode in [&["--pipe"][..], &["--pipe", "--direct"]] {
        with_input(&cluster, mode, &input).expect(0, &["errors: 0, replies: 70"]);
    }
}

#[test]
fn a_pipe_is_applied_exactly_once_through_a_killed_leader() {
    const PART: usize = 10_000;
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.await_leader();
    let (stdin, mut input) = io::pipe().unwrap();
    let mut load = Process::spawn(cli(&cluster, &["--pipe"]).stdin(stdin).stdout(Stdio::piped()));
    let mut push = move |part: usize| {
        let lines: String = (part * PART..(part + 1) * PART).map(|n| format!("RPUSH list {n}\n")).collect();
        input.write_all(&protocol(&lines)).unwrap();
    };
    // When this returns, the load has read most of the part, and its window is full.
    push(0);
    thread::scope(|scope| {
        scope.spawn(move || push(1));
        cluster.kill(leader);
    });
    assert!(load.wait().success());
    assert_eq!(
        io::read_to_string(load.take_stdout()).unwrap(),
        format!("errors: 0, replies: {}\n", 2 * PART)
    );
    cluster.restart(leader);
    let Reply::Array(list) = cluster.connect(cluster.await_leader()).ask("LRANGE list 0 -1") else {
        panic!()
    };
    assert!(list.iter().map(text).eq((0..2 * PART).map(|n| n.to_string())), "{} elements", list.len());
}

#[test]
fn scan_lists_the_matching_keys_of_every_shard() {
    let mut cluster = Cluster::start_some(1, 2, &[]);
    cluster.split(1, 8192, &[2]);
    let mut keys: Vec<_> = (0..50).map(|n| format!("user:{n}")).collect();
    let input: String = keys.iter().map(|key| format!("SET {key} 1\nSET other:{key} 1\n")).collect();
    with_input(&cluster, &["--pipe"], input).expect(0, &["errors: 0, replies: 100"]);
    let scan = |flags: &[&str]| Ended::of(cli(&cluster, &["--scan"]).args(flags)).expect(0, &[]).text();
    let found = scan(&["--pattern", "user:*", "--count", "7"]);
    let mut found: Vec<_> = found.lines().collect();
    found.sort_unstable();
    keys.sort();
    assert_eq!(found, keys);
    assert_eq!(scan(&[]).lines().count(), 100);
    assert_eq!(scan(&["-n", "1"]), "");
    Ended::of(&mut cli(&cluster, &["--scan", "--direct"])).expect(1, &["only one shard"]);
}

#[test]
fn a_comment_after_a_command_never_becomes_its_arguments() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster.connect(1);
    client.ask("SET orders precious");
    for mode in [&[][..], &["--pipe"]] {
        for line in [
            "DEL a  # not orders",
            "DEL 'a'\t#not orders",
            "DEL a ## orders",
            "DEL # orders",
            "RPUSH l a #todo",
        ] {
            with_input(&cluster, mode, line).expect(1, &["line 1: not executed", "comment"]);
        }
    }
    assert_eq!(client.ask("EXISTS orders l"), Reply::Integer(1));
    let arguments = "SET a #\nSET a #fff GET\nSET a 'b # c'\nSET a b#c\nRPUSH #l #a '#' \"#b\" #a1b2c3\n\
        HSET h a 1 tag #rust\nSORT #l ALPHA GET # GET #\n";
    with_input(&cluster, &[], arguments).expect(0, &[]);
    assert_eq!(client.ask("LLEN #l"), Reply::Integer(4));
}
