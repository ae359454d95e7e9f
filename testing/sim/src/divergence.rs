//! Random runs in which one or two replicas store a wrong value.
//!
//! The difference arises among crashes, snapshots and replaced servers. Afterward, it must be
//! reported, clients must be served through the loss of any server, and the runbook must end it.

use pontoon_kv::{Reply, consistency::Step};
use pontoon_proxy::Settings;
use pontoon_swarm::Rng;

use crate::{
    check::{Violation, ensure},
    cluster::{ClientId, Cluster, Server, await_leader, outcome, put, wait_until},
    history::Outcome,
    scenario::Report,
    settle::settle,
    time::{MS, SECOND},
    trace::Trace,
    workload::Workload,
    world::{FaultKind, FaultPlan, RIGHT, Setup, TimedLoad, World},
};

const KEY: &str = "planted";
const FAULTS: [FaultKind; 9] = {
    use FaultKind::*;
    [Crash, CrashAll, Stop, Pause, Partition, IsolateLeader, Transfer, LostDisk, Join]
};
/// The longest pause of a proxy's client, which is the same as without a mismatch.
const PAUSE_US_MAX: u64 = 4_500 * MS;

/// Runs the cluster, the differences and the faults that a seed draws.
pub fn run(seed: u64, trace: Trace) -> Report {
    let mut rng = Rng::new(seed ^ 0xd1ff_e2e0);
    let mut setup = Setup { steady_proxy_links: true, ..Setup::new(seed, *rng.pick(&[3, 3, 5])) };
    setup.config.log_bytes_max = *rng.pick(&[None, Some(4_000), Some(20_000)]);
    setup.config.member_check_ticks = *rng.pick(&[4, 10]);
    setup.config.check_range_bytes = *rng.pick(&[2 << 10, 8 << 10, 64 << 10]);
    let mut world = World::new(setup, trace);
    let violation = run_in(&mut world, &mut rng).err();
    Report::of(&world, violation)
}

fn run_in(world: &mut World, rng: &mut Rng) -> Result<(), Violation> {
    let mut servers = plant_among_faults(world, rng)?;
    let absent = servers.iter().position(|server| world.records().is_standby(world.node_id(*server)));
    if let Some(at) = absent
        && rng.chance(0.7)
    {
        world.count("absent standbys");
        world.crash(servers.remove(at));
    }
    let given = servers.iter().map(|server| world.address_of(*server)).collect();
    world.add_proxy(given, Some(Settings::REQUEST_TIMEOUT));
    let load = TimedLoad { pause_us_max: 200 * MS, writes_percent: 70, values_percent: 50, value_bytes: 300 };
    world.add_timed_client(load, PAUSE_US_MAX);
    check_report(world, &servers)?;
    lose_a_voter(world, &servers, rng)?;
    check_report(world, &servers)?;
    world.stop_timed_clients()?;
    world.heal();
    let servers = world.members()?;
    check_report(world, &servers)?;
    if world.records().mismatch().is_some() {
        if rng.chance(0.6) {
            trust_and_replace(world, &servers, rng)
        } else {
            copy_a_suspect(world, &servers)?;
            overwrite(world, &servers, rng)
        }?;
    }
    await_whole_pass(world)?;
    let mismatch = world.records().mismatch();
    ensure!(mismatch.is_none(), "the runbook ends a mismatch", "{mismatch:?}");
    settle(world).map(drop)
}

/// Returns the members after the faults.
fn plant_among_faults(world: &mut World, rng: &mut Rng) -> Result<Vec<Server>, Violation> {
    if rng.chance(0.5) {
        world.join_standby();
    }
    world.add_clerk(Some(Workload { pause_us: (20 * MS, 100 * MS), ..Workload::appends("k") }));
    world.run_for(3 * SECOND)?;
    for _ in 0..rng.within((1, 2)) {
        world.make_faulty(rng.index(world.servers().len()));
    }
    let kinds = FAULTS.into_iter().filter(|_| rng.chance(0.4)).collect();
    world.inject(FaultPlan { kinds, every_us: (200 * MS, 3 * SECOND), lasting_us: (10 * MS, 4 * SECOND) });
    world.run_for(rng.below(3 * SECOND))?;
    let clerk = world.add_clerk(None);
    world.submit(clerk, &format!("SET {KEY} {}{RIGHT}", "x".repeat(*rng.pick(&[0, 5_000]))));
    world.run_for(rng.below(8 * SECOND))?;
    world.heal();
    world.stop_clients();
    let ended = wait_until(world, 30 * SECOND, |world| world.in_flight() == 0)?;
    ensure!(ended, "requests end", "{} don't", world.in_flight());
    world.members()
}

