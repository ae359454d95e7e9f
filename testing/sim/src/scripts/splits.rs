//! Splits under continuous write load.

use pontoon_kv::{Change, Reply};
use pontoon_proxy::Settings;
use pontoon_replica::Request;

use crate::{
    check::{Violation, ensure},
    cluster::{ClientId, Cluster, Server, text},
    history::{Op, Outcome},
    linearizability::Action,
    time::{MS, SECOND},
    world::{Hangs, SplitPlan, World},
};

const PROPERTY: &str = "a split holds writes briefly, and refuses none";

/// The longest time from `Cut` to the decision, in microseconds.
const HELD_US_MAX: u64 = 2 * SECOND;

/// The time from `Retry` to the next `Cut`, in microseconds.
const RETRY_PAUSE_US: u64 = 5 * SECOND;

/// The longest election timeout, in microseconds.
const ELECTION_US_MAX: u64 = 800 * MS;

/// Clients that each append to a key of their own, one request after the other.
struct Writers(Vec<(ClientId, Op, u64)>);

/// The first attempt is aborted, because a new server is silent. During the second one, the leader
/// dies, too. The third one succeeds.
pub(super) fn held_writes(world: &mut World, leader: Server) -> Result<(), Violation> {
    // The clients of a dead server would get errors in any case.
    let follower = (leader + 1) % 3;
    let mut writers = Writers::new(world, follower);
    world.begin_splits(SplitPlan::QUIET);
    for (kills_leader, limit_us) in [(false, HELD_US_MAX), (true, HELD_US_MAX + ELECTION_US_MAX)] {
        writers.run_until(world, limit_us, |world| world.servers_at_cut().is_some())?;
        let silent = world.servers_at_cut().expect("the shard is cut")[0];
        world.pause(silent, limit_us);
        if kills_leader {
            world.crash(leader);
        }
        writers.run_until(world, limit_us, |world| world.servers_at_cut().is_none())?;
        ensure!(world.shards() == 1, "a split needs all new servers", "server {silent} was silent");
        let end = world.now() + 200 * MS;
        writers.run_until(world, limit_us, |world| world.now() >= end || world.servers_at_cut().is_some())?;
    }
    writers.run_until(world, HELD_US_MAX + ELECTION_US_MAX, |world| world.shards() == 2)?;
    let end = world.now() + 3 * SECOND;
    writers.run_until(world, HELD_US_MAX, |world| world.now() >= end)
}

/// The applications check their own replies, while the new shard is down for longer than the
/// proxy's request timeout.
pub(super) fn shard_outage(world: &mut World) -> Result<(), Violation> {
    world.begin_splits(SplitPlan::QUIET);
    world.await_shards(2)?;
    let addresses = world.servers().map(|server| world.address_of(server)).collect();
    world.add_proxy(addresses, Some(Settings::REQUEST_TIMEOUT));
    world.add_applications();
    world.run_for(SECOND)?;
    let new_servers = 3..6;
    new_servers.clone().for_each(|server| world.crash(server));
    world.run_for(8 * SECOND)?;
    new_servers.for_each(|server| world.start(server));
    world.run_for(2 * SECOND)
}

/// The new servers flush nothing after their first snapshot. They restart in the child, twice.
pub(super) fn initial_member_restarts(world: &mut World, leader: Server) -> Result<(), Violation> {
    let mut writers = Writers::new(world, leader);
    world.begin_splits(SplitPlan::QUIET);
    let initial_members = 3..6;
    for server in initial_members.clone() {
        let has_state = |world: &World| {
            world.servers().contains(&server) && world.status(server).is_some_and(|own| own.applied.0 > 0)
        };
        writers.run_until(world, HELD_US_MAX, has_state)?;
        world.hang_disk(server, Hangs { flushes: true, ..Hangs::NONE });
    }
    writers.run_until(world, HELD_US_MAX, |world| world.shards() == 2)?;
    world.run_for(SECOND)?;
    for _ in 0..2 {
        for server in initial_members.clone() {
            world.crash(server);
            world.release_disk(server);
            world.start(server);
        }
        world.run_for(50 * MS)?;
    }
    Ok(())
}

/// The new servers miss the cut, and the leader's log outgrows its limit before they are back.
pub(super) fn short_log(world: &mut World, leader: Server) -> Result<(), Violation> {
    let await_cut = |world: &mut World, is_cut: bool| {
        Writers(Vec::new()).run_until(world, 0, |world| world.servers_at_cut().is_some() == is_cut)
    };
    world.begin_splits(SplitPlan::QUIET);
    await_cut(world, true)?;
    // The first attempt fails, so the time of the second cut is known.
    let initial_members = world.servers_at_cut().expect("the shard is cut");
    world.pause(initial_members[0], HELD_US_MAX);
    await_cut(world, false)?;
    world.run_for(RETRY_PAUSE_US - 100 * MS)?;
    world.partition(&initial_members);
    await_cut(world, true)?;
    let end = world.now() + SECOND;
    while world.now() < end {
        // Unlike writes, this change isn't held.
        world.request(leader, Request::Change(Change::RecordBackup { unix_seconds: 1 }))?;
    }
    world.connect();
    await_cut(world, false)?;
    ensure!(world.shards() == 2, "no snapshot takes a new server past the cut", "the attempt has failed");
    Ok(())
}

impl Writers {
    /// Adds plain clients of this server, and Clerks. Their keys are spread over the slots.
    fn new(world: &mut World, server: Server) -> Writers {
        let add = |number: usize| {
            let client = match number % 2 {
                0 => world.add_plain_client(None, &[server]),
                _ => world.add_clerk(None),
            };
            (client, append(world, client), world.now())
        };
        Writers((0..8).map(add).collect())
    }

    /// Writes until a condition holds. Each write must succeed within the limit.
    fn run_until(
        &mut self,
        world: &mut World,
        limit_us: u64,
        holds: impl Fn(&World) -> bool,
    ) -> Result<(), Violation> {
        let end = world.now() + 30 * SECOND;
        while !holds(world) {
            ensure!(world.now() < end, "the script continues", "the split is stuck");
            world.run_for(100)?;
            for (client, op, since) in &mut self.0 {
                let (waited_us, outcome) = (world.now() - *since, world.outcome(*op));
                match outcome {
                    None => ensure!(waited_us <= limit_us, PROPERTY, "c{client} waits for {waited_us} µs"),
                    Some(Outcome::Reply(Reply::Integer(_))) if waited_us < 50 * MS => {}
                    Some(Outcome::Reply(Reply::Integer(_))) => {
                        (*op, *since) = (append(world, *client), world.now())
                    }
                    Some(other) => return Err(Violation::new(PROPERTY, format!("c{client} gets {other:?}"))),
                }
            }
        }
        Ok(())
    }
}

fn append(world: &mut World, client: ClientId) -> Op {
    let token = text(&format!("{};", world.now()));
    world.call(client, &text(&format!("key-{client}")), Action::Append(token))
}
