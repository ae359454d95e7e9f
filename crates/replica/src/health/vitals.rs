//! The measurements that each member shares with all others.

use pontoon_kv::{Index, NodeId};

/// A member's report on its own progress, in a [`ProbeResponse`](crate::MessageKind).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Vitals {
    /// The last entry of the member's log, which may not be on its disk yet.
    pub last: Index,
    /// The last entry on the member's disk.
    pub stored: Index,
    pub applied: Index,
    pub log: DiskVitals,
    /// The state's disk. It also counts as stalled while the state machine makes no progress.
    pub state: DiskVitals,
    /// Whether the state machine has spent seconds on one batch, and is making progress.
    pub is_in_long_write: bool,
    /// Whether the member has lately had enough work to explain queues on its links.
    pub is_loaded: bool,
    /// Whether the member has lately given up leadership because it was stalled or slow.
    pub has_resigned: bool,
    pub links: Vec<LinkVitals>,
}

/// The progress of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskVitals {
    pub is_stalled: bool,
    /// `None`: not measured for long enough.
    pub latency: Option<Latency>,
}

/// A member's view of its connections with another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LinkVitals {
    pub peer: NodeId,
    /// Whether any of the peer's probes or vitals arrive.
    pub is_heard: bool,
    /// Whether the peer's messages arrive on both connections, including large ones.
    pub works_inbound: bool,
    /// Whether the peer has lately said the same of this member's messages.
    pub works_outbound: bool,
    /// Whether a large message of the peer is arriving.
    pub is_receiving: bool,
    /// Whether the peer's responses keep taking an election timeout, or pause that long.
    pub is_late: bool,
    /// The mean round-trip time of the last seconds. 0: no probe was answered in that time.
    pub round_trip_us: u64,
    /// The round-trip time over a longer period. `None`: not measured for long enough.
    pub latency: Option<Latency>,
}

/// The duration of an operation, over three periods of ten election timeouts.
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
