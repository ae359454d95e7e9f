//! The lab's `GenericTest`: rounds on one cluster, each with new clients.

use pontoon_swarm::Rng;

use super::{Feature, Run, check_log_size, restart_all};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, wait_until},
    time::{MS, SECOND},
    workload::Workload,
};

/// Time limit for requests to end after the faults of a round, in microseconds.
const REQUESTS_END_WITHIN_US: u64 = 20 * SECOND;

pub(super) fn run(cluster: &mut dyn Cluster, run: &Run) -> Result<(), Violation> {
    let row = &run.row;
    let mut rng = Rng::new(run.seed);
    let (rounds, round_us) = if run.quick { (1, SECOND) } else { (3, 5 * SECOND) };
    for round in 0..rounds {
        let random_keys = row.has(Feature::RandomKeys);
        let workload = Workload {
            shared_keys: random_keys.then_some(row.clients as u64),
            appends: 50,
            puts: if random_keys { 5 } else { 0 },
            ..Workload::appends(&format!("r{round}-"))
        };
        for _ in 0..row.clients {
            cluster.add_clerk(Some(workload.clone()));
        }
        let end = cluster.now() + round_us;
        while cluster.now() < end {
            disturb(cluster, run, &mut rng)?;
        }
        cluster.stop_clients();
        cluster.connect();
        if row.has(Feature::Restarts) {
            restart_all(cluster)?;
        }
        let ended = wait_until(cluster, REQUESTS_END_WITHIN_US, |cluster| cluster.in_flight() == 0)?;
        ensure!(ended, "blocked requests end", "{} don't", cluster.in_flight());
        check_log_size(cluster, row)?;
    }
    Ok(())
}

/// Lets up to 1.2 seconds pass, and injects the faults of the test. The original lab lacks two of
/// them: a server that sends no messages, and a crash while clients are busy.
fn disturb(cluster: &mut dyn Cluster, run: &Run, rng: &mut Rng) -> Result<(), Violation> {
    let victim = rng.below(cluster.servers().len() as u64) as usize;
    if run.row.has(Feature::Partitions) {
        let group: Vec<Server> = cluster.servers().filter(|_| rng.chance(0.5)).collect();
        cluster.partition(&group);
        if rng.chance(0.25) {
            cluster.mute(victim);
        }
    }
    cluster.run_for(rng.within((100 * MS, 600 * MS)))?;
    if run.row.has(Feature::Restarts) {
        cluster.crash(victim);
    }
    cluster.run_for(rng.within((10 * MS, 600 * MS)))?;
    cluster.start(victim);
    Ok(())
}
