//! The proxy's reports of writes that are waiting for earlier reads.

use crate::script::{NOTHING, Script};

/// Connects client 1 to a server that takes reports. The pool has an idle session.
fn connected() -> Script {
    let mut script = Script::new();
    script.send(1, "INCR n");
    script.reply(1, "+OK 1 QUEUED");
    assert_eq!(script.reply(1, ":1"), ["1 < :1"]);
    script
}

/// Sends a write behind a read that is already in flight.
fn queue_write(script: &mut Script) {
    script.send(1, "GET a");
    assert_eq!(script.send(1, "INCR b"), ["a < QUEUED 0 incr b"]);
}

#[test]
fn each_write_behind_a_read_is_reported_once_on_arrival() {
    for read in ["GET a", "HGETALL a", "DBSIZE"] {
        let mut script = connected();
        script.send(1, read);
        assert_eq!(script.send(1, "INCR b"), ["a < QUEUED 0 incr b"], "{read}");
        assert_eq!(script.send(1, "GET c;DEL d e"), ["a < QUEUED 0 del d e"], "{read}");
        assert_eq!(script.pass(50), NOTHING);
    }
}

#[test]
fn the_reports_are_cleared_once_nothing_is_queued() {
    let mut script = connected();
    queue_write(&mut script);
    assert_eq!(script.reply(1, ":0"), ["1 < :0", "a < WRITE 1 2 2 INCR b", "a < QUEUED"]);
    assert_eq!(script.send(1, "INCR c"), ["a < WRITE 1 3 2 INCR c"]);
}

#[test]
fn a_report_follows_the_clients_database_and_transaction() {
    let mut script = connected();
    queue_write(&mut script);
    assert_eq!(script.send(1, "SELECT 2;MULTI;INCR c"), NOTHING);
    assert_eq!(script.send(1, "EXEC"), ["a < QUEUED 2 incr c"]);
}

#[test]
fn a_write_behind_a_blocking_command_is_not_reported() {
    for requests in ["BLPOP q 0", "XREAD BLOCK 0 STREAMS s 0", "GET a;BLPOP q 0", "GET a;WAIT 1 0"] {
        let mut script = connected();
        script.send(1, requests);
        assert_eq!(script.send(1, "INCR b"), NOTHING, "{requests}");
    }
}

#[test]
fn a_client_that_stops_reading_loses_its_reports() {
    let mut script = connected();
    queue_write(&mut script);
    script.stop_reading(1, 16 << 20);
    assert_eq!(script.send(1, "INCR c"), ["a < QUEUED"]);
}

#[test]
fn a_server_that_would_reply_gets_no_report() {
    let mut script = Script::new();
    script.connect(1);
    assert_eq!(script.send(1, "GET a;INCR b"), ["a < GET a"]);
}
