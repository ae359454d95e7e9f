//! A random run, drawn from a seed: a cluster, its clients and its faults.

use std::time::Duration;

use clap::ValueEnum;
use pontoon_kv::{ClusterMode, EventFlags, Slot};
use pontoon_replica::Config;
use pontoon_swarm::Rng;

use crate::{
    check::{Violation, check_sessions},
    cluster::{Cluster, outcome},
    counts::Counts,
    settle::settle,
    time::{MS, SECOND},
    trace::Trace,
    workload::Workload,
    world::{FaultKind, FaultPlan, Idioms, Links, Setup, SplitPlan, TIMERS, World, tiny_quotas},
};

/// Maximum session lifetime, in milliseconds, at which a run also checks that unused sessions
/// expire. With a longer lifetime, the check would take too long.
const SESSION_TTL_MS_MAX: u64 = 2_000;

/// Time after the faults in which delayed requests and messages still arrive, in microseconds.
const LATEST_US: u64 = 6 * SECOND;

#[derive(Debug, Clone)]
pub struct Scenario {
    pub setup: Setup,
    pub clerks: usize,
    pub plain_clients: usize,
    /// Whether one more client sends random commands of all types.
    pub swarm: bool,
    /// Whether there are applications, which use the servers' connections.
    pub applications: bool,
    /// Whether the applications use a proxy.
    pub proxy: bool,
    /// Whether other clients of the proxy check local reads.
    pub local_reads: bool,
    pub workload: Workload,
    pub faults: FaultPlan,
    pub faults_for_us: u64,
    pub splits: Option<SplitPlan>,
    /// The clients continue after the faults until there are this many shards.
    pub shards_min: usize,
}

#[derive(Debug, Clone)]
pub struct Report {
    pub counts: Counts,
    /// Duration in virtual time, in microseconds.
    pub took_us: u64,
    pub trace: String,
    pub violation: Option<Violation>,
}

impl Report {
    pub(crate) fn of(world: &World, violation: Option<Violation>) -> Report {
        Report { counts: world.counts(), took_us: world.now(), trace: world.trace().to_string(), violation }
    }
}

impl Scenario {
    pub fn from_seed(seed: u64) -> Scenario {
        let mut rng = Rng::new(seed ^ 0x5ce7_a810);
        let servers = *rng.pick(&[1, 3, 3, 3, 3, 5, 5, 7]);
        let mut setup = Setup::new(seed, servers);
        setup.config = draw_config(setup.config, &mut rng);
        setup.drift_percent = *rng.pick(&[0, 0, 10, 25]);
        setup.scheduling_us_max = *rng.pick(&[MS, 30 * MS, 30 * MS, SECOND]);
        setup.lazy_writes = rng.chance(0.5);
        setup.unreliable = rng.chance(0.4);
        setup.sync_us = *rng.pick(&[(20, 200), (100, 2 * MS), (MS, 20 * MS)]);
        if rng.chance(0.3) {
            setup.links = Links {
                delay_us: (100, 10 * MS),
                drop: 0.01,
                duplicate: 0.02,
                late: 0.02,
                late_us: SECOND,
                ordered: false,
            };
        }
        let kinds = FaultKind::value_variants().iter().copied();
        let kinds = kinds.filter(|kind| *kind != FaultKind::Gray && rng.chance(0.45)).collect();
        let (clerks, plain_clients) = (1 + rng.below(5) as usize, rng.below(4) as usize);
        // With few concurrent requests per key, the checker has few possible orders to try.
        let keys = rng.within((1 + (clerks + plain_clients) as u64 / 2, 8));
        let workload = Workload {
            prefix: "k".to_string(),
            shared_keys: Some(keys),
            in_flight: rng.within((1, 5)) as usize,
            pause_us: *rng.pick(&[(MS, 20 * MS), (5 * MS, 60 * MS), (20 * MS, 200 * MS)]),
            appends: rng.within((10, 60)),
            puts: rng.below(15),
            deletes: *rng.pick(&[0, 0, 3]),
            padding_bytes_max: *rng.pick(&[0, 0, 100, 9_000]),
        };
        setup.intruder = rng.chance(0.3);
        setup.idioms = Idioms {
            locks: *rng.pick(&[0, 10, 30]),
            transactions: *rng.pick(&[0, 5, 20]),
            scripts: *rng.pick(&[0, 5, 20]),
            queues: 0,
        };
        let slowest = *rng.pick(&[100 * MS, 300 * MS, SECOND, 3 * SECOND]);
        let mut faults =
            FaultPlan { kinds, every_us: (20 * MS, slowest), lasting_us: (10 * MS, 2 * slowest) };
        setup.late_requests = *rng.pick(&[0.0, 0.3]);
        let faults_for_us = rng.within((3 * SECOND, 15 * SECOND));
        setup.idioms.queues = *rng.pick(&[0, 0, 10, 30]);
        setup.config.member_check_ticks = *rng.pick(&[4, 10, 40]);
        setup.config.check_range_bytes = [2 << 10, 16 << 10, 128 << 10][(seed % 3) as usize];
        setup.upgrades = seed % 5 == 4;
        let swarm = rng.chance(0.5);
        // The rate of the cluster clock can be checked only if all other clocks are right.
        if faults.kinds.contains(&FaultKind::WrongClock) && rng.chance(0.6) {
            setup.drift_percent = 0;
            faults.kinds.retain(|kind| ![FaultKind::ClockJump, FaultKind::ClocksAhead].contains(kind));
        }
        // This kind stands for many faults, so it gets more weight.
        faults.kinds.extend(vec![FaultKind::Gray; *rng.pick(&[0, 0, 1, 4])]);
        if seed % 5 == 2 {
            setup.config.limits.quotas = tiny_quotas();
        }
        setup.follow_limits.skips_max = *rng.pick(&[0, 0, 3, 255]);
        setup.follow_limits.attempt_age_max = Duration::from_millis(*rng.pick(&[0, 5, 100, 60_000]));
        Scenario {
            setup,
            clerks,
            plain_clients,
            swarm,
            applications: false,
            proxy: false,
            local_reads: false,
            workload,
            faults,
            faults_for_us,
            splits: None,
            shards_min: 1,
        }
    }

