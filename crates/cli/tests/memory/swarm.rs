//! Random commands with sizes around the limits, each repeated until a limit refuses the request.
//!
//! The test checks that each request gets a reply, a refused one changes nothing, and the server's
//! memory stays within its bound, even during a replay.

#![expect(clippy::print_stdout, reason = "a failed test shows its seed and its requests")]

use std::thread;

use bytes::Bytes;
use pontoon_kv::{Command, Database};
use pontoon_resp::Reply;
use pontoon_swarm::{Generator, Repetition, Shape, Target, seeds};
use pontoon_watchdog::Watchdog;

use super::{
    BURST_TIMEOUT, MIB, call, check_peak, end_throttling, pipeline, replay, start, take_turn, words,
};
use crate::support::{Connection, proxy::Proxy};

/// Commands that initialize the keys, and commands that are pushed to a limit.
const FIRST_COMMANDS: usize = 20;
const REPEATED_COMMANDS: usize = 8;

/// The largest request size to try, which is above the servers' limit.
const REQUEST_BYTES_MAX: usize = 48 * MIB;

#[test]
fn requests_at_the_limits_are_answered_within_the_memory_limit() {
    let _turn = take_turn();
    for seed in seeds(1) {
        let shape = Shape::draw(seed, Target::Server);
        let (limits, mut generator) = (shape.limits, Generator::new(shape));
        let mut cluster = start(&limits);
        let proxy = generator.rng.chance(0.3).then(|| Proxy::start(&cluster, &["--memory-bytes", "256MiB"]));
        println!("PONTOON_SEED={seed}: {limits:?}, proxy: {}", proxy.is_some());
        let connect = || proxy.as_ref().map_or_else(|| cluster.connect(1), Proxy::connect);
        let mut client = Client { connection: connect(), requests: 0, watchdog: &cluster.watchdog };
        for _ in 0..FIRST_COMMANDS {
            client.is_permitted(&Repetition::draw(&mut generator), 1);
        }
        for _ in 0..REPEATED_COMMANDS {
            let repetition = Repetition::draw(&mut generator);
            println!("  {repetition}");
            // A small command takes seconds to reach a limit.
            let count_max = if generator.rng.chance(0.02) { 1 << 20 } else { 1 << 12 };
            let count = client.find_limit(&repetition, count_max);
            if (1..count_max).contains(&count) {
                // Together, large requests may exceed the client memory budget. Large replies wait.
                let is_small = repetition.request_bytes(count) < 4 * MIB;
                let clients = if is_small && count < 10_000 && proxy.is_none() { 3 } else { 1 };
                end_throttling(&mut client.connection);
                send_at_once(&repetition, count, (0..clients).map(|_| connect()), &cluster.watchdog);
            }
            println!("    {count} times, with a peak of {} MiB", check_peak(&cluster, &limits));
        }
        replay(&mut cluster);
        check_peak(&cluster, &limits);
    }
}

/// Sends a request twice in a pipeline, on each of these connections.
fn send_at_once(
    repetition: &Repetition,
    count: usize,
    connections: impl Iterator<Item = Connection>,
    watchdog: &Watchdog,
) {
    thread::scope(|scope| {
        for (number, mut connection) in connections.enumerate() {
            let requests =
                ["a", "b"].map(|tag| repetition.requests(count, &format!("{number}{tag}"))).concat();
            scope.spawn(move || {
                // If the first copies no longer fit, the later ones are throttled.
                let throttled = Reply::from(pontoon_kv::CommandError::THROTTLED);
                connection.set_timeout(BURST_TIMEOUT);
                for reply in connection.replies_to(&requests) {
                    watchdog.reset();
                    if reply != throttled {
                        check_reply(&reply);
                    }
                }
            });
        }
    });
}

/// Given enough time, a server must either execute each request or refuse it permanently.
fn check_reply(reply: &Reply) {
    if let Reply::Error(text) = reply {
        assert!(["ERR ", "EXECABORT ", "OVERLIMIT "].iter().any(|code| text.starts_with(code)), "{text}");
    }
}

struct Client<'a> {
    connection: Connection,
    requests: usize,
    watchdog: &'a Watchdog,
}

impl Client<'_> {
    /// Returns a permitted repeat count: `count_max`, or a count within a sixth of the maximum.
    fn find_limit(&mut self, repetition: &Repetition, count_max: usize) -> usize {
        let (mut permitted, mut refused) = (0, 1);
        while self.is_permitted(repetition, refused) {
            if refused >= count_max {
                return refused;
            }
            (permitted, refused) = (refused, 16 * refused);
        }
        while permitted > 0 && refused > permitted + permitted / 5 + 1 {
            let count = (permitted * refused).isqrt().max(permitted + 1);
            if self.is_permitted(repetition, count) {
                permitted = count;
            } else {
                refused = count;
            }
        }
        permitted
    }

    /// Sends a request, and returns whether all of its commands were executed without an error.
    fn is_permitted(&mut self, repetition: &Repetition, count: usize) -> bool {
        if count > 1 && repetition.request_bytes(count) > REQUEST_BYTES_MAX {
            return false;
        }
        self.requests += 1;
        end_throttling(&mut self.connection);
        let before = self.revisions(repetition);
        let requests = repetition.requests(count, &format!("{}-", self.requests));
        let reply = pipeline(&mut self.connection, &requests).pop().expect("there is a request");
        self.watchdog.reset();
        match reply {
            Reply::Array(replies) => !replies.iter().any(|reply| matches!(reply, Reply::Error(_))),
            refusal => {
                check_reply(&refusal);
                assert_eq!(self.revisions(repetition), before, "{count} times {repetition}: {refusal:?}");
                false
            }
        }
    }

    /// The number of keys, and the revisions of the command's keys.
    fn revisions(&mut self, repetition: &Repetition) -> Vec<Reply> {
        let command = Command::parse(Database::FIRST, &repetition.words).expect("it's well-formed");
        let keys = command.spec().named_keys(command.args());
        let requests = keys.map(|key| vec!["REVISION".into(), Bytes::copy_from_slice(key)]);
        requests.chain([words("DBSIZE")]).map(|request| call(&mut self.connection, request)).collect()
    }
}
