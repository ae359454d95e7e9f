//! Many writers share a pipeline, and each kind of fault strikes while their writes are in flight.
//! The writers check their own replies.

use pontoon_clerk::ClerkOptions;
use pontoon_proxy::{PipelineLimits, Settings};
use pontoon_swarm::Rng;

use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, wait_until},
    time::{MS, SECOND},
    world::{AddressFault, Library, SplitPlan, World},
};

/// Number of shared writes between two faults.
const WRITES_MIN: u64 = 30;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Crash,
    Partition,
    /// The requests in flight arrive after their retries.
    Delay,
    /// No server is reachable for longer than the request timeout, so outcomes stay unknown.
    Outage,
    ProxyCrash,
    ProxyRestart,
}

pub(super) fn run(world: &mut World, seed: u64) -> Result<(), Violation> {
    use Fault::*;
    let mut rng = Rng::new(seed);
    let addresses: Vec<String> = world.servers().map(|server| world.address_of(server)).collect();
    let options = ClerkOptions::new(addresses.clone());
    let pipelines = PipelineLimits { writer_pause: Default::default(), ..PipelineLimits::forced() };
    world.add_proxy_with(Settings { pipelines, ..Settings::new(options) });
    (0..5).for_each(|_| world.add_writers());
    for timeout_us in [100 * MS, 2 * SECOND, 10 * SECOND] {
        world.add_retrying_client(Library { timeout_us, pipeline: 1, pause_us_max: 10 * MS, greets: true });
    }
    let mut faults = [Crash, Partition, Delay, Outage, ProxyCrash, ProxyRestart];
    rng.shuffle(&mut faults);
    for fault in faults {
        await_shared_writes(world)?;
        let server = world.route_of_proxy().expect("the proxy has served");
        let mut delay = |world: &mut World, address: &String, from_us: u64| {
            world.break_address(
                address.clone(),
                AddressFault::Drops,
                rng.within((from_us, from_us + SECOND)),
            );
        };
        match fault {
            Crash => world.crash(server),
            Partition => world.partition(&[server]),
            Delay => delay(world, &addresses[server], SECOND),
            Outage => {
                addresses.iter().for_each(|address| delay(world, address, 5 * SECOND));
                world.run_for(5 * SECOND)?;
            }
            ProxyCrash => {
                delay(world, &addresses[server], SECOND);
                world.run_for(10 * MS)?;
                world.crash_proxy();
            }
            ProxyRestart => world.restart_proxy()?,
        }
        world.run_for(2 * SECOND)?;
        world.connect();
        if let Crash = fault {
            world.start(server);
        }
    }
    await_shared_writes(world)?;
    world.begin_splits(SplitPlan::QUIET);
    world.await_shards(2)?;
    world.run_for(SECOND)?;
    world.stop_clients();
    world.check_retrying_clients().map(drop)
}

fn await_shared_writes(world: &mut World) -> Result<(), Violation> {
    let wanted = world.shared_writes() + WRITES_MIN;
    let is_shared = wait_until(world, 10 * SECOND, |world| world.shared_writes() >= wanted)?;
    ensure!(is_shared, "writes are shared again after a fault", "{} of {wanted}", world.shared_writes());
    Ok(())
}
