//! The round trips between zones that requests through the proxy take, in virtual time.
//!
//! The limits are for the median, because a simulated thread sometimes waits for half a trip.

use pontoon_kv::{Change, Reply};
use pontoon_proxy::Settings;
use pontoon_replica::Request;
use pontoon_sim::{
    cluster::Cluster,
    time::{MS, SECOND},
    trace::Trace,
    world::{Setup, World},
};
use pontoon_swarm::Rng;

const TRIP_US: u64 = 40 * MS;
const TOLERANCE: f64 = 0.25;
const POLL_US: u64 = 500;

/// Checks the durations that `measure` returns: with the proxy in the leader's zone, and after
/// leadership has left that zone.
#[track_caller]
fn check_trips(limit: u32, mut measure: impl FnMut(&mut World) -> Vec<u64>) {
    let setup =
        Setup { sync_us: (20, 200), scheduling_us_max: 100, steady_proxy_links: true, ..Setup::new(1, 3) };
    let mut world = World::new(setup, Trace::Off);
    world.add_proxy((0..3).map(|server| world.address_of(server)).collect(), Some(Settings::REQUEST_TIMEOUT));
    world.spread_over_zones(0, TRIP_US / 2);
    world.run_for(3 * SECOND).unwrap();
    let trips = [0, 1].map(|leader| {
        world.move_leadership(leader);
        world.run_for(15 * SECOND).unwrap();
        assert_eq!(world.leader(), Some(leader));
        let mut durations = measure(&mut world);
        durations.sort_unstable();
        durations[durations.len() / 2] as f64 / TRIP_US as f64
    });
    let is_met = |trips: &f64| (1.0..=f64::from(limit) + TOLERANCE).contains(trips);
    assert!(trips.iter().all(is_met), "{trips:?} round trips instead of {limit}");
}

fn await_reply(world: &mut World, client: usize) -> Reply {
    for _ in 0..10 * SECOND / POLL_US {
        match world.take_reply_of(client) {
            Some(Reply::Error(error)) => panic!("{error}"),
            Some(reply) => return reply,
            None => world.run_for(POLL_US).unwrap(),
        }
    }
    panic!("client {client} gets no reply");
}

/// Sends a pipeline on a new connection, and returns its replies.
fn exchange(world: &mut World, requests: &[&str]) -> Vec<Reply> {
    let client = world.add_manual_client();
    for request in requests {
        world.send_request_of(client, request);
    }
    requests.iter().map(|_| await_reply(world, client)).collect()
}

fn timed<T>(world: &mut World, action: impl FnOnce(&mut World) -> T) -> u64 {
    let start = world.now();
    action(world);
    world.now() - start
}

fn repeat(world: &mut World, requests: &[&str]) -> Vec<u64> {
    (0..11).map(|_| timed(world, |world| exchange(world, requests))).collect()
}

#[test]
fn single_requests_take_only_the_round_trips_that_raft_needs() {
    check_trips(1, |world| repeat(world, &["HELLO 3", "GET k"]));
    check_trips(1, |world| repeat(world, &["SET k v"]));
    check_trips(1, |world| repeat(world, &["MULTI", "INCR n", "HGETALL h", "INCR n", "EXEC"]));
}

#[test]
fn a_mixed_pipeline_takes_as_long_as_one_write() {
    check_trips(1, |world| repeat(world, &["SET k 1", "GET k", "SET k 2", "ZRANGE z 0 9"].repeat(5)));
    check_trips(1, |world| repeat(world, &["HGETALL h", "EXPIRE h 60"].repeat(10)));
    check_trips(1, |world| repeat(world, &[&["GET k", "DEL k"][..], &["GET k"; 17], &["DEL k"]].concat()));
    let requests = ["HSET h f v", "HGETALL h", "INCR n", "GET n", "MGET n m", "SADD s x", "SMEMBERS s"];
    for seed in 0..5 {
        let mut rng = Rng::new(seed);
        let pipeline: Vec<_> = (0..20).map(|_| *rng.pick(&requests)).collect();
        check_trips(1, |world| repeat(world, &pipeline));
    }
}

#[test]
fn a_deferred_read_sees_no_later_write() {
    let value = "v".repeat(40_000);
    let set = format!("SET k {value}");
    let expected = [Reply::Ok, Reply::Array(vec![Reply::Bytes(value.into())]), Reply::Integer(1)];
    check_trips(3, |world| {
        let sample = |world: &mut World| assert!(exchange(world, &[&set, "MGET k", "DEL k"]) == expected);
        (0..11).map(|_| timed(world, sample)).collect()
    });
}

#[test]
fn a_thousand_writes_share_their_round_trips() {
    check_trips(1, |world| repeat(world, &["SET k v"; 1000]));
}

#[test]
fn concurrent_reads_barely_wait_for_their_round() {
    check_trips(1, |world| {
        let clients: Vec<_> = (0..64).map(|_| world.add_manual_client()).collect();
        let (mut sent_at, mut durations) = ([None; 64], Vec::new());
        for turn in 0..2000 {
            for (client, sent_at) in clients.iter().zip(&mut sent_at) {
                if world.take_reply_of(*client).is_some() {
                    durations.push(world.now() - sent_at.take().unwrap());
                }
            }
            if sent_at[turn % 64].is_none() {
                sent_at[turn % 64] = Some(world.now());
                world.send_request_of(clients[turn % 64], "GET k");
            }
            world.run_for(POLL_US).unwrap();
        }
        durations
    });
}

