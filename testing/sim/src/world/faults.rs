//! Random faults. Each ends by itself, or when everything heals.

use std::collections::BTreeMap;

use clap::ValueEnum;
use pontoon_kv::{Change, Limits};
use pontoon_replica::{DiskSpace, Input, Request};
use pontoon_swarm::Rng;

use super::{
    Event, GrayFault, Hangs, Links, SplitPlan, Symptom, World, disk_faults::DiskFault,
    gray_faults::GrayFaults, groups::GroupNumber, label,
};
use crate::{
    cluster::{Cluster, Server},
    time::{MS, SECOND},
    trace::trace,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FaultKind {
    /// A process crashes between any two of its outputs
    Crash,
    /// All processes crash at once, as in a power failure
    CrashAll,
    /// A process is asked to stop
    Stop,
    /// A process pauses for up to five seconds
    Pause,
    /// The servers split into two groups
    Partition,
    /// The leader is cut off
    IsolateLeader,
    /// One direction of a link fails
    OneWay,
    /// A link fails and recovers repeatedly
    Flap,
    /// Messages between servers are lost, duplicated, late and out of order
    BadLinks,
    /// A disk's syncs are slow
    SlowDisk,
    /// A disk is full
    FullDisk,
    /// A disk has little space left, or stores nothing more
    LittleSpace,
    /// A disk's syncs fail
    FailingDisk,
    /// A disk hangs
    HangingDisk,
    /// A stored bit flips
    BitFlip,
    /// A clock jumps ahead or stands still
    ClockJump,
    /// One server's clock is wrong from now on, often while another server is down
    WrongClock,
    /// All clocks are an hour ahead for a while, often from boot, and an operator may reset the time
    ClocksAhead,
    /// An operator changes limits, and servers restart with different flags, one by one or all at
    /// once
    NewLimits,
    /// A server restarts with a different member list, which it refuses, and then with its own
    OtherMembers,
    /// A new server joins
    Join,
    /// An operator removes a member
    Remove,
    /// A machine loses its disk, and joins again with an empty one
    LostDisk,
    /// A disk that was believed to be lost returns
    ReturnedDisk,
    /// A server moves to another address
    Move,
    /// Leadership is handed over to any server
    Transfer,
    /// A server is degraded: its connections lose packets or bandwidth, or its CPU or disk is slow
    Gray,
}

impl FaultKind {
    /// The name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().expect("no kind is hidden").get_name().to_string()
    }
}

#[derive(Debug, Clone)]
pub struct FaultPlan {
    /// Kinds of faults, all equally likely.
    pub kinds: Vec<FaultKind>,
    /// Range of the time between two faults, in microseconds.
    pub every_us: (u64, u64),
    /// Range of the duration of a fault, in microseconds.
    pub lasting_us: (u64, u64),
}

#[derive(Debug)]
pub(crate) struct Faults {
    rng: Rng,
    plan: Option<FaultPlan>,
    temporary: BTreeMap<u64, Temporary>,
    next: u64,
    /// Whether a wrong clock has been combined with an outage. More than one would leave no time to
    /// run.
    had_outage: bool,
}

/// A temporary fault, with the data that is needed to end it.
#[derive(Debug)]
enum Temporary {
    Cut(Vec<(Server, Server)>),
    Flapping {
        from: Server,
        to: Server,
        times: u64,
    },
    BadLinks(Links),
    SlowDisk(Server, (u64, u64)),
    LittleSpace(Server),
    FailingDisk(Server),
    HangingDisk(Server),
    Gray(GrayFault),
    /// The server through which the operator resets the time, if any.
    ClocksAhead(Option<Server>),
    /// New limits, and the next server that restarts with them.
    NewLimits(Limits, Server),
}

impl Faults {
    pub(super) fn new(rng: Rng) -> Faults {
        Faults { rng, plan: None, temporary: BTreeMap::new(), next: 0, had_outage: false }
    }
}

impl World {
    /// Starts injecting faults, until [`Cluster::heal`].
    pub fn inject(&mut self, plan: FaultPlan) {
        if !plan.kinds.is_empty() {
            let first = self.faults.rng.within(plan.every_us);
            self.faults.plan = Some(plan);
            self.schedule(first, Event::Fault);
        }
    }

    pub(super) fn end_faults(&mut self) {
        self.faults.plan = None;
        self.faults.temporary.clear();
        self.gray_faults = GrayFaults::default();
        for server in self.servers() {
            let node = &mut self.nodes[server];
            node.crash_after = None;
            node.sync_us = self.setup.sync_us;
            node.disk_fault = None;
            node.clock_stops_until = 0;
            self.set_disk_space(server, DiskSpace::Enough);
            self.release_disk(server);
            self.resume(server);
            self.boot(server);
        }
    }