    /// Replaces most clients with applications.
    pub fn with_applications(mut self) -> Scenario {
        let flags = *Rng::new(self.setup.seed ^ 0xe7e7_7000).pick(&["", "", "Ex", "KEAn"]);
        self.setup.config.limits.keyspace_events = EventFlags::parse(flags).expect("the flags exist").0;
        Scenario { clerks: 1, plain_clients: 0, swarm: false, applications: true, ..self }
    }

    /// Replaces most clients with applications behind a proxy. One seed in six gives a calm run,
    /// with default settings and no faults, in which only misbehaving clients could cause errors.
    pub fn with_proxy(mut self) -> Scenario {
        if self.setup.seed % 6 == 3 {
            let usual = Setup::new(self.setup.seed, self.setup.servers);
            self.setup = Setup { scheduling_us_max: MS, steady_proxy_links: true, ..usual };
            self.faults.kinds.clear();
            self.faults_for_us = 5 * SECOND;
        }
        Scenario { proxy: true, ..self.with_applications() }
    }

    /// Like [`Scenario::with_proxy`], with an additional database that has local reads.
    pub fn with_local_reads(self) -> Scenario {
        Scenario { local_reads: true, ..self.with_proxy() }
    }

    /// Adds an operator who splits shards. With `shards`, the run lasts until there are that many.
    pub fn with_splits(mut self, shards: Option<usize>) -> Scenario {
        let mut rng = Rng::new(self.setup.seed ^ 0x5b11_7000);
        let mut plan = SplitPlan::draw(&mut rng);
        if let Some(shards) = shards {
            plan = SplitPlan { shards, concurrent_max: shards, ..plan };
            self.faults_for_us += SECOND * shards as u64;
        }
        self.setup.config.limits.cluster_mode = ClusterMode::Strict;
        if self.has_tiny_databases() {
            plan.pins.get_or_insert_default().set(TIMERS, Slot::new(self.setup.seed * 1_009 % 16_384));
            plan.pins_early = true;
        }
        for kind in SplitPlan::FAULTS {
            if rng.chance(0.2) && !self.faults.kinds.contains(&kind) {
                self.faults.kinds.push(kind);
            }
        }
        // With frequent faults, few splits would reach their cut.
        self.faults.every_us.1 *= *rng.pick(&[1, 3, 10]);
        Scenario { splits: Some(plan), shards_min: shards.unwrap_or(2), ..self }
    }

    pub fn run(&self, trace: Trace) -> Report {
        let mut world = World::new(self.setup.clone(), trace);
        let violation = self.run_in(&mut world).err();
        Report::of(&world, violation)
    }

    /// Whether the run has databases that overflow, evict keys and record expired keys.
    fn has_tiny_databases(&self) -> bool {
        self.setup.config.limits.quotas.has_limit()
    }

