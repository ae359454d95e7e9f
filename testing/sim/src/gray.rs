//! Random runs with gray faults and default settings, which check liveness in virtual time.
//!
//! A [scenario](crate::scenario) injects so many faults that it can demand service only after they
//! end. These runs inject a few persistent faults, and require service throughout.

mod catch_up;
mod health;
mod long_write;
mod service;

use pontoon_proxy::Settings;
use pontoon_swarm::Rng;

use crate::{
    check::Violation,
    cluster::{Cluster, Server},
    scenario::Report,
    time::{MS, SECOND},
    trace::Trace,
    world::{GrayFault, Setup, Symptom, World},
};

/// Counts the [`Trial::DegradedMinority`] runs that have exactly one degraded server.
pub const ONE_DEGRADED: &str = "trials with one degraded server";
/// Counts the [`ONE_DEGRADED`] runs with a pause above 3 s. `.ci/soak` finds both counters by
/// name, and allows one such run in a thousand.
pub const LONG_PAUSES: &str = "trials with a pause above 3 s";

/// The conditions of a run, and the behavior that it requires. At the end of each run, all faults
/// heal, and the leader must report full health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trial {
    /// A minority of the servers is degraded. The proxy's clients get no error and no long pause.
    DegradedMinority,
    /// Arbitrary servers and links are degraded. The cluster survives as many failures as its
    /// leader says.
    HonestHealth,
    /// All servers are equally slow or overloaded. There's no election, and no failover except the
    /// proxy's move from a follower to the leader.
    EquallySlow,
    /// The leader is much slower than the others. It hands over, and the proxy leaves it.
    SlowLeader,
    /// A follower catches up on a low-bandwidth link. It gets little more than the bytes that it
    /// lacks.
    CatchUp,
    /// One write takes up to minutes on every server. It causes no election, its client gets the
    /// reply, and no other client gets `-UNKNOWN`.
    LongWrite,
}

impl Trial {
    /// The trial for a seed. Any twenty consecutive seeds cover all trials.
    pub fn of(seed: u64) -> Trial {
        match seed % 10 {
            0..4 => Trial::DegradedMinority,
            6 if seed % 20 == 16 => Trial::LongWrite,
            4..7 => Trial::HonestHealth,
            7 => Trial::EquallySlow,
            8 => Trial::SlowLeader,
            _ => Trial::CatchUp,
        }
    }

    fn run(self, world: &mut World, rng: &mut Rng) -> Result<(), Violation> {
        health::await_full_health(world)?;
        world.run_for(rng.below(2 * SECOND))?;
        match self {
            Trial::DegradedMinority => service::degraded_minority(world, rng)?,
            Trial::HonestHealth => health::honest_health(world, rng)?,
            Trial::EquallySlow => service::equally_slow(world, rng)?,
            Trial::SlowLeader => service::slow_leader(world, rng)?,
            Trial::LongWrite => long_write::run(world, rng)?,
            Trial::CatchUp => catch_up::thin_link(world, rng)?,
        }
        world.heal();
        health::await_full_health(world)
    }
}

/// Runs the [`Trial`] of a seed, with the cluster, the load and the faults that the seed draws.
pub fn run(seed: u64, trace: Trace) -> Report {
    let mut rng = Rng::new(seed ^ 0x62a7_fa17);
    let servers = *rng.pick(&[3, 3, 5]);
    let setup = Setup {
        sync_us: *rng.pick(&[(20, 200), (100, 2 * MS), (MS, 10 * MS)]),
        scheduling_us_max: *rng.pick(&[MS, 30 * MS]),
        lazy_writes: rng.chance(0.5),
        steady_proxy_links: true,
        ..Setup::new(seed, servers)
    };
    let mut world = World::new(setup, trace);
    let trial = Trial::of(seed);
    let violation = trial.run(&mut world, &mut rng).err().map(|Violation { property, details }| {
        Violation::new(property, format!("{details}; {trial:?} of {servers} with {:?}", world.gray_faults()))
    });
    Report::of(&world, violation)
}

fn add_proxy(world: &mut World) {
    let given = world.servers().map(|server| world.address_of(server)).collect();
    world.add_proxy(given, Some(Settings::REQUEST_TIMEOUT));
}

fn draw_other(world: &World, server: Server, rng: &mut Rng) -> Server {
    let servers = world.servers().len();
    (server + 1 + rng.index(servers - 1)) % servers
}

fn inject_any_fault(world: &mut World, server: Server, rng: &mut Rng) {
    let symptom = Symptom::draw(draw_other(world, server, rng), rng);
    world.begin_gray_fault(GrayFault { server, symptom });
}
