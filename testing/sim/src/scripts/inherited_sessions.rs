//! A shard splits twice while a proxy's blocked workers hold most of its sessions.

use pontoon_proxy::Settings;
use pontoon_resp::Reply;

use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, wait_until},
    time::SECOND,
    world::{SplitPlan, World},
};

pub(super) const SESSIONS_MAX: u32 = 40;
const WORKERS: usize = 30;

pub(super) fn run(world: &mut World) -> Result<(), Violation> {
    let addresses = (0..3).map(|server| world.address_of(server)).collect();
    world.add_proxy(addresses, Some(Settings::REQUEST_TIMEOUT));
    let producer = world.add_manual_client();
    let workers: Vec<usize> = (0..WORKERS).map(|_| world.add_manual_client()).collect();
    for worker in &workers {
        world.send_request_of(*worker, &format!("BLPOP queue{worker} 0"));
    }
    // From then on, each worker's session holds its latest pop, which a child may have to requeue.
    hand_out_jobs(world, producer, &workers)?;
    world.begin_splits(SplitPlan { shards: 3, ..SplitPlan::QUIET });
    world.await_shards(3)?;
    hand_out_jobs(world, producer, &workers)
}

/// Gives each blocked worker a job, after which it blocks again.
fn hand_out_jobs(world: &mut World, producer: usize, workers: &[usize]) -> Result<(), Violation> {
    world.run_for(2 * SECOND)?;
    for worker in workers {
        world.send_request_of(producer, &format!("RPUSH queue{worker} job"));
        for client in [producer, *worker] {
            let mut reply = None;
            wait_until(world, 10 * SECOND, |world| {
                reply = world.take_reply_of(client);
                reply.is_some()
            })?;
            let is_served = matches!(reply, Some(Reply::Integer(_) | Reply::Array(_)));
            ensure!(is_served, "a new shard has room for sessions", "a{client} gets {reply:?}");
        }
        world.send_request_of(*worker, &format!("BLPOP queue{worker} 0"));
    }
    Ok(())
}
