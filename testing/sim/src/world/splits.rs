//! An operator who splits shards, and faults that are aimed at the splits.

use std::collections::BTreeMap;

use pontoon_kv::{Change, Database, MemberPurpose, SplitStep};
use pontoon_replica::Request;
use pontoon_resp::cluster::{Pins, Slot, SlotRange};
use pontoon_swarm::Rng;

use super::{Event, FaultKind, World, groups::GroupNumber, members::Joiner};
use crate::{
    check::{Violation, ensure},
    cluster::{Cluster, Server},
    deadline::wait_while_progressing,
    time::{MS, SECOND},
    trace::trace,
};

/// Time limit for one split without faults, in microseconds.
const SPLIT_WITHIN_US: u64 = 60 * SECOND;

/// The clients' keys. Splitting at or just above one of their slots exposes off-by-one errors.
const KEYS: [&str; 8] = ["k0", "k1", "lock0", "lease", "jobs-list", "left", "awaited", "shared"];

#[derive(Debug, Clone)]
pub struct SplitPlan {
    /// The number of shards at which the operator stops.
    pub shards: usize,
    /// Maximum number of shards that are split at the same time.
    pub concurrent_max: usize,
    /// The number of servers of each new shard.
    pub servers: u8,
    /// Maximum time between two operator steps, in microseconds.
    pub pause_us_max: u64,
    /// Probability that a step cancels a split in progress.
    pub cancels: f64,
    /// Probability that faults follow a `Cut`, and a `Commit`.
    pub aimed_faults: f64,
    /// The error of all new servers' clocks, in milliseconds.
    pub clock_error_ms: i64,
    /// The operator sets these before the first split. Only databases 0 and 1 and the timers get
    /// pins.
    pub pins: Option<Pins>,
    /// Whether the pins are set before any client connects.
    pub pins_early: bool,
}

#[derive(Debug)]
pub(super) struct Operator {
    plan: SplitPlan,
    rng: Rng,
    /// The groups to split, each with the first slot of its child.
    targets: BTreeMap<GroupNumber, Slot>,
}

#[derive(Debug)]
pub(crate) enum SplitEvent {
    /// The operator takes the next step.
    Step,
    /// A fault strikes one of the new servers, or the leader of their parent.
    Fault {
        parent: GroupNumber,
        servers: Vec<Server>,
    },
    Cancel(GroupNumber),
    /// The operator looks for shards that have lost each other.
    Meet,
}

impl SplitPlan {
    /// The faults that are aimed at splits, if a run has them.
    pub const FAULTS: [FaultKind; 14] = [
        FaultKind::Crash,
        FaultKind::CrashAll,
        FaultKind::Stop,
        FaultKind::Pause,
        FaultKind::Partition,
        FaultKind::IsolateLeader,
        FaultKind::SlowDisk,
        FaultKind::FailingDisk,
        FaultKind::HangingDisk,
        FaultKind::Join,
        FaultKind::Remove,
        FaultKind::LostDisk,
        FaultKind::Move,
        FaultKind::Transfer,
    ];

    /// One split into three servers, without cancellations and faults.
    pub const QUIET: SplitPlan = SplitPlan {
        shards: 2,
        concurrent_max: 1,
        servers: 3,
        pause_us_max: 100 * MS,
        cancels: 0.0,
        aimed_faults: 0.0,
        clock_error_ms: 0,
        pins: None,
        pins_early: false,
    };

    pub fn draw(rng: &mut Rng) -> SplitPlan {
        SplitPlan {
            shards: *rng.pick(&[2, 2, 3, 3, 4]),
            concurrent_max: *rng.pick(&[1, 2, 16]),
            servers: *rng.pick(&[1, 2, 3, 3, 3, 3, 5]),
            pause_us_max: *rng.pick(&[100 * MS, 400 * MS, SECOND]),
            cancels: *rng.pick(&[0.0, 0.0, 0.1, 0.3]),
            aimed_faults: *rng.pick(&[0.0, 0.5, 0.9, 0.9]),
            clock_error_ms: *rng.pick(&[0, 0, 0, -60_000, -3_000, 3_000]),
            pins: rng.chance(0.5).then(|| draw_pins(rng)),
            pins_early: rng.chance(0.5),
        }
    }
}

