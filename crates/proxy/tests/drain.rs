//! When the relay of a proxy that stops closes its client.

use std::time::Duration;

use pontoon_proxy::Drain;

use crate::script::Script;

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
fn a_client_that_never_pauses_is_closed_in_the_end() {
    let mut script = Script::new();
    script.connect(1);
    let began_at = script.now;
    script.send(1, "*2;$3;GET");
    script.pass(2_900);
    assert!(matches!(drain(&mut script, began_at), Drain::Until(_)));
    script.pass(100);
    assert_eq!(drain(&mut script, began_at), Drain::Over);
}