/// Checks that a lasting difference is reported, and that outvoted servers neither lead nor serve.
fn check_report(world: &mut World, servers: &[Server]) -> Result<(), Violation> {
    await_whole_pass(world)?;
    let mismatch = world.records().mismatch();
    let (suspects, others): (Vec<Server>, Vec<Server>) =
        servers.iter().partition(|server| world.is_suspect(**server));
    let agree = others.iter().all(|server| value(world, *server) == value(world, others[0]));
    ensure!(agree, "a lasting difference is reported", "{others:?} differ in spite of {mismatch:?}");
    if suspects.is_empty() {
        return Ok(());
    }
    let voters = voters(world, servers)?;
    let is_quorum = 2 * voters.iter().filter(|voter| others.contains(voter)).count() > voters.len();
    world.count(if is_quorum { "mismatches with a quorum" } else { "mismatches without a quorum" });
    let has_settled = wait_until(world, 5 * SECOND, |world| {
        servers.iter().all(|server| world.is_outvoted(*server) == (is_quorum && suspects.contains(server)))
            && (!is_quorum || world.leader().is_some_and(|leader| others.contains(&leader)))
    })?;
    ensure!(has_settled, "suspects stand aside if a quorum remains", "{voters:?} with {mismatch:?}");
    Ok(())
}

/// Stops any voter for a while. Suspects must step in if they are needed, and must not overwrite
/// the voter's data if another voter could supply the snapshot.
fn lose_a_voter(world: &mut World, servers: &[Server], rng: &mut Rng) -> Result<(), Violation> {
    let mut others = voters(world, servers)?;
    let victim = others.remove(rng.index(others.len()));
    let (was_suspect, before) = (world.is_suspect(victim), value(world, victim));
    world.crash(victim);
    world.run_for(5 * SECOND)?;
    let voters = voters(world, servers)?;
    let sound = voters.iter().filter(|voter| **voter != victim && !world.is_suspect(**voter)).count();
    // A spare may be about to take over the vote.
    if 2 * sound <= voters.len() && servers.iter().all(|server| !is_spare(world, *server, &voters)) {
        for server in others {
            let read = outcome(world, server, "GET nothing")?;
            ensure!(
                read == Outcome::Reply(Reply::Nil),
                "a needed suspect serves",
                "server {server}: {read:?}"
            );
        }
    }
    world.start(victim);
    world.run_for(5 * SECOND)?;
    let is_kept = was_suspect || sound == 0 || value(world, victim) == before;
    ensure!(is_kept, "snapshots avoid suspects", "server {victim} has copied one");
    Ok(())
}

/// Trusts any voter, and replaces the servers that remain suspects.
fn trust_and_replace(world: &mut World, servers: &[Server], rng: &mut Rng) -> Result<(), Violation> {
    let trusted = *rng.pick(&voters(world, servers)?);
    let wanted = value(world, trusted);
    world.count(if world.is_suspect(trusted) { "suspects trusted" } else { "majorities trusted" });
    world.decide(*rng.pick(servers), Step::Trust(world.node_id(trusted)))?;
    let leads = wait_until(world, 5 * SECOND, |world| {
        world.leader() == Some(trusted) || world.records().mismatch().is_none()
    })?;
    ensure!(leads, "the trusted server leads", "server {trusted} doesn't");
    await_whole_pass(world)?;
    if world.records().mismatch().is_some() && rng.chance(0.3) && is_left_behind(world, servers, trusted)? {
        return Ok(());
    }
    for server in servers {
        let differs = value(world, *server) != wanted;
        ensure!(world.is_suspect(*server) == differs, "trust decides who is a suspect", "server {server}");
        if differs {
            world.lose_disk(*server);
            world.members()?;
        }
    }
    for server in world.members()? {
        ensure!(value(world, server) == wanted, "the trusted data prevails", "not on server {server}");
    }
    Ok(())
}