impl World {
    /// Lets an operator split shards, until the plan is done or the clients stop.
    pub fn begin_splits(&mut self, plan: SplitPlan) {
        self.operator = Some(Operator { plan, rng: self.rng.fork(), targets: BTreeMap::new() });
        self.schedule(0, Event::Split(SplitEvent::Step));
    }

    /// Sets the pins of a cluster without faults.
    ///
    /// # Errors
    ///
    /// Setting the pins takes too long.
    pub fn await_pins(&mut self, pins: Pins) -> Result<(), Violation> {
        let end = self.now + SPLIT_WITHIN_US;
        while self.pins() != pins {
            ensure!(self.now < end, "a pin succeeds without faults", "the pins are {:?}", self.pins());
            self.request_pins(pins);
            self.run_for(100 * MS)?;
        }
        Ok(())
    }

    pub(super) fn pins(&self) -> Pins {
        self.groups[0].members.pins
    }

    fn request_pins(&mut self, pins: Pins) {
        for (number, slot) in pins.iter() {
            let database = Database::new(number).expect("only databases have pins");
            self.request_change(0, Change::Pin { database, slot: Some(slot) });
        }
    }

    pub fn shards(&self) -> usize {
        self.groups.len()
    }

    /// The new servers of the first group's split, while that group holds writes.
    pub fn servers_at_cut(&self) -> Option<Vec<Server>> {
        self.groups[0].members.cut().map(|_| self.groups[0].new_servers())
    }

    /// Waits until there are this many shards. The operator cancels nothing more.
    ///
    /// # Errors
    ///
    /// A split takes too long.
    pub fn await_shards(&mut self, count: usize) -> Result<(), Violation> {
        self.operator().plan.cancels = 0.0;
        while self.shards() < count {
            let before = self.shards();
            let has_grown = wait_while_progressing(self, SPLIT_WITHIN_US, |world| world.shards() > before)?;
            let splits: Vec<_> = self.groups.iter().map(|group| &group.members.split).collect();
            ensure!(has_grown, "a split succeeds without faults", "the splits are {splits:?}");
        }
        Ok(())
    }

    fn operator(&mut self) -> &mut Operator {
        self.operator.as_mut().expect("the run has splits")
    }

    pub(super) fn on_split_event(&mut self, event: SplitEvent) {
        match event {
            SplitEvent::Meet => self.meet_if_lost(),
            _ if self.operator.is_none() => {}
            SplitEvent::Step => self.operate(),
            SplitEvent::Fault { parent, servers } => self.strike_split(parent, &servers),
            SplitEvent::Cancel(group) => self.cancel_split(group),
        }
    }

    fn operate(&mut self) {
        let Some(Operator { plan, rng, targets }) = &mut self.operator else { return };
        targets.retain(|group, at| self.groups[*group].slots.contains(*at));
        if targets.len() < plan.concurrent_max && self.groups.len() + targets.len() < plan.shards {
            let group = rng.below(self.groups.len() as u64) as usize;
            if let Some(at) = draw_slot(self.groups[group].slots, rng) {
                targets.entry(group).or_insert(at);
            }
        }
        let pause = rng.below(plan.pause_us_max);
        for (group, at) in targets.clone() {
            self.advance_split(group, at);
        }
        self.change_metadata();
        self.schedule(pause, Event::Split(SplitEvent::Step));
    }

