//! The health model, which judges members by whether their work is making progress.
//!
//! Heartbeats prove little, because they are small, use their own connection and never touch a
//! disk. Instead, each member monitors every stage that a write passes through, and probes any
//! stage that is idle (Huang et al., "Gray Failure", HotOS 2017).
//!
//! ```text
//!  links, log, state ─► Monitor ─► Vitals ─► all members ─► GroupView ─┬─► Health, for operators
//!                                                                      ├─► Condition, for proxies
//!                                                                      └─► Resignation of a leader
//! ```
//!
//! Times in this module are multiples of the election timeout, which is 400 ms by default.
//! `docs/internals/design/health.md` gives the reasons.

mod group_view;
mod latency;
mod link;
mod monitor;
mod resignation;
mod vitals;

use pontoon_kv::{Index, NodeId};

pub(crate) use self::{
    group_view::GroupView,
    monitor::{LAG_ELECTIONS, Monitor, Positions},
    resignation::{Action, Resignation},
};
pub use self::{
    resignation::StepDownReason,
    vitals::{DiskVitals, Latency, LinkVitals, Vitals},
};

/// The health of a group, as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health {
    /// The leader that made this assessment.
    pub leader: NodeId,
    /// The leader's commit index.
    pub commit: Index,
    /// How many more voters, chosen arbitrarily, could fail without stopping writes.
    pub failures_survived: usize,
    /// Whether a quorum is storing the leader's entries.
    pub has_quorum: bool,
    /// All members except for standbys, including the leader, in the order of their ids.
    pub members: Vec<MemberHealth>,
    /// The standbys, which have no effect on any other field.
    pub standbys: Vec<StandbyHealth>,
    /// The `(sender, receiver)` of each link that is down even though both members are running.
    pub broken_links: Vec<(NodeId, NodeId)>,
}

impl Health {
    /// Returns the members that have no fault and no broken link.
    pub(crate) fn healthy_members(&self) -> impl Iterator<Item = NodeId> {
        let working = self.members.iter().filter(|member| member.fault.is_none()).map(|member| member.node);
        working.filter(|node| self.broken_links.iter().all(|(from, to)| from != node && to != node))
    }
}

/// The progress of a standby. Standbys aren't probed, because distance is no fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StandbyHealth {
    /// The standby's id.
    pub node: NodeId,
    /// Whether the standby is responding to the leader.
    pub is_responsive: bool,
    /// Milliseconds since the oldest entry that the standby lacks was committed, or 0 if it lacks
    /// none. `None` if that happened before this leader was elected, or before the standby joined.
    pub lag_ms: Option<u64>,
}

/// The health of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberHealth {
    /// The member's id.
    pub node: NodeId,
    /// The member's fault, or `None` if it's healthy enough to cover for a failed member.
    pub fault: Option<Fault>,
    /// The member's slowest component, or `None` if it's keeping pace with the other voters.
    pub slowness: Option<Slowness>,
    /// The last entry that is known to be on the member's disk.
    pub stored: Index,
    /// The last entry that the member applied, or `None` if it hasn't reported recently.
    pub applied: Option<Index>,
    /// Recent mean round-trip times in microseconds, by peer. Only working links are included.
    pub round_trips_us: Vec<(NodeId, u64)>,
    /// Whether the next membership change is waiting for this member.
    pub is_awaited: bool,
}

/// The reason why a group can't rely on a member. If several apply, the first is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// No other member is hearing from this member.
    Silent,
    /// The member is running, but its link to the leader is down in one or both directions.
    CutOff,
    /// One of the member's disks is nearly full.
    DiskFull,
    /// The state disk is not responding, or the state machine is making no progress.
    StateStalled,
    /// The log disk is not completing writes.
    LogStalled,
    /// The member has been executing one write for seconds, and is making progress.
    LongWrite,
    /// The member hasn't stored or applied entries that were committed seconds ago.
    Behind,
}

/// A component that has been several times slower on one member than on the others for about ten
/// seconds. This isn't a [`Fault`], because a quorum that includes the member still works.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slowness {
    /// The slow component.
    pub part: Part,
    /// The component's latency on this member, in microseconds.
    pub own_us: u64,
    /// The component's median latency on the other voters, in microseconds.
    pub others_us: u64,
}

/// A component whose latency each member measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The round trip to a quorum, which CPU starvation also lengthens.
    Network,
    /// A log write, including its fsync.
    Log,
    /// A probe of the state's disk.
    State,
}

/// A member's assessment of itself relative to the others. If all members are equally degraded, all
/// are `Healthy`, because clients would gain nothing by switching.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Condition {
    /// The member is no worse than the others.
    #[default]
    Healthy,
    /// The member has a [`Slowness`].
    Slow,
    /// The member has a stalled disk or a broken link to the leader, and the other voters can work
    /// without it.
    Faulty,
}

/// The time at which the monitor sees an event.
#[derive(Debug, Clone, Copy, Default)]
struct Now {
    /// Stalls are measured in ticks, because ticks stop while this process is paused.
    tick: u64,
    uptime_us: u64,
    election_ticks: u64,
}

impl Now {
    /// Whether fewer than this many election timeouts have passed since the tick.
    fn is_within(self, elections: u64, since: impl Into<Option<u64>>) -> bool {
        since.into().is_some_and(|since| self.tick - since < elections * self.election_ticks)
    }
}
