//! The measurements that each member shares with all others.

use pontoon_kv::{Index, NodeId};

/// A member's report on its own progress, in a [`ProbeResponse`](crate::MessageKind).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Vitals {
    /// The last entry of the member's log, which may not be on its disk yet.
    pub last: Index,
    /// The last entry on the member's disk.
    pub stored: Index,
    /// The last entry that the member has applied.
    pub applied: Index,
    /// The log disk.
    pub log: DiskVitals,
    /// The state's disk. It also counts as stalled while the state machine makes no progress.
    pub state: DiskVitals,
    /// Whether the state machine has spent seconds on one batch, and is making progress.
    pub is_in_long_write: bool,
    /// Whether the member's recent workload is high enough to explain queueing on its links.
    pub is_loaded: bool,
    /// Whether the member has lately given up leadership because it was stalled or slow.
    pub has_resigned: bool,
    /// The member's link to each of its peers.
    pub links: Vec<LinkVitals>,
}

/// The progress of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskVitals {
    /// Whether an operation has been pending for too long.
    pub is_stalled: bool,
    /// The disk's latency, or `None` until there are enough samples.
    pub latency: Option<Latency>,
}

/// A member's view of its connections with another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LinkVitals {
    /// The member at the other end.
    pub peer: NodeId,
    /// Whether any of the peer's probes or vitals arrive.
    pub is_heard: bool,
    /// Whether the peer's messages arrive on both connections, including large ones.
    pub works_inbound: bool,
    /// Whether the peer recently reported `works_inbound` for this member's messages.
    pub works_outbound: bool,
    /// Whether a large message from the peer is currently arriving.
    pub is_receiving: bool,
    /// Whether the peer's responses are repeatedly delayed by an election timeout or more.
    pub is_late: bool,
    /// The recent mean round-trip time in microseconds, or 0 if no probe was answered.
    pub round_trip_us: u64,
    /// The longer-term round-trip time, or `None` until there are enough samples.
    pub latency: Option<Latency>,
}

/// An operation's latency in microseconds, measured over three periods of ten election timeouts
/// each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Latency {
    /// The median of the periods' means. Recurring delays raise it, but a single pause doesn't.
    pub mean_us: u64,
    /// The shortest duration, which depends least on the load.
    pub min_us: u64,
}

impl Vitals {
    pub(super) fn link(&self, peer: NodeId) -> Option<&LinkVitals> {
        self.links.iter().find(|link| link.peer == peer)
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.log.is_stalled || self.state.is_stalled || self.is_in_long_write
    }
}

impl LinkVitals {
    /// Whether the link works in both directions: appends go one way, and proposals the other.
    pub(super) fn works(&self) -> bool {
        self.works_inbound && self.works_outbound
    }
}
