//! Requests that share a pipeline: their latency in virtual time, and their replies during faults.

use pontoon_clerk::ClerkOptions;
use pontoon_kv::Reply;
use pontoon_proxy::{PipelineLimits, Settings};
use pontoon_sim::{
    cluster::Cluster,
    scripts::Script,
    time::{MS, SECOND},
    trace::Trace,
    world::{Setup, TimedLoad, World},
};
use pontoon_swarm::{Rng, seeds};

/// Starts readers of permanent keys, and lets them find their pipeline. The proxy is in the zone of
/// server `home`, which needn't exist.
fn with_readers(home: usize, trip_us: u64) -> World {
    let setup =
        Setup { sync_us: (20, 200), scheduling_us_max: 100, steady_proxy_links: true, ..Setup::new(1, 3) };
    let mut world = World::new(setup, Trace::Off);
    let options = ClerkOptions::new((0..3).map(|server| world.address_of(server)));
    let pipelines = PipelineLimits { readers_min: 2, ..PipelineLimits::default() };
    world.add_proxy_with(Settings { pipelines, ..Settings::new(options) });
    world.spread_over_zones(home, trip_us / 2);
    world.run_for(3 * SECOND).unwrap();
    world.move_leadership(0);
    world.run_for(15 * SECOND).unwrap();
    for _ in 0..8 {
        let load =
            TimedLoad { pause_us_max: 10 * MS, writes_percent: 0, values_percent: 100, value_bytes: 1 };
        world.add_timed_client(load, 2 * SECOND);
    }
    world.run_for(3 * SECOND).unwrap();
    world.take_median_latency_us();
    world
}

fn ask(world: &mut World, client: usize, request: &str) -> (Reply, u64) {
    world.send_request_of(client, request);
    for ms in 1..2_000 {
        world.run_for(MS).unwrap();
        if let Some(reply) = world.take_reply_of(client) {
            return (reply, ms * MS);
        }
    }
    panic!("{request} gets no reply");
}

#[test]
fn a_read_through_the_log_delays_no_other_shared_read() {
    let trip_us = 100 * MS;
    let mut world = with_readers(0, trip_us);
    let (neighbor, shared, mut logged) = (world.add_manual_client(), world.shared_reads(), 0);
    for ms in (100..300).step_by(20) {
        ask(&mut world, neighbor, &format!("SET fragment text PX {ms}"));
        for _ in 0..3 {
            let (reply, took_us) = ask(&mut world, neighbor, "GET fragment");
            assert!(reply == Reply::Nil || reply == Reply::Bytes("text".into()), "{reply:?}");
            logged += u32::from(took_us >= 2 * trip_us);
        }
    }
    assert!(logged >= 3 && world.shared_reads() > shared + 200, "{logged} reads were logged");
    assert!(world.longest_latency_us() < trip_us * 7 / 4, "{} µs", world.longest_latency_us());
}

#[test]
fn a_distant_proxy_sends_each_shared_read_once() {
    let trip_us = 80 * MS;
    let mut world = with_readers(3, trip_us);
    let shared = world.shared_reads();
    world.run_for(4 * SECOND).unwrap();
    assert!(world.shared_reads() > shared + 100, "{} reads", world.shared_reads() - shared);
    // One trip leads to the server, and another to its quorum.
    assert!(world.longest_latency_us() < 3 * trip_us, "{} µs", world.longest_latency_us());
}

#[test]
fn shared_requests_reach_their_own_clients_during_faults() {
    for seed in seeds(4) {
        let (mut world, mut rng) = (World::new(Setup::new(seed, 3), Trace::Off), Rng::new(seed));
        let options = ClerkOptions::new((0..3).map(|server| world.address_of(server)));
        let pipelines = world.draw_pipeline_limits();
        world.add_proxy_with(Settings { pipelines, ..Settings::new(options) });
        for _ in 0..6 {
            world.add_readers();
            world.add_writers();
        }
        let run =
            |world: &mut World| assert_eq!(world.run_for(3 * SECOND).err(), None, "PONTOON_SEED={seed}");
        run(&mut world);
        if let Some(server) = world.route_of_proxy() {
            match rng.below(3) {
                0 => world.crash(server),
                1 => world.partition(&[server]),
                _ => world.pause(server, rng.below(2 * SECOND)),
            }
        }
        for _ in 0..20 {
            run(&mut world);
            if world.shared_reads().min(world.shared_writes()) > 100 {
                break;
            }
        }
        assert!(world.shared_reads().min(world.shared_writes()) > 100, "PONTOON_SEED={seed}: {pipelines:?}");
    }
}

#[test]
fn shared_writes_run_once_and_in_order_on_random_seeds() {
    for seed in seeds(2) {
        assert_eq!(Script::SharedWrites.run(seed, Trace::Off), Ok(()), "PONTOON_SEED={seed}");
    }
}
