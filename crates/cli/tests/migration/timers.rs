//! Timers that are due, but not yet recorded, don't get lost on the way to another cluster.

use pontoon_resp::Reply;

use super::{data::run, pontoon};
use crate::support::Cluster;

const TIMERS: i64 = 12_000;

fn recording() -> Cluster {
    Cluster::start(1, &["--db0-bytes-max", "1GiB", "--db0-record-expired", "yes"])
}

/// Returns a cluster that needs seconds to record its overdue timers. Every tenth is a hash whose
/// field expires just after the key.
fn with_backlog() -> Cluster {
    let cluster = recording();
    let script = "for i = 1, ARGV[1] do local key = 'timer:' .. i \
                  if i % 10 == 0 then redis.call('HSETEX', key, 'PX', 2, 'FIELDS', 1, 'f', i) \
                  else redis.call('SET', key, i) end redis.call('PEXPIRE', key, 1000) \
                  if i % 20 == 0 then redis.call('HPEXPIRE', key, 1001, 'FIELDS', 1, 'f') end end";
    assert_eq!(cluster.connect(1).call(&["EVAL", script, "0", &TIMERS.to_string()]), Reply::Nil);
    cluster
        .wait_until("the timers are due", || cluster.connect(1).ask("XLEN __expired__") != Reply::Integer(0));
    cluster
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
    let source = with_backlog();
    pontoon(&target, &["copy", &format!("redis://{}", source.address(1)), "--match", "*"]).expect(0, &[]);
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
        let url = format!("redis://{}", source.address(1));
        pontoon(&target, &["copy", &url, "--match", pattern]).expect(code, &[text]);
    }
}

#[test]
fn a_scan_keeps_the_timers_that_are_due() {
    let target = recording();
    let source = with_backlog();
    pontoon(&target, &["import", &format!("redis://{}", source.address(1)), "--scan"]).expect(0, &[]);
    assert_all_fire(&target);
}

#[test]
fn a_scan_that_misses_timers_stops() {
    let source = with_backlog();
    let url = format!("redis://{}", source.address(1));
    pontoon(&recording(), &["import", &url, "--scan", "--skip", "__expired__"])
        .expect(1, &["--accept-loss timers"]);
}
