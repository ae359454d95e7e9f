//! A proxy crashes again and again while its workers pop jobs, amid failovers and a split.

use pontoon_proxy::Settings;
use pontoon_resp::{Reply, parse_integer};
use pontoon_swarm::Rng;

use crate::{
    check::{Violation, ensure},
    cluster::Cluster,
    time::{MS, SECOND},
    world::{AddressFault, Library, SplitPlan, World},
};

const PROPERTY: &str = "a crashed proxy loses and repeats no job";

/// Each worker has its own queue, and the queues end up in both shards.
const POPS: [&str; 4] = ["BLPOP a 0", "BLPOP b 0", "LPOP c", "LPOP d"];
const ROUNDS: u64 = 12;

pub(super) fn run(world: &mut World, seed: u64) -> Result<(), Violation> {
    let mut rng = Rng::new(seed);
    let addresses = (0..3).map(|server| world.address_of(server)).collect();
    world.add_proxy(addresses, Some(Settings::REQUEST_TIMEOUT));
    let library = Library { timeout_us: 10 * SECOND, pipeline: 1, pause_us_max: 5 * MS, greets: false };
    world.add_retrying_client(library);
    let producer = world.add_manual_client();
    let jobs = Vec::from_iter((0..3 * ROUNDS).map(|job| job.to_string())).join(" ");
    for queue in ["a", "b", "c", "d"] {
        world.send_request_of(producer, &format!("RPUSH {queue} {jobs}"));
        await_reply(world, producer)?;
    }
    let mut next_jobs = [0; POPS.len()];
    for round in 0..ROUNDS {
        let workers = POPS.map(|_| world.add_manual_client());
        for (at, worker) in workers.into_iter().enumerate() {
            world.send_request_of(worker, POPS[at]);
            check_job(&await_reply(world, worker)?, &mut next_jobs[at])?;
        }
        world.run_for(30 * MS)?;
        let server = world.route_of_proxy().expect("the proxy has served");
        match round % 4 {
            // The requests in flight arrive long after the crash.
            1 => world.break_address(world.address_of(server), AddressFault::Drops, SECOND),
            2 if round == 2 => world.begin_splits(SplitPlan::QUIET),
            2 => world.await_shards(2)?,
            _ => {}
        }
        for (worker, pop) in workers.into_iter().zip(POPS) {
            world.send_request_of(worker, pop);
        }
        world.run_for(rng.below(10 * MS))?;
        world.crash_proxy();
        for (worker, next_job) in workers.into_iter().zip(&mut next_jobs) {
            world.take_reply_of(worker).map_or(Ok(()), |reply| check_job(&reply, next_job))?;
        }
        if round % 4 == 3 {
            world.crash(server);
            world.run_for(rng.below(500 * MS))?;
            world.crash_proxy();
            world.start(server);
        }
    }
    world.run_for(SECOND)?;
    world.stop_clients();
    world.check_retrying_clients().map(drop)
}

fn await_reply(world: &mut World, client: usize) -> Result<Reply, Violation> {
    let end = world.now() + 10 * SECOND;
    loop {
        if let Some(reply) = world.take_reply_of(client) {
            return Ok(reply);
        }
        ensure!(world.now() < end, "a restarted proxy serves", "a{client} has no reply");
        world.run_for(MS)?;
    }
}

/// A requeued job returns to the head of its list, so a queue's only worker gets them all in order.
fn check_job(reply: &Reply, next_job: &mut i64) -> Result<(), Violation> {
    let job = match reply {
        Reply::Array(parts) => parts.last(),
        job => Some(job),
    };
    let is_next = matches!(job, Some(Reply::Bytes(job)) if parse_integer(job) == Some(*next_job));
    ensure!(is_next, PROPERTY, "a worker gets {reply:?} instead of job {next_job}");
    *next_job += 1;
    Ok(())
}
