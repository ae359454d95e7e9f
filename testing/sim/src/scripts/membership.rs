//! Membership changes while servers fail at the worst moment.

use bytes::Bytes;
use pontoon_replica::Role;

use super::{LOG_BYTES_MAX, append, next};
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
/// Under the initial membership, they would be a majority.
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

/// Three standbys see a voter fail. Later, they fall behind, and their snapshots never arrive.
pub(super) fn standbys(world: &mut World, leader: Server) -> Result<(), Violation> {
    let follower = next(world, leader);
    (0..3).for_each(|_| world.join_standby());
    let have_caught_up = |world: &mut World| {
        world.standbys(leader).iter().filter(|standby| standby.lag_ms == Some(0)).count() == 3
    };
    ensure!(wait_until(world, CHANGE_US, have_caught_up)?, "standbys catch up", "not after they join");
    world.crash(follower);
    world.run_for(5 * SECOND)?;

    world.partition(&[3, 4, 5]);
    append(world, leader, 60)?;
    world.stall_transfers(leader, true);
    world.connect();
    let begun = wait_until(world, 5 * SECOND, |world| world.transfers_of(leader) == 3)?;
    ensure!(begun, "the script continues", "no snapshots are on their way");
    for _ in 0..25 {
        append(world, leader, 10)?;
        let bytes = world.log_bytes(leader);
        ensure!(bytes <= 16 * LOG_BYTES_MAX, "standbys don't hold the log", "it has {bytes} bytes");
    }
    ensure!(world.counts().get("canceled snapshots") >= 3, "outdated snapshots end", "they don't");
    world.stall_transfers(leader, false);
    ensure!(wait_until(world, CHANGE_US, have_caught_up)?, "standbys catch up", "not after the stall");
    Ok(())
}

/// A spare replaces a voter twice. Each time, all servers restart before the voter returns.
pub(super) fn vote_returns(world: &mut World) -> Result<(), Violation> {
    let await_voters = |world: &mut World, voters: [u64; 3]| {
        let agrees = |world: &mut World| {
            let membership = world.status(0).unwrap_or_default().membership;
            !membership.is_joint() && membership.voters.iter().map(|voter| voter.0).eq(voters)
        };
        ensure!(wait_until(world, CHANGE_US, agrees)?, "the voters change", "not to {voters:?}");
        Ok(())
    };
    world.join();
    // In scripts, the leader checks its members every 100 ms.
    for delay_us in [2 * SECOND, 4 * SECOND] {
        world.crash(2);
        await_voters(world, [1, 2, 4])?;
        world.run_for(SECOND)?;
        for server in [0, 1, 3] {
            world.crash(server);
            world.start(server);
        }
        world.run_for(3 * SECOND)?;
        await_voters(world, [1, 2, 4])?;
        let returned_at = world.now();
        world.start(2);
        await_voters(world, [1, 2, 3])?;
        let took = world.now() - returned_at;
        ensure!(took >= delay_us, "a voter must stay caught up first", "it votes after {} ms", took / MS);
    }
    Ok(())
}