    /// Cuts or restores one direction of a link.
    pub fn set_link(&mut self, from: Server, to: Server, up: bool) {
        trace!(self, "link n{}->n{} up: {up}", label(from), label(to));
        self.network.set(from, to, up);
    }

    pub fn slow_link(&mut self, from: Server, to: Server, by_us: u64) {
        trace!(self, "link n{}->n{} is slower by {by_us}", label(from), label(to));
        self.network.slow(from, to, by_us);
    }

    pub(super) fn on_fault(&mut self) {
        let Some(plan) = self.faults.plan.clone() else { return };
        let kind = *self.faults.rng.pick(&plan.kinds);
        let lasting = self.faults.rng.within(plan.lasting_us);
        self.counts.add(kind.name(), 1);
        trace!(self, "fault: {} for {} ms", kind.name(), lasting / MS);
        let server = self.pick_server();
        self.strike(kind, server, lasting);
        let next = self.faults.rng.within(plan.every_us);
        self.schedule(next, Event::Fault);
    }

    /// Strikes one of a split's new servers, or the leader of their parent.
    pub(super) fn strike_split(&mut self, parent: GroupNumber, servers: &[Server]) {
        let leader = self.leader_of(parent);
        let Faults { plan: Some(plan), rng, .. } = &mut self.faults else { return };
        let kinds: Vec<_> = plan.kinds.iter().filter(|kind| SplitPlan::FAULTS.contains(kind)).collect();
        if kinds.is_empty() {
            return;
        }
        // Some faults must outlast the time after which a leader aborts the split.
        let (kind, lasting) = (**rng.pick(&kinds), *rng.pick(&[10 * MS, 300 * MS, SECOND, 2 * SECOND]));
        let server = leader.filter(|_| rng.chance(0.3)).unwrap_or(*rng.pick(servers));
        self.counts.add(kind.name(), 1);
        self.counts.add("faults aimed at splits", 1);
        trace!(self, "fault in a split: {} of n{} for {} ms", kind.name(), label(server), lasting / MS);
        match kind {
            FaultKind::Partition => {
                self.cut(|from, to| servers.contains(&from) != servers.contains(&to), lasting)
            }
            _ => self.strike(kind, server, lasting),
        }
    }

    /// Strikes the server of the first shard that a proxy is using just before its restart.
    pub(super) fn strike_route(&mut self, server: Server) {
        if !self.living(0).contains(&server) {
            return;
        }
        let Faults { plan: Some(plan), rng, .. } = &mut self.faults else { return };
        let (kind, lasting) = (*rng.pick(&plan.kinds), rng.within(plan.lasting_us));
        self.counts.add(kind.name(), 1);
        self.counts.add("faults aimed at drains", 1);
        trace!(self, "fault before a drain: {} of n{} for {} ms", kind.name(), label(server), lasting / MS);
        self.strike(kind, server, lasting);
    }

    fn pick_server(&mut self) -> Server {
        let group = if self.shards() > 1 { self.faults.rng.below(self.shards() as u64) as usize } else { 0 };
        let living = self.living(group);
        match self.leader_of(group) {
            Some(leader) if self.faults.rng.chance(0.4) => leader,
            _ => *self.faults.rng.pick(&living),
        }
    }

