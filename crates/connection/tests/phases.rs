//! The phases and timers of a connection.

use std::time::Duration;

use pontoon_connection::{
    Action, End, Progress, REQUEST_TIMEOUT_DEFAULT, Task,
    protocol::{Notice, POSITION_INTERVAL},
    tracking::Options,
};
use pontoon_kv::{
    Command,
    registry::{FOR_SUBSCRIBERS, PUBSUB, Spec, class},
};
use pontoon_replica::{Answer, NotExecuted, Outage, Request};
use pontoon_resp::Reply;

use crate::support::Driver;

const MS: Duration = Duration::from_millis(1);
const CUT_OFF: Option<Outage> = Some(Outage::CutOff);
const ONE: Answer = Answer::Reply(Reply::Integer(1));

fn get() -> Action<()> {
    Action::Request(Request::Plain(Command::get("k")))
}

/// A blocking command whose attempt is in flight.
fn pop() -> Action<()> {
    let attempt = Request::Take(Command::get("k"));
    Action::Task(Task::after_answer(attempt, |_, answer| Progress::Answer(answer)).blocking())
}

fn killed() -> String {
    let mut notice = bytes::BytesMut::new();
    Notice::Killed.encode(&mut notice);
    String::from_utf8_lossy(&notice).into_owned()
}

#[test]
fn an_ordinary_request_sets_no_timer() {
    let mut driver = Driver::proxied();
    driver.request(get());
    assert_eq!(driver.machine.wake_at(), None);
    driver.answer(ONE);
    assert_eq!((driver.machine.wake_at(), driver.end()), (None, None));
}

#[test]
fn a_stopping_server_closes_idle_clients_one_by_one() {
    for (place, time) in [(0, 100 * MS), (7, 107 * MS), (899, 999 * MS), (900, 100 * MS)] {
        let mut driver = Driver::direct();
        driver.host.place = place;
        driver.stop();
        assert_eq!(driver.end(), None);
        assert_eq!((driver.sleep(), driver.end()), (time, Some(End::Orderly)));
    }
}

/// A proxy that hangs delays the stop no longer than many idle clients would.
#[test]
fn a_stopping_server_gives_a_proxy_time_to_move_a_subscriber() {
    for (is_proxied, is_subscriber, time) in [(true, true, 750), (true, false, 100), (false, true, 100)] {
        let mut driver = if is_proxied { Driver::proxied() } else { Driver::direct() };
        driver.host.recipient.is_subscriber = is_subscriber;
        driver.stop();
        let elapsed: Duration =
            std::iter::from_fn(|| driver.end().is_none().then(|| driver.sleep())).take(5).sum();
        assert_eq!((elapsed, driver.end()), (time * MS, Some(End::Orderly)));
    }
}

#[test]
fn the_last_request_of_an_idle_client_is_refused() {
    let mut driver = Driver::direct();
    driver.stop();
    driver.request(get());
    assert_eq!(driver.end(), None, "the client hasn't taken the refusal");
    assert!(driver.read().contains("stopping") && driver.host.submitted.is_empty());
    assert_eq!(driver.end(), Some(End::Orderly));
}

#[test]
fn a_stopping_server_answers_and_lets_the_proxy_fail_over() {
    let mut driver = Driver::proxied();
    driver.request(get());
    driver.stop();
    assert_eq!(driver.end(), None);
    driver.answer(ONE);
    assert_eq!((&*driver.read(), driver.end()), (":1\r\n", Some(End::Orderly)));
}

#[test]
fn an_outage_closes_idle_clients_after_the_request_timeout() {
    let mut driver = Driver::direct();
    driver.set_outage(CUT_OFF);
    driver.now += 1000 * MS;
    driver.set_outage(None);
    assert_eq!(driver.machine.wake_at(), None);
    driver.set_outage(CUT_OFF);
    driver.now += 1000 * MS;
    driver.set_outage(Some(Outage::DiskFull));
    assert_eq!(driver.sleep(), REQUEST_TIMEOUT_DEFAULT - 1000 * MS);
    driver.request(get());
    assert!(driver.read().contains("is full"));
    assert_eq!(driver.end(), Some(End::Orderly));
}

#[test]
fn a_client_that_connects_during_an_outage_gets_one_second() {
    let mut driver = Driver::during(CUT_OFF);
    driver.set_outage(CUT_OFF);
    driver.request(Action::Reply(Reply::Ok));
    assert_eq!(driver.read(), "+OK\r\n");
    assert_eq!([driver.sleep(), driver.sleep()], [1000 * MS, 100 * MS]);
    assert_eq!(driver.end(), Some(End::Orderly));
}

#[test]
fn a_failed_request_closes_its_client_only_during_an_outage() {
    for (outage, end) in [(None, None), (CUT_OFF, Some(End::Orderly))] {
        let mut driver = Driver::during(outage);
        driver.request(get());
        driver.answer(Answer::NotExecuted(NotExecuted::NoMajority));
        driver.read();
        assert_eq!(driver.end(), end);
    }
}

