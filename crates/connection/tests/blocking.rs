//! The deadline of a blocking command.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pontoon_connection::{Action, blocking::wait_for_data, notify::BlockedClients};
use pontoon_kv::{Command, Database, NodeId};
use pontoon_replica::{Answer, NotExecuted};
use pontoon_resp::Reply;

use crate::support::Driver;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Starts a command that a proxy first sent `waited` ago.
fn block(request: &'static str, waited: Duration) -> Driver {
    block_among(Arc::default(), request, waited)
}

pub(crate) fn block_among(blocked: Arc<BlockedClients>, request: &'static str, waited: Duration) -> Driver {
    let words: Vec<Bytes> = request.split(' ').map(Bytes::from).collect();
    let command = Command::parse(Database::FIRST, &words).expect("the command is valid");
    let call = command.blocking_call().ok().flatten().expect("the command blocks");
    let mut driver = Driver::direct();
    driver.request(Action::Task(wait_for_data(call, waited, NodeId(1), 0, blocked, |_, _| None)));
    driver
}

fn no_elements() -> Answer {
    Answer::Reply(Reply::Array(vec![Reply::Integer(0)]))
}

/// Returns the time until the command times out.
fn time_left(mut driver: Driver) -> Duration {
    assert_eq!(driver.read(), "", "the command has timed out already");
    let left = driver.sleep();
    assert_eq!(driver.read(), "_\r\n");
    left
}

#[test]
fn a_held_poll_waits_briefly_after_its_first_look() {
    for (request, waited, held, left) in [
        ("XREAD BLOCK 100 STREAMS s 0", 0, 500, 100),
        ("XREAD BLOCK 30 STREAMS s 0", 0, 500, 30),
        ("XREAD BLOCK 550 STREAMS s 0", 0, 500, 100),
        ("XREAD BLOCK 100 STREAMS s 0", 500, 0, 100),
        ("XREAD BLOCK 30 STREAMS s 0", 500, 0, 30),
        ("XREAD BLOCK 2000 STREAMS s 0", 0, 500, 1500),
        ("XREAD BLOCK 2000 STREAMS s 0", 700, 500, 800),
    ] {
        let mut driver = block(request, ms(waited));
        driver.now += ms(held);
        driver.answer(Answer::Reply(Reply::NullArray));
        assert_eq!(time_left(driver), ms(left), "{request}, waited {waited}, held {held}");
    }
}

#[test]
fn a_local_count_is_not_the_first_look() {
    let mut driver = block("BLPOP k 0.2", Duration::ZERO);
    driver.answer(no_elements());
    driver.now += ms(500);
    driver.answer(no_elements());
    assert_eq!(time_left(driver), ms(100));
}

#[test]
fn a_failed_look_does_not_extend_the_deadline() {
    let mut driver = block("XREAD BLOCK 100 STREAMS s 0", Duration::ZERO);
    driver.now += ms(500);
    driver.answer(Answer::NotExecuted(NotExecuted::NoMajority));
    assert_eq!(driver.host.disconnects.len(), 1);
}

#[test]
fn later_looks_do_not_extend_the_deadline() {
    let blocked = Arc::<BlockedClients>::default();
    let mut driver = block_among(blocked.clone(), "XREAD BLOCK 100 STREAMS s 0", Duration::ZERO);
    driver.answer(Answer::Reply(Reply::NullArray));
    driver.now += ms(80);
    blocked.wake_all();
    driver.run();
    driver.answer(Answer::Reply(Reply::NullArray));
    assert_eq!(time_left(driver), ms(20));
}
