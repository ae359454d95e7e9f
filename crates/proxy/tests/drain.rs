//! When a relay disconnects its client during proxy shutdown.

use std::time::Duration;

use pontoon_proxy::Drain;

use crate::{
    pops::{JOB, with_pop},
    script::{NOTHING, Script, Server},
};

fn drain(script: &mut Script, began_at: Duration) -> Drain {
    let now = script.now;
    script.parts(1).0.drain(began_at, now)
}

#[test]
fn a_busy_client_is_closed_between_two_requests() {
    let mut script = Script::new();
    script.connect(1);
    let began_at = script.now;
    while drain(&mut script, began_at) != Drain::Paused {
        script.send(1, "INCR n");
        script.pass(5);
        assert!(matches!(drain(&mut script, began_at), Drain::Until(_)));
        script.reply(1, ":1");
    }
    assert!((900..1_000).contains(&(script.now - began_at).as_millis()));
}

#[test]
fn a_client_that_never_pauses_is_eventually_closed() {
    let mut script = Script::new();
    script.connect(1);
    let began_at = script.now;
    script.send(1, "*2;$3;GET");
    script.pass(2_900);
    assert!(matches!(drain(&mut script, began_at), Drain::Until(_)));
    script.pass(100);
    assert_eq!(drain(&mut script, began_at), Drain::Over);
}

#[test]
fn a_drain_settles_a_pop_whose_server_has_failed() {
    for (reply, expected) in [(JOB, &["1 < *2 +foo +job", "1 is closed"][..]), (":0", &["1 is closed"])] {
        let mut script = with_pop("BRPOP foo 0");
        script.set(&["a"], Server::Silent);
        assert_eq!(script.stop(1), NOTHING);
        assert_eq!(script.pass(1_000), ["1 -> a", "1 -> b"]);
        assert_eq!(script.reply(1, "+OK"), ["b < AGAIN 1000 WRITE 1 1 1"]);
        assert_eq!(script.reply(1, reply), expected);
        assert_eq!(script.requeues, NOTHING);
    }
}

#[test]
fn a_client_that_leaves_during_a_drain_has_its_pop_requeued() {
    let mut script = with_pop("BRPOP foo 0");
    script.stop(1);
    assert_eq!(script.close(1), ["1 is closed"]);
    assert_eq!(script.requeues, ["a < REQUEUE 1 2"]);
}

#[test]
fn an_unauthenticated_client_cannot_prolong_a_drain() {
    let mut script = Script::with_password();
    let began_at = script.now;
    script.send(1, "*2;$3;GET");
    assert_eq!(drain(&mut script, began_at), Drain::Until(Some(began_at + Duration::from_secs(1))));
    script.pass(1_000);
    assert_eq!(drain(&mut script, began_at), Drain::Evict);
}