#[test]
fn an_outage_disconnects_subscribers_without_an_error() {
    static SUBSCRIBE: Spec = Spec::of_server("subscribe", -2, class(&[PUBSUB, FOR_SUBSCRIBERS]));
    let (mut early, mut late) = (Driver::direct(), Driver::during(CUT_OFF));
    early.host.recipient.is_subscriber = true;
    early.set_outage(CUT_OFF);
    late.request_as(&SUBSCRIBE, get());
    assert_eq!([early.end(), late.end()], [Some(End::Orderly); 2]);
}

#[test]
fn an_outage_flushes_a_cache_once_even_with_a_pop_in_flight() {
    for is_closing in [false, true] {
        let mut driver = Driver::direct();
        driver.host.tracking.turn_on(Options::default()).unwrap();
        driver.request(pop());
        if is_closing {
            driver.machine.close();
        }
        driver.set_outage(CUT_OFF);
        assert_eq!(driver.read(), ">2\r\n$10\r\ninvalidate\r\n_\r\n");
        driver.answer(ONE);
        assert_eq!((&*driver.read(), driver.end()), (":1\r\n", Some(End::Orderly)));
    }
}

#[test]
fn a_proxy_learns_of_a_dismissal_after_the_last_reply() {
    let mut driver = Driver::proxied();
    driver.request(get());
    driver.machine.dismiss();
    driver.machine.close();
    driver.run();
    assert_eq!(driver.read(), "");
    driver.answer(ONE);
    driver.machine.close_abruptly();
    driver.run();
    assert_eq!(driver.read(), format!(":1\r\n{}", killed()));
}

#[test]
fn an_abrupt_close_waits_only_for_a_pop_in_flight() {
    let (mut reader, mut worker) = (Driver::proxied(), Driver::proxied());
    for (driver, action) in [(&mut reader, get()), (&mut worker, pop())] {
        driver.request(action);
        driver.machine.close_abruptly();
        driver.run();
    }
    assert_eq!((reader.end(), reader.read()), (Some(End::Abrupt), killed()));
    assert_eq!(worker.end(), None);
    worker.answer(ONE);
    assert_eq!((worker.end(), worker.read()), (Some(End::Abrupt), format!(":1\r\n{}", killed())));
}

#[test]
fn a_subscriber_that_has_missed_messages_is_disconnected() {
    let mut driver = Driver::proxied();
    driver.host.failure = Some("missed");
    driver.run();
    assert_eq!((driver.end(), driver.read()), (Some(End::Abrupt), killed()));
    assert_eq!(driver.host.disconnects, ["missed"]);
}

#[test]
fn the_attempt_of_a_disconnected_client_is_reported_once() {
    let mut driver = Driver::direct();
    driver.request(pop());
    assert_eq!([(); 2].map(|()| driver.machine.on_client_left()), [Some(driver.host.submitted[0]), None]);
    driver.answer(ONE);
    assert_eq!((&*driver.read(), driver.end()), (":1\r\n", Some(End::Orderly)));
}

#[test]
fn only_a_client_that_stalls_its_connection_times_out() {
    let mut driver = Driver::direct();
    driver.host.stalled_since = Some(driver.now);
    driver.request(Action::Reply(Reply::Ok));
    assert_eq!(driver.machine.wake_at(), None, "the connection takes requests");
    driver.request(get());
    driver.machine.close();
    driver.run();
    assert_eq!(driver.machine.wake_at(), None, "the connection waits for the core");
    driver.answer(ONE);
    driver.host.stalled_since = Some(driver.now + 5000 * MS);
    assert_eq!((driver.sleep(), driver.end()), (Duration::from_secs(60), None), "it has read some");
    assert_eq!((driver.sleep(), driver.end()), (5000 * MS, Some(End::Abrupt)));
    assert_eq!(driver.host.disconnects.len(), 1);
}

#[test]
fn only_a_proxied_subscriber_wakes_for_its_position() {
    let (mut direct, mut proxied) = (Driver::direct(), Driver::proxied());
    for driver in [&mut direct, &mut proxied] {
        driver.host.recipient.is_subscriber = true;
        driver.run();
    }
    assert_eq!(direct.machine.wake_at(), None);
    assert_eq!([proxied.sleep(), proxied.sleep()], [POSITION_INTERVAL; 2]);
}

#[test]
fn the_successor_is_announced_once_after_the_handshake() {
    let mut driver = Driver::direct();
    driver.machine.on_successor();
    driver.run();
    assert_eq!(driver.machine.wake_at(), None);
    driver.host.movable_since = Some(driver.now);
    driver.run();
    assert_eq!(driver.read(), "");
    assert_eq!((driver.sleep(), &*driver.read()), (200 * MS, "MOVING"));
    driver.run();
    assert_eq!((driver.machine.wake_at(), &*driver.read()), (None, ""));
}

#[test]
fn a_cut_waits_for_no_answer_and_invites_no_retry() {
    for action in [get(), pop()] {
        let mut driver = Driver::proxied();
        driver.request(action);
        driver.machine.cut(&mut driver.host);
        assert_eq!((driver.end(), driver.read()), (Some(End::Abrupt), killed()));
    }
}
