//! Blocked clients follow this server's pushes into the log.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pontoon_connection::notify::{BlockedClients, Notifier};
use pontoon_kv::{
    Command, Database, Index, NodeId, Observer, Refusal,
    blocking::{Miss, Waiter},
};
use pontoon_replica::{Answer, NotExecuted, Request};
use pontoon_resp::Reply;

use crate::{blocking::block_among, support::Driver};

const POP: &str = "BLPOP k 0";
const PUSH: &str = "RPUSH k x";
const SCRIPT: &str = "EVALSHA digest 1 k";

#[derive(Default)]
struct Server(Arc<BlockedClients>);

impl Server {
    fn start(&self, request: &'static str) -> Driver {
        block_among(self.0.clone(), request, Duration::ZERO)
    }

    /// Starts a command that finds no element, and waits.
    fn block(&self, request: &'static str) -> Driver {
        let mut client = self.start(request);
        for _ in ["local", "confirmed"] {
            client.answer(Answer::Reply(Reply::Array(vec![Reply::Integer(0)])));
        }
        assert!(client.host.submitted.is_empty());
        client
    }

    /// Returns the number of clients to wake.
    fn submit(&self, request: &'static str) -> usize {
        let words: Vec<Bytes> = request.split(' ').map(Bytes::from).collect();
        self.0.on_submit([&Command::parse(Database::FIRST, &words).expect("the command is valid")]).len()
    }

    /// Submits a write 1,000 times, and returns how often a client attempts in vain.
    fn misses(&self, client: &mut Driver, write: &'static str, miss: &Miss) -> usize {
        let follows = |_: &usize| {
            self.submit(write);
            let follows = attempts(client);
            if follows {
                client.answer(Answer::Reply(miss.clone().into()));
            }
            follows
        };
        (0..1000).filter(follows).count()
    }
}

fn attempts(client: &mut Driver) -> bool {
    client.run();
    !client.host.submitted.is_empty() && matches!(client.host.request, Some(Request::Take(_)))
}

#[test]
fn each_push_is_followed_by_the_earliest_unserved_client() {
    let server = Server::default();
    let mut clients = [(); 3].map(|()| server.block(POP));
    for expected in [[false, false, true], [false, true, true], [true; 3]] {
        assert_eq!(server.submit(PUSH), 1);
        assert_eq!(clients.iter_mut().rev().map(attempts).collect::<Vec<_>>(), expected);
    }
    assert_eq!(server.submit(PUSH), 0);
}

#[test]
fn a_busy_worker_skips_its_count_once_per_push() {
    let server = Server::default();
    drop(server.block(POP));
    server.submit(PUSH);
    assert!(attempts(&mut server.start(POP)));
    assert!(!attempts(&mut server.start(POP)));
}

#[test]
fn a_new_client_leaves_a_push_to_a_waiting_one() {
    let server = Server::default();
    let mut waiting = server.block(POP);
    server.submit(PUSH);
    assert!(!attempts(&mut server.start(POP)));
    assert!(attempts(&mut waiting));
}

#[test]
fn a_client_that_follows_a_script_keeps_its_place() {
    let server = Server::default();
    let [mut first, mut second] = [(); 2].map(|()| server.block(POP));
    server.submit(SCRIPT);
    assert!(attempts(&mut first));
    server.submit(PUSH);
    assert!(!attempts(&mut second));
    first.answer(Answer::Reply(Miss::Empty.into()));
    assert!(!attempts(&mut second));
}

/// The earlier key may have an element that this server hasn't applied yet.
#[test]
fn a_push_to_a_later_key_is_not_followed_and_nobody_overtakes() {
    let server = Server::default();
    let mut clients = [server.block("BLPOP urgent k 0"), server.block(POP)];
    server.submit(PUSH);
    server.submit(PUSH);
    assert!(!clients.iter_mut().any(attempts));
}

#[test]
fn after_a_miss_a_new_client_still_checks_all_its_keys() {
    let server = Server::default();
    drop(server.block(POP));
    server.submit(PUSH);
    let mut client = server.start("BLPOP k other 0");
    assert!(attempts(&mut client));
    client.answer(Answer::Reply(Miss::Empty.into()));
    assert!(matches!(&client.host.request, Some(Request::BlockedRead(count)) if count.parts().len() == 2));
}

#[test]
fn writes_that_add_nothing_cause_few_attempts_and_do_not_affect_other_scripts() {
    let server = Server::default();
    let mut client = server.block("BZPOPMIN k 0");
    for write in [SCRIPT, "ZADD k XX 1 x"] {
        let misses = server.misses(&mut client, write, &Miss::Empty);
        assert!((4..10).contains(&misses), "{misses} attempts after {write}");
    }
    server.submit("EVALSHA another 1 k");
    assert!(attempts(&mut client));
}

#[test]
fn following_pauses_when_another_server_has_claimed_the_queue() {
    let server = Server::default();
    assert_eq!(server.misses(&mut server.block(POP), PUSH, &Miss::LeftForOthers), 4);
}

#[test]
fn nobody_follows_behind_an_attempt_that_is_stuck() {
    let server = Server::default();
    let [mut first, mut second] = [(); 2].map(|()| server.block(POP));
    server.submit(PUSH);
    assert!(attempts(&mut first));
    server.submit(PUSH);
    second.now += Duration::from_secs(1);
    assert!(!attempts(&mut second));
}

#[test]
fn a_refusal_of_the_push_and_its_follower_does_not_end_the_wait() {
    let refused = Answer::NotExecuted(NotExecuted::Refused(Refusal::SessionUnknown));
    for answer in [refused, Answer::Reply(Reply::Error("ERR not executed".into()))] {
        let server = Server::default();
        let mut client = server.block(POP);
        server.submit(PUSH);
        assert!(attempts(&mut client));
        client.answer(answer);
        client.answer(Answer::Reply(Reply::Array(vec![Reply::Integer(0)])));
        assert_eq!(client.read(), "");
        assert!(client.machine.is_blocked());
    }
}

#[test]
fn the_next_client_withdraws_the_claim_of_one_that_has_left() {
    let no_elements = || Answer::Reply(Reply::Array(vec![Reply::Integer(0)]));
    let words = POP.split(' ').map(Bytes::from).collect::<Vec<_>>();
    let call = Command::parse(Database::FIRST, &words).unwrap().blocking_call().unwrap().unwrap();
    let queue = call.sources[0].queue.clone().unwrap();
    let claim =
        |ms| Some(Request::Plain(Command::claim(queue.clone(), Waiter { node: NodeId(1), client: 0 }, ms)));
    for is_waiting in [true, false] {
        let notifier = Notifier::default();
        let server = Server(notifier.blocked.clone());
        let mut first = server.block(POP);
        let waiting = is_waiting.then(|| server.block(POP));
        for index in 1..=3 {
            notifier.on_entries(
                Index(index),
                &vec![(call.sources[0].store_keys[0].clone(), None)],
                Vec::new(),
            );
            first.run();
            first.answer(no_elements());
        }
        assert_eq!(first.host.request, claim(10_000));
        first.answer(Answer::Reply(Reply::Ok));
        drop(first);

        let mut next = waiting.unwrap_or_else(|| server.start(POP));
        next.run();
        while next.host.request != claim(0) {
            assert!(!next.host.submitted.is_empty(), "the claim stays");
            next.answer(no_elements());
        }
        drop(server.block(POP));
    }
}
