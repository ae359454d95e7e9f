//! Timers that are due, but not yet recorded, don't get lost on the way to another cluster.

use std::thread;

use pontoon_resp::Reply;

use super::{data::run, import_files::words, pontoon};
use crate::support::{Cluster, Ended};

const TIMERS: i64 = 12_000;

fn recording() -> Cluster {
    Cluster::start(1, &["--db0-bytes-max", "1GiB", "--db0-record-expired", "yes"])
}

/// Returns a cluster that needs minutes to record its overdue timers. Every tenth is a hash whose
/// field expires just after the key.
fn with_backlog() -> Cluster {
    let cluster = recording();
    run(&mut cluster.connect(1), "CONFIG SET chunks-freed-max 1; ACL SETUSER operator on >secret +@all");
    let script = "for i = 1, ARGV[1] do local key = 'timer:' .. i \
                  if i % 10 == 0 then redis.call('HSETEX', key, 'PX', 2, 'FIELDS', 1, 'f', i) \
                  else redis.call('SET', key, i) end redis.call('PEXPIRE', key, 1000) \
                  if i % 20 == 0 then redis.call('HPEXPIRE', key, 1001, 'FIELDS', 1, 'f') end end";
    assert_eq!(cluster.connect(1).call(&["EVAL", script, "0", &TIMERS.to_string()]), Reply::Nil);
    cluster
        .wait_until("the timers are due", || cluster.connect(1).ask("XLEN __expired__") != Reply::Integer(0));
    cluster
}

/// Runs a tool that reads from `source`. Once the tool has noted its position in the expiry stream,
/// the source works off its backlog at full speed.
fn read_backlog(source: &Cluster, target: &Cluster, tool: &str, options: &[&str]) -> Ended {
    let url = format!("redis://{}", source.address(1));
    let mut operator = source.connect(1);
    run(&mut operator, "AUTH operator secret");
    thread::scope(|scope| {
        let tool = scope.spawn(|| pontoon(target, &[&[tool, &url], options].concat()));
        source.wait_until("the tool looks at the stream", || {
            let calls = words(operator.ask("INFO commandstats"));
            tool.is_finished() || calls.contains("cmdstat_xinfo") || calls.contains("cmdstat_xrevrange")
        });
        run(&mut operator, "CONFIG SET chunks-freed-max 4096");
        tool.join().unwrap()
    })
}

fn assert_all_fire(target: &Cluster) {
    let mut client = target.connect(1);
    target.wait_until("only the stream is left", || client.ask("DBSIZE") == Reply::Integer(1));
    // The other hashes have lost their only field before their deadline.
    assert_eq!(client.ask("XLEN __expired__"), Reply::Integer(TIMERS - TIMERS / 20));
}

#[test]
fn an_export_keeps_the_timers_that_are_due() {
    let target = recording();
    let file = target.path("dump.rdb");
    pontoon(&with_backlog(), &["export", file.to_str().unwrap(), "--for", "redis-8.8"]).expect(0, &[]);
    pontoon(&target, &["import", "dump.rdb"]).expect(0, &[]);
    assert_all_fire(&target);
}

#[test]
fn a_copy_that_includes_the_stream_keeps_the_timers_that_are_due() {
    let target = recording();
    read_backlog(&with_backlog(), &target, "copy", &["--match", "*"]).expect(0, &[]);
    assert_all_fire(&target);
}

#[test]
fn a_copy_fails_if_a_matching_timer_fired_earlier_and_is_unread() {
    let (source, target) = (recording(), recording());
    let mut client = source.connect(1);
    run(&mut client, "XGROUP CREATE __expired__ w 0 MKSTREAM; SET timer:1 v PX 1; SET timer:2 v EX 9999");
    source.wait_until("the timer fires", || client.ask("XLEN __expired__") == Reply::Integer(1));
    let url = format!("redis://{}", source.address(1));
    pontoon(&target, &["copy", &url, "--match", "timer:*"]).expect(1, &["1 matching timers fired"]);
    client.ask("XREADGROUP GROUP w one STREAMS __expired__ >");
    pontoon(&target, &["copy", &url, "--match", "timer:*"]).expect(0, &[]);
}

#[test]
fn a_copy_fails_only_if_it_misses_a_matching_timer() {
    let target = recording();
    for (pattern, code, text) in [("timer:*", 1, "matching timers fired"), ("other", 0, "copied: 1")] {
        let source = with_backlog();
        run(&mut source.connect(1), "SET other value EX 9999; ACL SETUSER default -config");
        read_backlog(&source, &target, "copy", &["--match", pattern]).expect(code, &[text]);
    }
}

#[test]
fn a_scan_keeps_the_timers_that_are_due() {
    let target = recording();
    read_backlog(&with_backlog(), &target, "import", &["--scan"]).expect(0, &[]);
    assert_all_fire(&target);
}

#[test]
fn a_scan_that_misses_timers_stops() {
    read_backlog(&with_backlog(), &recording(), "import", &["--scan", "--skip", "__expired__"])
        .expect(1, &["--accept-loss timers"]);
}
