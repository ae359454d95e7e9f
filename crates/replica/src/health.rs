//! The one rule for health, which judges members by the progress of their work.
//!
//! Heartbeats prove little: they are small, have a connection of their own, and touch no disk. So
//! each member watches the stages that a write passes, and probes those that are idle (Huang et
//! al., "Gray Failure", HotOS 2017).
//!
//! ```text
//!  links, log, state ─► Monitor ─► Vitals ─► all members ─► GroupView ─┬─► Health, for operators
//!                                                                   ├─► Condition, for proxies
//!                                                                   └─► Resignation of a leader
//! ```
//!
//! Times in this module are multiples of the election timeout, which is 400 ms by default.
//! `docs/design/health.md` gives the reasons.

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
    pub leader: NodeId,
    pub commit: Index,
    /// The number of voters that can fail now, whichever they are, without stopping writes.
    pub failures_survived: usize,
    /// Whether the leader's entries reach the disks of a majority.
    pub has_quorum: bool,
    /// All members, including the leader, in the order of their ids.
    pub members: Vec<MemberHealth>,
    /// The sender and the receiver of each link that fails although both members run.
    pub broken_links: Vec<(NodeId, NodeId)>,
}

/// The health of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberHealth {
    pub node: NodeId,
    /// `None`: the member can take the place of a failed one.
    pub fault: Option<Fault>,
    pub slowness: Option<Slowness>,
    /// The last entry that is known to be on the member's disk.
    pub stored: Index,
    /// The last entry that the member has applied. `None`: it hasn't reported lately.
    pub applied: Option<Index>,
    /// The mean round-trip time of the last seconds, to each member whose link works.
    pub round_trips_us: Vec<(NodeId, u64)>,
    /// Whether the next change of the membership waits for this member.
    pub is_awaited: bool,
}

/// The reason why a group can't count on a member. Of several, the first one is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// No member hears it.
    Silent,
    /// The member runs, but its link with the leader fails in one direction or both.
    CutOff,
    /// A disk of the member is nearly full.
    DiskFull,
    /// The state's disk hangs, or the state machine makes no progress.
    StateStalled,
    /// The log's disk finishes no write.
    LogStalled,
    /// The member has been executing one write for seconds, and is making progress.
    LongWrite,
    /// The member hasn't stored or applied entries that were committed seconds ago.
    Behind,
}

/// A part of a member that has been several times slower than that of the others for about ten
/// seconds. That's no [`Fault`]: with this member, the group would be slow, but would work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slowness {
    pub part: Part,
    pub own_us: u64,
    /// The median of the other voters.
    pub others_us: u64,
}

/// A part of a member whose latency is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The round trip to a majority. A lack of CPU time lengthens it, too.
    Network,
    /// A write of the log, with its fsync.
    Log,
    /// A probe of the state's disk.
    State,
}

/// A member's verdict on itself, in comparison with the others. If all are equally bad, all are
/// `Healthy`, because clients gain nothing by leaving.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Condition {
    #[default]
    Healthy,
    /// The member has a [`Slowness`].
    Slow,
    /// A disk of the member has stalled, or its link with the leader fails, and the other voters
    /// work without it.
    Faulty,
}

/// The time at which the monitor sees an event.
#[derive(Debug, Clone, Copy, Default)]
struct Now {
    /// Ticks decide about stalls, because they stand still while this process is paused.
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