    fn strike(&mut self, kind: FaultKind, server: Server, lasting: u64) {
        let group = self.nodes[server].group;
        let others: Vec<Server> = self.living(group).into_iter().filter(|other| *other != server).collect();
        let other = if others.is_empty() { server } else { *self.faults.rng.pick(&others) };
        match kind {
            FaultKind::Crash => {
                self.nodes[server].crash_after = Some((self.faults.rng.below(40), lasting));
            }
            FaultKind::CrashAll => {
                for server in self.servers() {
                    self.kill(server);
                    let down = lasting / 2 + self.faults.rng.below(lasting / 2);
                    self.schedule(down, Event::Start(server));
                }
            }
            FaultKind::Stop => self.terminate(server, true),
            FaultKind::Pause => self.pause(server, (lasting * 2).min(5 * SECOND)),
            FaultKind::Partition => {
                let side: Vec<bool> = self.servers().map(|_| self.faults.rng.chance(0.5)).collect();
                self.cut(|from, to| side[from] != side[to], lasting);
            }
            FaultKind::IsolateLeader => self.cut(|from, to| (from == server) != (to == server), lasting),
            FaultKind::OneWay => self.cut(|from, to| (from, to) == (server, other), lasting),
            FaultKind::Flap => {
                let times = 2 * self.faults.rng.below(10) + 1;
                self.end_after(0, Temporary::Flapping { from: server, to: other, times });
            }
            FaultKind::BadLinks => {
                let before = self.network.links;
                self.network.links = bad_links(&mut self.faults.rng);
                self.end_after(lasting, Temporary::BadLinks(before));
            }
            FaultKind::SlowDisk => {
                let slowest = self.faults.rng.within((20 * MS, SECOND));
                let before = std::mem::replace(&mut self.nodes[server].sync_us, (MS, slowest));
                self.end_after(lasting, Temporary::SlowDisk(server, before));
            }
            FaultKind::FullDisk | FaultKind::FailingDisk => {
                let is_full = kind == FaultKind::FullDisk;
                let fault = if is_full { DiskFault::Full } else { DiskFault::Failing };
                self.nodes[server].disk_fault = Some(fault);
                self.end_after(lasting, Temporary::FailingDisk(server));
            }
            FaultKind::LittleSpace => {
                let is_low = self.faults.rng.chance(0.3);
                self.set_disk_space(server, if is_low { DiskSpace::Low } else { DiskSpace::Exhausted });
                self.end_after(lasting * 4, Temporary::LittleSpace(server));
            }
            FaultKind::HangingDisk => {
                let rng = &mut self.faults.rng;
                let [log, flushes, reads] = [rng.chance(0.7), rng.chance(0.5), rng.chance(0.5)];
                self.hang_disk(server, Hangs { log, flushes, reads, applies: false });
                self.end_after(lasting, Temporary::HangingDisk(server));
            }
            FaultKind::Gray => {
                let fault = GrayFault { server, symptom: Symptom::draw(other, &mut self.faults.rng) };
                self.begin_gray_fault(fault);
                self.end_after(lasting * 4, Temporary::Gray(fault));
            }
            FaultKind::BitFlip => self.flip_bit(server),
            FaultKind::ClockJump => self.jump_clock(server, (lasting * 2).min(5 * SECOND)),
            FaultKind::WrongClock => {
                let mut rng = self.faults.rng.fork();
                let (wrong, error_ms) = self.draw_clock_error(server, &mut rng);
                self.set_clock_error(wrong, error_ms);
                // After an outage, no server knows how much time has passed. One returns late, so
                // that the wrong clock has more weight at first.
                if rng.chance(0.3) && !self.faults.had_outage {
                    self.faults.had_outage = true;
                    for server in self.servers() {
                        self.kill(server);
                        let down = if server == other { 4 * SECOND } else { SECOND };
                        self.schedule(down + lasting, Event::Start(server));
                    }
                }
            }
            FaultKind::ClocksAhead => {
                self.set_clocks_ahead();
                let mut lasting = lasting;
                if self.faults.rng.chance(0.3) {
                    self.strike(FaultKind::CrashAll, server, lasting);
                    // The clocks must still be ahead at the next election.
                    lasting = 2 * lasting + SECOND;
                }
                let contact = self.faults.rng.chance(0.5).then_some(server);
                self.end_after(lasting, Temporary::ClocksAhead(contact));
            }
            FaultKind::NewLimits => {
                if self.is_running(server) {
                    let settings = new_limits(self.setup.config.limits, &mut self.faults.rng).settings();
                    self.request_directly(server, Request::Change(Change::Set { settings }));
                }
                let limits = new_limits(self.setup.config.limits, &mut self.faults.rng);
                if self.faults.rng.chance(0.5) {
                    self.nodes.iter_mut().for_each(|node| node.limits = limits);
                    let any = self.pick_server();
                    self.strike(FaultKind::CrashAll, any, lasting);
                } else {
                    self.end_after(0, Temporary::NewLimits(limits, 0));
                }
            }
            FaultKind::OtherMembers => {
                self.kill(server);
                if !self.nodes[server].is_lost {
                    self.start_with(server, vec![self.node_id(server)]);
                }
                self.schedule(lasting, Event::Start(server));
            }
            FaultKind::Join => self.join_group(group),
            FaultKind::Remove => {
                if self.can_leave(server) {
                    self.remove(server);
                }
            }
            FaultKind::LostDisk => {
                if self.can_lose(server) {
                    self.lose_disk(server);
                }
            }
            FaultKind::ReturnedDisk => self.return_disk(),
            FaultKind::Move => self.move_server(server),
            FaultKind::Transfer => {
                let to = self.faults.rng.chance(0.7).then_some(self.node_id(other));
                self.input(server, Input::Transfer(to));
            }
        }
    }