    /// Starts the missing servers of a split, and begins it, or cancels it.
    fn advance_split(&mut self, group: GroupNumber, at: Slot) {
        // A lost server would be chosen again and again.
        self.remove_lost_member(group);
        let Operator { plan: SplitPlan { servers, cancels, .. }, rng, .. } = self.operator();
        let (servers, is_cancelled, names_slot) = (*servers, rng.chance(*cancels), rng.chance(0.5));
        let members = self.groups[group].members.clone();
        if members.split.is_some() {
            if is_cancelled {
                self.cancel_split(group);
            }
            return;
        }
        let waiting =
            members.iter().filter(|(_, member)| !member.leaving && member.purpose.is_split()).count();
        let joining =
            self.joiners.values().filter(|joiner| joiner.group == group && joiner.purpose.is_split());
        for _ in waiting + joining.count()..servers.into() {
            // A server that names its slot would be of no use for the next split.
            let at = (names_slot && self.shards() + 1 == self.operator().plan.shards).then_some(at);
            let addresses = self.new_machine();
            self.begin_join(Joiner { group, addresses, purpose: MemberPurpose::Split { at } });
        }
        let pins = self.operator().plan.pins.unwrap_or_default();
        if self.pins() != pins {
            self.request_pins(pins);
        } else if waiting >= servers.into() {
            self.request_change(group, Change::Split(SplitStep::Begin { at, servers }));
        }
    }

    fn cancel_split(&mut self, group: GroupNumber) {
        if let Some(split) = &self.groups[group].members.split {
            self.counts.add("cancellations of splits", 1);
            self.request_change(group, Change::Split(SplitStep::Abort(split.number)));
        }
    }

    fn request_change(&mut self, group: GroupNumber, change: Change) {
        let contacts = self.running(group);
        if !contacts.is_empty() {
            trace!(self, "an operator asks group {group} for {change:?}");
            let contact =
                *self.operator.as_mut().map_or(&mut self.rng, |operator| &mut operator.rng).pick(&contacts);
            self.request_directly(contact, Request::Change(change));
        }
    }

    /// Sets the clock of a server that has joined for a split.
    pub(super) fn set_clock_of_new_server(&mut self, server: Server) {
        if let Some(error_ms) = self.operator.as_ref().map(|operator| operator.plan.clock_error_ms)
            && error_ms != 0
        {
            self.set_clock_error(server, error_ms);
        }
    }

    /// Schedules faults for the moments after a `Cut` or a `Commit`.
    pub(super) fn aim_at_split(&mut self, parent: GroupNumber, servers: Vec<Server>) {
        let Some(Operator { plan, rng, .. }) = &mut self.operator else { return };
        let faults = if rng.chance(plan.aimed_faults) { rng.within((1, 4)) } else { 0 };
        let faults = (0..faults).map(|_| SplitEvent::Fault { parent, servers: servers.clone() });
        let cancel = rng.chance(plan.cancels).then_some(SplitEvent::Cancel(parent));
        for event in faults.chain(cancel) {
            let longest = *rng.pick(&[1, MS, 5 * MS, 50 * MS]);
            self.queue.push(self.now + rng.below(longest), Event::Split(event));
        }
    }
}

/// Draws the first slot of a child. `None` means that the range has only one slot.
fn draw_slot(slots: SlotRange, rng: &mut Rng) -> Option<Slot> {
    let at = match rng.below(3) {
        0 => Slot::new(u64::from(Slot::of(rng.pick(&KEYS).as_bytes()).number()) + rng.below(2)),
        1 => Slot::new(rng.within((slots.first.number().into(), slots.last.number().into()))),
        _ => None,
    };
    at.filter(|at| slots.split(*at).is_some()).or(slots.middle())
}

/// Pins the clients' database, the intruder's database, or both. Some splits are right at these
/// slots.
fn draw_pins(rng: &mut Rng) -> Pins {
    let mut pins = Pins::default();
    for database in *rng.pick(&[&[0][..], &[0], &[0, 1], &[1]]) {
        pins.set(*database, Some(Slot::of(rng.pick(&KEYS).as_bytes())));
    }
    pins
}
