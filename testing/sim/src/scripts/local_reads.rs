//! A proxy fails over again and again while its clients read locally.

use pontoon_proxy::Settings;

use crate::{
    check::{Violation, ensure},
    cluster::Cluster,
    time::SECOND,
    world::{AddressFault, World},
};

pub(super) fn run(world: &mut World) -> Result<(), Violation> {
    let addresses = (0..3).map(|server| world.address_of(server)).collect();
    world.add_proxy(addresses, Some(Settings::REQUEST_TIMEOUT));
    world.add_cache_users();
    for round in 0..6 {
        world.run_for(2 * SECOND)?;
        let Some(server) = world.route_of_proxy() else { continue };
        match round {
            // A full server keeps its links, so it acknowledges writes that the next one lacks.
            ..4 => world.break_address(world.address_of(server), AddressFault::Full, SECOND),
            4 => world.pause(server, 3 * SECOND / 2),
            _ => world.partition(&[server]),
        }
    }
    world.run_for(2 * SECOND)?;
    let reads = world.counts().get("local reads");
    ensure!(reads > 0, "a database with local reads serves some", "it has served {reads}");
    Ok(())
}
