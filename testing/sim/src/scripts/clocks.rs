//! Wrong clocks together with restarts.

use std::ops::RangeInclusive;

use pontoon_kv::Reply;
use pontoon_replica::{Answer, Request};

use super::next;
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server, await_leader, outcome},
    command::{parse, words},
    history::Outcome,
    time::{MS, SECOND},
    world::World,
};

const YEAR_MS: i64 = 365 * 24 * 3_600_000;

/// The error of clocks that are ahead at boot, in seconds.
pub(super) const BOOT_ERROR_S: i64 = 3_600;

/// After an outage, two servers start with clocks that disagree. Then the third one returns.
pub(super) fn slow_clock(world: &mut World, absent: Server) -> Result<(), Violation> {
    let slow = next(world, absent);
    let right = next(world, slow);
    world.set_clock_error(slow, -60_000);
    world.servers().for_each(|server| world.crash(server));
    world.run_for(12 * SECOND)?;
    [slow, right].into_iter().for_each(|server| world.start(server));
    world.run_for(3 * SECOND)?;
    expect(world, right, "SET lock first NX PX 8000", Reply::Ok)?;
    // The next leader must also know that the time is in doubt.
    let leader = await_leader(world)?;
    world.crash(leader);
    [leader, absent].into_iter().for_each(|server| world.start(server));
    world.run_for(4 * SECOND)?;
    expect(world, absent, "SET lock second NX PX 8000", Reply::Nil)?;
    world.run_for(8 * SECOND)?;
    expect(world, absent, "SET lock second NX", Reply::Ok)?;
    world.repair_clock(absent)
}

pub(super) fn clock_reset(world: &mut World, server: Server) -> Result<(), Violation> {
    expect(world, server, "SET expired x PX 3600000", Reply::Ok)?;
    for error_ms in [YEAR_MS, 0] {
        for server in world.servers() {
            world.crash(server);
            world.set_clock_error(server, error_ms);
            world.start(server);
        }
        world.run_for(3 * SECOND)?;
    }
    expect(world, server, "SET lock first PX 8000", Reply::Ok)?;
    world.repair_clock(server)?;
    let leader = await_leader(world)?;
    world.crash(leader);
    world.start(leader);
    world.run_for(3 * SECOND)?;
    expect(world, server, "EXISTS expired", Reply::Integer(0))?;
    expect(world, server, "EXISTS lock", Reply::Integer(1))?;
    world.run_for(6 * SECOND)?;
    expect(world, server, "SET lock second NX", Reply::Ok)
}

pub(super) fn clock_repair(world: &mut World, leader: Server) -> Result<(), Violation> {
    const PROPERTY: &str = "the cluster clock goes back only to undo a jump";
    let witness = next(world, leader);
    // A new cluster would follow any majority, because it has logged nothing before its first jump.
    restart_all(world, 0, 0)?;
    let set_clocks =
        |world: &mut World, error_s, duration_s| ahead_s_after(world, witness, error_s, duration_s);
    // Half speed loses 7 s each time. The jump in between is too small to explain the second step.
    for (error_s, duration_s, expected_s) in [(-600, 14, -7), (30, 2, 30), (-600, 14, 23), (3_600, 3, 3_600)]
    {
        let ahead_s = set_clocks(world, error_s, duration_s)?;
        ensure!(ahead_s.abs_diff(expected_s) <= 2, PROPERTY, "{ahead_s} s ahead, not {expected_s} s");
    }
    let locked_at = world.now();
    expect(world, witness, "SET lock first PX 60000", Reply::Ok)?;
    let ahead_s = set_clocks(world, 0, 8)?;
    ensure!(ahead_s > 3_000, PROPERTY, "{ahead_s} s ahead before a majority has agreed for 10 s");
    replace_leader(world)?;
    let ahead_s = set_clocks(world, 0, 11)?;
    ensure!(ahead_s.abs() <= 2, "the cluster undoes a jump of its clock", "it's {ahead_s} s ahead");
    world.run_for(locked_at + 59_500 * MS - world.now())?;
    expect(world, witness, "EXISTS lock", Reply::Integer(1))
}

/// Continues a cluster that has just begun with clocks that are [`BOOT_ERROR_S`] ahead.
pub(super) fn ahead_at_boot(world: &mut World, server: Server) -> Result<(), Violation> {
    let check = |world: &mut World, error_s, duration_s, expected_s: RangeInclusive<i64>| {
        let ahead_s = ahead_s_after(world, server, error_s, duration_s)?;
        let property = "a clock that was ahead at boot repairs itself";
        ensure!(expected_s.contains(&ahead_s), property, "{ahead_s} s ahead, not {expected_s:?} s");
        Ok(())
    };
    let wrong_s = BOOT_ERROR_S - 2..=BOOT_ERROR_S;
    check(world, BOOT_ERROR_S, 0, wrong_s.clone())?;
    replace_leader(world)?;
    check(world, 0, 12, -1..=0)?;

    restart_all(world, 5, BOOT_ERROR_S)?;
    check(world, BOOT_ERROR_S, 0, wrong_s)?;
    let locked_at = world.now();
    expect(world, server, "SET lock first PX 20000", Reply::Ok)?;
    replace_leader(world)?;
    check(world, 0, 12, -1..=0)?;
    world.run_for(locked_at + 19_500 * MS - world.now())?;
    expect(world, server, "EXISTS lock", Reply::Integer(1))?;

    // If the clocks return too far, the cluster gives up only the outage, and then runs at half speed.
    restart_all(world, 30, BOOT_ERROR_S)?;
    check(world, -600, 12, -33..=-30)
}

pub(super) fn set_all(world: &mut World, error_s: i64) {
    world.servers().for_each(|server| world.set_clock_error(server, error_s * 1000));
}

/// Restarts all servers after an outage, with clocks that have this error.
fn restart_all(world: &mut World, outage_s: u64, error_s: i64) -> Result<(), Violation> {
    world.servers().for_each(|server| world.crash(server));
    world.run_for(outage_s * SECOND)?;
    set_all(world, error_s);
    world.servers().for_each(|server| world.start(server));
    world.run_for(3 * SECOND)
}

/// Stops the leader until another server has taken over.
fn replace_leader(world: &mut World) -> Result<(), Violation> {
    let leader = await_leader(world)?;
    world.crash(leader);
    world.run_for(3 * SECOND)?;
    world.start(leader);
    Ok(())
}

/// Gives all clocks an error, and returns how far the cluster is ahead of the real time afterward.
fn ahead_s_after(world: &mut World, server: Server, error_s: i64, duration_s: u64) -> Result<i64, Violation> {
    set_all(world, error_s);
    world.run_for(duration_s * SECOND)?;
    Ok(time_s(world, server)? - (world.real_unix_ms() / 1000).cast_signed())
}

/// Returns the cluster's Unix time in seconds, according to a new log entry.
fn time_s(world: &mut World, server: Server) -> Result<i64, Violation> {
    let answer = world.request(server, Request::LoggedRead(parse(&words("TIME"))))?;
    let Answer::Reply(Reply::Array(parts)) = &answer else {
        return Err(Violation::new("the script continues", format!("{answer:?}")));
    };
    let Reply::Bytes(seconds) = &parts[0] else { panic!("TIME returns strings") };
    Ok(String::from_utf8_lossy(seconds).parse().expect("TIME returns numbers"))
}

fn expect(world: &mut World, server: Server, command: &str, reply: Reply) -> Result<(), Violation> {
    let outcome = outcome(world, server, command)?;
    ensure!(outcome == Outcome::Reply(reply), "keys expire on time", "{command}: {outcome:?}");
    Ok(())
}
