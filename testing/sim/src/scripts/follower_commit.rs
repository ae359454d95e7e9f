//! Followers that commit by themselves, around elections, splits and hanging disks. The checks of
//! every run do the judging, except where a script is about availability.

use pontoon_replica::Role;

use super::until;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, outcome},
    history::Outcome,
    time::{MS, SECOND},
    world::{Channel, Defect, Direction, GrayFault, Hangs, Scope, SplitPlan, Symptom, World},
};

/// A write from each follower in turn is announced to it, but neither follower can sync it.
pub(super) fn hanging_followers(world: &mut World, leader: Server) -> Result<(), Violation> {
    let followers = others(leader);
    followers.iter().for_each(|follower| world.hang_disk(*follower, Hangs::LOG));
    for follower in followers {
        write_on(world, &[follower], 1)?;
        for server in world.servers() {
            let read = outcome(world, server, "GET other")?;
            ensure!(matches!(read, Outcome::Reply(_)), "reads need no disk", "server {server}: {read:?}");
        }
    }
    Ok(())
}

/// The followers get announcements, but not the entries. The next leader reuses those indexes, and
/// its disk is slower than its follower's.
pub(super) fn stale_announcement(world: &mut World, old: Server) -> Result<(), Violation> {
    let followers = others(old);
    block_entries(world, old, Direction::Outgoing);
    write_on(world, &followers, 5)?;
    world.crash(old);
    let new = await_leader_among(world, &followers)?;
    world.hang_disk(new, Hangs::LOG);
    world.run_for(100 * MS)
}

/// A deposed leader has uncommitted entries at the indexes that its successor announces to it.
pub(super) fn stale_tail(world: &mut World, old: Server) -> Result<(), Violation> {
    world.partition(&[old]);
    write_on(world, &[old], 20)?;
    await_leader_among(world, &others(old))?;
    block_entries(world, old, Direction::Incoming);
    world.connect();
    write_on(world, &[old], 40)
}

/// A new server follows the parent into a term that becomes the child's first. It has synced the
/// parent's entries at the indexes of the child's first writes.
pub(super) fn child_repeats_term(world: &mut World, leader: Server) -> Result<(), Violation> {
    // The new servers get more entries while `Cut` waits for its commit.
    others(leader).into_iter().for_each(|follower| slow_log(world, follower));
    world.begin_splits(SplitPlan::QUIET);
    let end = world.now() + 30 * SECOND;
    while world.servers_at_cut().is_none() {
        ensure!(world.now() < end, "the script continues", "the split is stuck");
        world.ask(leader, "SET k v");
        let next = world.now() + 2 * MS;
        until(world, SECOND, |world| world.now() >= next || world.servers_at_cut().is_some())?;
    }
    let new_servers = world.servers_at_cut().expect("the shard is cut");
    let [first, second, third] = new_servers[..] else { unreachable!("the plan has three new servers") };

    // The decision waits for the third server's report, and the first misses the election.
    (0..3).for_each(|parent| world.set_link(third, parent, false));
    world.run_for(100 * MS)?;
    (0..3).for_each(|parent| world.set_link(parent, first, false));
    let term = |world: &World, server| world.status(server).map(|status| status.term);
    world.terminate(leader, true);
    until(world, SECOND, |world| term(world, second) > term(world, first))?;
    let parents_term = term(world, second);
    (0..3).for_each(|parent| world.set_link(third, parent, true));

    slow_log(world, second);
    slow_log(world, third);
    await_leader_among(world, &new_servers)?;
    ensure!(term(world, second) == parents_term, "the script continues", "the child has another term");
    write_on(world, &[second], 40)
}

fn others(server: Server) -> [Server; 2] {
    [(server + 1) % 3, (server + 2) % 3]
}

/// Sends writes to these servers, far enough apart for each to get an entry of its own.
fn write_on(world: &mut World, servers: &[Server], count: u64) -> Result<(), Violation> {
    for _ in 0..count {
        for server in servers {
            world.ask(*server, "SET k v");
        }
        world.run_for(5 * MS)?;
    }
    Ok(())
}

/// Returns as soon as one of these servers leads, so its first entry isn't on its disk yet.
fn await_leader_among(world: &mut World, servers: &[Server]) -> Result<Server, Violation> {
    let mut leader = None;
    until(world, 5 * SECOND, |world| {
        let leads = |server: &Server| world.status(*server).is_some_and(|status| status.role == Role::Leader);
        leader = servers.iter().copied().find(leads);
        leader.is_some()
    })?;
    Ok(leader.expect("it was just found"))
}

fn block_entries(world: &mut World, server: Server, direction: Direction) {
    let scope = Scope { peer: None, channels: &[Channel::Bulk], direction };
    world.begin_gray_fault(GrayFault { server, symptom: Symptom::Network(scope, Defect::Blocked) });
}

fn slow_log(world: &mut World, server: Server) {
    world.begin_gray_fault(GrayFault { server, symptom: Symptom::SlowLog { by_us: 30 * MS } });
}