/// Stops the trusted server until it may need a snapshot, which must not change its value. If it
/// can't catch up, the operator gives up on it and repairs the key.
fn is_left_behind(world: &mut World, servers: &[Server], trusted: Server) -> Result<bool, Violation> {
    let (wanted, clerk) = (value(world, trusted), world.add_clerk(None));
    leave_behind(world, clerk, trusted)?;
    world.start(trusted);
    world.run_for(5 * SECOND)?;
    ensure!(value(world, trusted) == wanted, "the trusted data survives", "a snapshot has replaced it");
    let leader = await_leader(world)?;
    if world.peek(trusted, "GET filler") == world.peek(leader, "GET filler") {
        return Ok(false);
    }
    world.count("trusted servers left behind");
    let source =
        voters(world, servers)?.into_iter().find(|voter| *voter != trusted && !world.is_suspect(*voter));
    ensure!(source.is_none(), "the trusted server catches up if it can", "{source:?} sends no snapshot");
    put(world, clerk, KEY, "repaired;")?;
    world.decide(leader, Step::Dismiss)?;
    Ok(true)
}

/// Crashes a server, and writes more than a short log can hold.
fn leave_behind(world: &mut World, clerk: ClientId, server: Server) -> Result<(), Violation> {
    world.crash(server);
    for number in 0..30 {
        put(world, clerk, "filler", &format!("{number:1000};"))?;
    }
    Ok(())
}

/// Lets a voter catch up while only suspects can lead. If it takes over their data with a snapshot,
/// it must become a suspect too.
fn copy_a_suspect(world: &mut World, servers: &[Server]) -> Result<(), Violation> {
    let (suspects, mut sound): (Vec<Server>, Vec<Server>) =
        voters(world, servers)?.into_iter().partition(|voter| world.is_suspect(*voter));
    // The victim and the suspects must form a quorum.
    let Some(victim) = sound.pop().filter(|_| suspects.len() >= sound.len()) else { return Ok(()) };
    let (before, clerk) = (value(world, victim), world.add_clerk(None));
    leave_behind(world, clerk, victim)?;
    world.run_for(2 * SECOND)?;
    sound.iter().for_each(|server| world.crash(*server));
    world.start(victim);
    world.run_for(5 * SECOND)?;
    let mismatch = world.records().mismatch();
    let is_reported = world.is_suspect(victim) && mismatch.as_ref().is_some_and(|own| own.was_copied);
    ensure!(
        is_reported || value(world, victim) == before,
        "a suspect's copy is a suspect",
        "server {victim} with {mismatch:?}"
    );
    sound.iter().for_each(|server| world.start(*server));
    Ok(())
}

fn overwrite(world: &mut World, servers: &[Server], rng: &mut Rng) -> Result<(), Violation> {
    let clerk = world.add_clerk(None);
    put(world, clerk, KEY, "repaired;")?;
    if world.records().mismatch().is_some_and(|mismatch| mismatch.was_copied) {
        world.count("copied suspects");
        await_whole_pass(world)?;
        ensure!(world.records().mismatch().is_some(), "a copy never clears a suspect", "it did");
        world.decide(*rng.pick(servers), Step::Dismiss)?;
    }
    Ok(())
}

/// Waits for a pass that begins after this call and covers every running member.
fn await_whole_pass(world: &mut World) -> Result<(), Violation> {
    let since = world.records().consistency.round.began;
    let ended = wait_until(world, 60 * SECOND, |world| {
        world.records().consistency.last_pass.as_ref().is_some_and(|pass| {
            let has_missed = |server| world.is_up(server) && pass.absent.contains(&world.node_id(server));
            pass.began > since && !world.servers().any(has_missed)
        })
    })?;
    ensure!(ended, "a pass ends", "{:?}", world.records().consistency);
    Ok(())
}

fn voters(world: &mut World, servers: &[Server]) -> Result<Vec<Server>, Violation> {
    let leader = await_leader(world)?;
    let membership = world.status(leader).expect("a leader is up").membership;
    Ok(servers.iter().copied().filter(|server| membership.voters.contains(&world.node_id(*server))).collect())
}

fn is_spare(world: &World, server: Server, voters: &[Server]) -> bool {
    !voters.contains(&server) && !world.records().is_standby(world.node_id(server))
}

fn value(world: &World, server: Server) -> Reply {
    world.peek(server, &format!("GET {KEY}"))
}
