//! The subscriber counts of members that stop.

use pontoon_kv::{Command, Reply, SUBSCRIPTION_LEASE_MS, Topic};
use pontoon_replica::{Answer, Request};

use super::next;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, await_leader, outcome},
    history::Outcome,
    time::{MS, SECOND},
    world::World,
};

const PROPERTY: &str = "only a stopped member's subscribers leave the counts";

pub(super) fn run(world: &mut World, leader: Server) -> Result<(), Violation> {
    let follower = next(world, leader);
    let witness = next(world, follower);
    report(world, follower)?;
    world.pause(follower, 2 * SECOND);
    world.run_for(SECOND)?;
    expect(world, witness, 1)?;
    world.run_for(2 * SECOND)?;

    world.crash(follower);
    world.run_for(300 * MS)?;
    expect(world, witness, 0)?;
    world.start(follower);
    world.run_for(SECOND)?;

    let leader = await_leader(world)?;
    let witness = next(world, leader);
    report(world, leader)?;
    report(world, witness)?;
    world.crash(leader);
    world.run_for(SUBSCRIPTION_LEASE_MS / 2 * MS)?;
    expect(world, witness, 1)?;
    world.start(leader);
    Ok(())
}

/// Reports one subscriber, and never renews the lease.
fn report(world: &mut World, server: Server) -> Result<(), Violation> {
    let counts = [(Topic::Channel, "news".into(), 1)];
    let report = Command::report_subscriptions(world.node_id(server), 1, true, &counts);
    let answer = world.request(server, Request::Plain(report))?;
    ensure!(answer == Answer::Reply(Reply::Integer(1)), "the script continues", "{answer:?}");
    Ok(())
}

fn expect(world: &mut World, server: Server, count: i64) -> Result<(), Violation> {
    let found = outcome(world, server, "PUBSUB NUMSUB news")?;
    let expected = Reply::Array(vec![Reply::Bytes("news".into()), Reply::Integer(count)]);
    ensure!(found == Outcome::Reply(expected), PROPERTY, "{found:?} instead of {count}");
    Ok(())
}