    fn run_in(&self, world: &mut World) -> Result<(), Violation> {
        if let Some(SplitPlan { pins: Some(pins), pins_early: true, .. }) = self.splits {
            world.await_pins(pins)?;
        }
        if self.has_tiny_databases() {
            world.begin_timers()?;
        }
        for number in 0..self.clerks {
            // The first clerk is impatient: it abandons requests that may still be executed.
            let timeout_us = if number == 0 { 2 * SECOND } else { 60 * SECOND };
            world.add_clerk_with(Some(self.workload.clone()), timeout_us);
        }
        let servers: Vec<_> = world.servers().collect();
        for _ in 0..self.plain_clients {
            world.add_plain_client(Some(self.workload.clone()), &servers);
        }
        if self.swarm {
            world.add_swarm_client(&self.workload);
        }
        if self.proxy {
            let has_faults = !self.setup.steady_proxy_links || !self.faults.kinds.is_empty();
            world.add_random_proxy(!has_faults && self.splits.is_none());
        }
        if self.local_reads {
            world.add_cache_users();
        }
        if self.applications {
            world.add_applications();
        }
        if self.has_tiny_databases() {
            world.step_eviction();
        }
        world.add_archivers();
        if let Some(plan) = &self.splits {
            world.begin_splits(plan.clone());
        }
        world.run_for(SECOND)?;
        world.inject(self.faults.clone());
        world.run_for(self.faults_for_us)?;
        if world.shards() < self.shards_min {
            world.heal();
            world.await_shards(self.shards_min)?;
            world.run_for(SECOND)?;
        }
        let healthy = settle(world)?;
        world.check_shards(&healthy)?;
        world.check_durable_keys(&healthy)?;
        world.check_timers(&healthy)?;
        world.check_jobs()?;
        world.check_applications(&healthy)?;
        let shards = world.by_group(&healthy);
        shards.iter().try_for_each(|servers| world.repair_clock(servers[0]))?;
        // A drifting timer would set the clock off again.
        if self.faults.kinds.contains(&FaultKind::ClocksAhead) && self.setup.drift_percent == 0 {
            world.check_boot_ahead(&shards[self.setup.seed as usize % shards.len()])?;
        }
        world.check_archive()?;

        // Unused sessions expire. Servers and clerks keep their own sessions alive.
        let ttl_ms = self.setup.config.limits.session_ttl_ms;
        if ttl_ms > SESSION_TTL_MS_MAX {
            return Ok(());
        }
        // Waits for several lifetimes, because clocks may be slow, late requests renew their
        // sessions, and new limits may double the lifetime.
        world.run_for(LATEST_US + 4 * ttl_ms * MS)?;
        // Sessions expire when an entry is applied.
        for servers in shards {
            let (database, key) = world.key_of(servers[0], "last");
            outcome(world, servers[0], &format!("{database}SET {key} yes"))?;
            world.come_to_rest(&servers)?;
            let sessions = servers.len() + self.clerks + usize::from(self.swarm);
            servers.iter().try_for_each(|server| check_sessions(world.sessions(*server), sessions))?;
        }
        Ok(())
    }
}

/// Draws settings that make rare situations common: logs that are trimmed at once, messages with
/// one entry, full queues.
fn draw_config(usual: Config, rng: &mut Rng) -> Config {
    let mut config = Config {
        log_bytes_max: *rng.pick(&[None, Some(1_000), Some(4_000), Some(64_000)]),
        window_bytes_max: *rng.pick(&[0, 2_000, 8 << 20]),
        append_bytes_max: *rng.pick(&[1, 200, 1 << 20]),
        append_inflight_max: *rng.pick(&[1, 2, 256]),
        payload_bytes_max: *rng.pick(&[1, 100, 256 << 10]),
        uncommitted_bytes_max: *rng.pick(&[200, 2_000, 256 << 20]),
        // With a lower limit, a slow disk would write one entry at a time, and not catch up in
        // time.
        unwritten_bytes_max: *rng.pick(&[5_000, 50_000, 64 << 20]),
        waiting_max: *rng.pick(&[4, 65_536, 65_536]),
        heartbeat_ticks: *rng.pick(&[1, 2]),
        election_ticks: *rng.pick(&[8, 16, 16]),
        request_timeout_ticks: *rng.pick(&[20, 80, 200]),
        ..usual
    };
    // With one entry in each message and few messages at a time, a server that was down would catch
    // up more slowly than the check allows.
    if config.append_bytes_max == 1 {
        config.append_inflight_max = config.append_inflight_max.max(32);
    }
    // raft-rs needs room for at least one message.
    config.uncommitted_bytes_max = config.uncommitted_bytes_max.max(config.append_bytes_max);
    // With a low limit, new sessions have to wait until unused sessions expire.
    (config.limits.session_ttl_ms, config.limits.sessions_max) =
        *rng.pick(&[(2_000, 16), (10_000, 40), (10_000, 100_000), (300_000, 100_000)]);
    config.limits.reply_bytes_max = *rng.pick(&[0, 64 << 20]);
    config.limits.chunks_freed_max = *rng.pick(&[100, 4096]);
    // A copy of the generator leaves the rest of each seed's scenario unchanged.
    let rng = &mut rng.clone().fork();
    config.apply_batch_bytes_max = *rng.pick(&[0, 300, 256 << 10, 256 << 10]);
    config.eager_apply_ticks = *rng.pick(&[0, 0, 3, 2_400]);
    // This limit also sets the pace of expiry.
    config.limits.chunks_freed_max /= *rng.pick(&[1, 1, 2]);
    config
}