#[test]
fn popping_an_available_element_takes_one_write() {
    check_trips(1, |world| {
        exchange(world, &["RPUSH jobs job"; 11]);
        repeat(world, &["BLPOP jobs 0"])
    });
}

#[test]
fn a_push_and_its_waiters_pop_share_their_round_trips() {
    let sample = |world: &mut World| {
        let [producer, worker] = [(); 2].map(|()| world.add_manual_client());
        world.send_request_of(worker, "BLPOP jobs 0");
        world.run_for(5 * TRIP_US).unwrap();
        world.send_request_of(producer, "RPUSH jobs job");
        timed(world, |world| await_reply(world, worker))
    };
    check_trips(1, |world| (0..11).map(|_| sample(world)).collect());
}

/// Sends 100 jobs a second to 100 workers, and returns the delay of each. A job is the time of its
/// push. `#` stands for that time, or for a worker's name.
fn work(world: &mut World, push: &str, take: &str) -> Vec<u64> {
    fn job(reply: &Reply) -> u64 {
        match reply {
            Reply::Array(parts) => job(parts.last().unwrap()),
            Reply::Bytes(time) => str::from_utf8(time).unwrap().parse().unwrap(),
            other => panic!("{other:?} is no job"),
        }
    }
    let ask = |world: &mut World, worker: usize| {
        world.send_request_of(worker, &take.replace('#', &worker.to_string()))
    };
    let producer = world.add_manual_client();
    let workers: Vec<_> = (0..100).map(|_| world.add_manual_client()).collect();
    for worker in &workers {
        ask(world, *worker);
    }
    world.run_for(2 * SECOND).unwrap();
    let mut delays = Vec::new();
    for ms in 0..4000 {
        if ms % 10 == 0 && ms < 3000 {
            world.send_request_of(producer, &push.replace('#', &world.now().to_string()));
        }
        world.run_for(MS).unwrap();
        for worker in &workers {
            if let Some(reply) = world.take_reply_of(*worker) {
                delays.push(world.now() - job(&reply));
                ask(world, *worker);
            }
        }
    }
    assert_eq!(delays.len(), 300);
    for worker in workers {
        world.close_manual_client(worker);
    }
    // A simulated server may take 3 s to notice that a link has closed.
    world.run_for(4 * SECOND).unwrap();
    delays
}

#[test]
fn busy_list_workers_do_not_wait_for_each_other() {
    check_trips(1, |world| {
        let key = world.now();
        work(world, &format!("RPUSH {key} #"), &format!("BLPOP {key} 0"))
    });
}

/// Creates a consumer group, and lets this many generations of consumers [`work`] in turn. Returns
/// the delays of the last one.
fn consume(world: &mut World, generations: usize) -> Vec<u64> {
    let key = world.now();
    exchange(world, &[&format!("XGROUP CREATE {key} g $ MKSTREAM")]);
    let add = format!("XADD {key} * at #");
    let take = format!("XREADGROUP GROUP g # COUNT 1 BLOCK 0 STREAMS {key} >");
    for _ in 1..generations {
        work(world, &add, &take);
    }
    work(world, &add, &take)
}

#[test]
fn busy_consumers_of_a_group_do_not_wait_for_each_other() {
    check_trips(1, |world| consume(world, 1));
}

/// Each call writes to the stream and wakes the first consumer, which therefore claims the queue.
#[test]
fn consumers_that_have_left_do_not_slow_down_their_successors() {
    check_trips(1, |world| consume(world, 2));
}

#[test]
fn a_subscriber_follows_its_proxy_and_misses_no_message() {
    for seed in 1..=2 {
        let setup = Setup { sync_us: (20, 200), steady_proxy_links: true, ..Setup::new(seed, 3) };
        let world = &mut World::new(setup, Trace::Off);
        world.add_proxy((0..3).map(|server| world.address_of(server)).collect(), None);
        world.run_for(3 * SECOND).unwrap();
        let settings = vec![("db0-reads".into(), "1".into())];
        world.request(0, Request::Change(Change::Set { settings })).unwrap();
        let [subscriber, publisher, reader] = [(); 3].map(|()| world.add_manual_client());
        world.send_request_of(subscriber, "SUBSCRIBE news");
        await_reply(world, subscriber);
        let home = (world.route_of_proxy().unwrap() + 1) % 3;
        world.spread_over_zones(home, TRIP_US / 2);
        let (messages, reads) = (800, 100);
        for number in 0..messages {
            world.send_request_of(publisher, &format!("PUBLISH news {number}"));
            if number >= messages - reads {
                world.send_request_of(reader, "GET k");
            }
            world.run_for(TRIP_US / 2).unwrap();
        }
        for number in 0..messages {
            let message = ["message".into(), "news".into(), number.to_string().into()].map(Reply::Bytes);
            assert_eq!(await_reply(world, subscriber), Reply::Array(message.into()), "seed {seed}");
        }
        assert_eq!(world.route_of_proxy(), Some(home), "seed {seed}");
        let local = world.counts().get("local reads");
        assert!(local > reads * 3 / 4, "seed {seed}: {local} local reads");
    }
}
