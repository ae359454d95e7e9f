//! Membership changes while servers fail at the worst moment.

use bytes::Bytes;
use pontoon_replica::Role;

use super::{append, next};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, outcome, put, wait_until},
    linearizability::Action,
    time::{MS, SECOND},
    world::World,
};

/// Time limit for a membership change, in microseconds.
const CHANGE_US: u64 = 30 * SECOND;

/// A cluster of three grows to five voters. Two initial members learn of both changes and restart.
/// By the initial membership, they would be a majority.
pub(super) fn candidate_behind(world: &mut World, leader: Server) -> Result<(), Violation> {
    world.join();
    world.join();
    let initial_members: Vec<Server> = (0..3).filter(|server| *server != leader).collect();
    let knows = |world: &World, server: &Server| {
        let newest = world.memberships(*server).pop().unwrap_or_default();
        newest.voters.len() == 5 && !newest.is_joint()
    };
    let grown =
        wait_until(world, CHANGE_US, |world| initial_members.iter().all(|server| knows(world, server)))?;
    ensure!(grown, "a cluster grows", "it hasn't five voters");
    initial_members.iter().for_each(|server| world.crash(*server));
    world.partition(&initial_members);
    initial_members.iter().for_each(|server| world.start(*server));
    for server in [initial_members[0], initial_members[1], leader] {
        let client = world.add_plain_client(None, &[server]);
        world.call(client, &Bytes::from_static(b"k"), Action::Append(format!("{client};").into()));
    }
    world.run_for(5 * SECOND)
}

/// A paused leader and a learner are cut off from the voters, who elect another leader.
pub(super) fn learner_reads(world: &mut World, old: Server) -> Result<(), Violation> {
    let client = world.add_plain_client(None, &[old]);
    put(world, client, "k", "old;")?;
    world.join();
    let learns = |world: &mut World| {
        let learner = world.servers().nth(3).and_then(|server| world.status(server));
        learner
            .is_some_and(|status| status.role == Role::Learner && status.leader == Some(world.node_id(old)))
    };
    ensure!(wait_until(world, CHANGE_US, learns)?, "a server joins", "there is no learner");
    world.run_for(SECOND)?;
    let resumes_at = world.now() + 3 * SECOND;
    world.pause(old, 3 * SECOND);
    world.partition(&[old, 3]);
    let voter = next(world, old) % 3;
    let client = world.add_plain_client(None, &[voter]);
    put(world, client, "k", "new;")?;
    ensure!(world.now() < resumes_at, "the script continues", "the write took too long");
    world.run_until(resumes_at)?;
    let client = world.add_plain_client(None, &[3]);
    world.call(client, &Bytes::from_static(b"k"), Action::Get);
    world.run_for(SECOND)
}

/// The power fails shortly after each election.
pub(super) fn power_cuts(world: &mut World, voter: Server) -> Result<(), Violation> {
    world.join();
    let joined = wait_until(world, CHANGE_US, |world| world.servers().len() == 2 && world.is_up(1))?;
    ensure!(joined, "a server joins", "it doesn't");
    world.run_for(SECOND)?;
    for number in 0..60 {
        world.crash(voter);
        world.start(voter);
        while world.status(voter).is_none_or(|status| status.role != Role::Leader) {
            world.run_for(100)?;
        }
        world.run_for(number * 200)?;
    }
    Ok(())
}

/// Two servers join a cluster with a single server, and don't get its data.
pub(super) fn slow_learners(world: &mut World, leader: Server) -> Result<(), Violation> {
    append(world, leader, 10)?;
    world.stall_transfers(leader, true);
    world.join();
    world.join();
    for number in 0..20 {
        let start = world.now();
        outcome(world, leader, &format!("SET written {number}"))?;
        let took = world.now() - start;
        ensure!(took < SECOND, "a new member delays no write", "one took {} ms", took / MS);
        world.run_for(500 * MS)?;
    }
    world.stall_transfers(leader, false);
    Ok(())
}