    fn cut(&mut self, is_cut: impl Fn(Server, Server) -> bool, lasting: u64) {
        let servers = self.servers();
        let links = servers.clone().flat_map(|from| servers.clone().map(move |to| (from, to)));
        let links: Vec<(Server, Server)> = links.filter(|(from, to)| is_cut(*from, *to)).collect();
        trace!(self, "cut (from 0): {links:?}");
        links.iter().for_each(|(from, to)| self.network.set(*from, *to, false));
        self.end_after(lasting, Temporary::Cut(links));
    }

    pub fn set_disk_space(&mut self, server: Server, space: DiskSpace) {
        self.nodes[server].disk_space = space;
        self.input(server, Input::DiskSpace(space));
    }

    fn end_after(&mut self, lasting: u64, fault: Temporary) {
        self.faults.next += 1;
        self.faults.temporary.insert(self.faults.next, fault);
        self.schedule(lasting, Event::EndFault(self.faults.next));
    }

    pub(super) fn on_fault_end(&mut self, number: u64) {
        match self.faults.temporary.remove(&number) {
            None => {}
            Some(Temporary::Cut(links)) => {
                links.into_iter().for_each(|(from, to)| self.network.set(from, to, true));
            }
            Some(Temporary::Gray(fault)) => self.end_gray_fault(fault),
            Some(Temporary::BadLinks(before)) => self.network.links = before,
            Some(Temporary::SlowDisk(server, before)) => self.nodes[server].sync_us = before,
            Some(Temporary::LittleSpace(server)) => self.set_disk_space(server, DiskSpace::Enough),
            Some(Temporary::ClocksAhead(contact)) => self.correct_clocks(contact),
            Some(Temporary::FailingDisk(server)) => {
                self.nodes[server].disk_fault = None;
                self.boot(server);
            }
            Some(Temporary::HangingDisk(server)) => {
                if self.is_up(server) && self.faults.rng.chance(0.3) {
                    self.fail_stop(server, "the disk hangs");
                }
                self.release_disk(server);
                self.boot(server);
            }
            Some(Temporary::NewLimits(limits, server)) => {
                self.nodes[server].limits = limits;
                self.kill(server);
                let down = self.faults.rng.within((10 * MS, 500 * MS));
                self.schedule(down, Event::Start(server));
                if server + 1 < self.nodes.len() {
                    self.end_after(2 * down, Temporary::NewLimits(limits, server + 1));
                }
            }
            Some(Temporary::Flapping { from, to, times }) => {
                self.network.set(from, to, times.is_multiple_of(2));
                if times > 0 {
                    let next = self.faults.rng.within((5 * MS, 300 * MS));
                    self.end_after(next, Temporary::Flapping { from, to, times: times - 1 });
                }
            }
        }
    }

    /// Lets a clock jump ahead, or stop as if it had been set back.
    fn jump_clock(&mut self, server: Server, stop_us: u64) {
        self.wrong_clocks.insert(server);
        let rng = &mut self.nodes[server].rng;
        let ahead = rng.chance(0.5);
        if !ahead {
            self.nodes[server].clock_stops_until = self.now + stop_us;
            self.nodes[server].clock_ahead_ms -= (stop_us / MS).cast_signed();
        } else if self.is_running(server) {
            // The real server catches up on at most two missed ticks, but the replica must be safe
            // with any number.
            let rng = &mut self.nodes[server].rng;
            let ticks = if rng.chance(0.5) { 2 } else { rng.below(200) };
            self.ticks_jumped += ticks;
            self.nodes[server].clock_ahead_ms += (ticks * self.setup.config.tick_ms).cast_signed();
            (0..ticks).for_each(|_| self.input(server, Input::Tick));
        }
        trace!(self, "n{}'s clock jumps, ahead: {ahead}", label(server));
    }
}

/// Values of `value-bytes-max` that some writes exceed.
pub(super) const LOW_VALUE_LIMITS: [u32; 2] = [300, 3_000];

/// Draws limits that some writes exceed, and a longer session lifetime.
fn new_limits(usual: Limits, rng: &mut Rng) -> Limits {
    let [lowest, low] = LOW_VALUE_LIMITS;
    Limits {
        value_bytes_max: *rng.pick(&[lowest, low, usual.value_bytes_max]),
        session_ttl_ms: usual.session_ttl_ms * rng.within((1, 2)),
        ..usual
    }
}

fn bad_links(rng: &mut Rng) -> Links {
    let up_to = |rng: &mut Rng, percent: u64| rng.below(percent + 1) as f64 / 100.0;
    Links {
        delay_us: (100, MS + rng.below(30 * MS)),
        drop: up_to(rng, 20),
        duplicate: up_to(rng, 10),
        late: up_to(rng, 10),
        late_us: rng.below(3 * SECOND),
        ordered: rng.chance(0.2),
    }
}
