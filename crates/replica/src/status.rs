//! A member's role and positions, for `INFO` and the logs.

use std::sync::Arc;

use pontoon_kv::{ConfState, Index, NodeId, Term};

use crate::StepDownReason;

/// A member's role in its current term (Raft paper, section 5.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Role {
    #[default]
    Follower,
    /// Asks the others for their votes or pre-votes.
    Candidate,
    Leader,
    /// Replicates the log, but has no vote.
    Learner,
}

impl Role {
    /// The name in lower case, as `INFO` shows it.
    pub fn name(self) -> &'static str {
        match self {
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
            Role::Learner => "learner",
        }
    }
}

/// How well a member's state machine is keeping up with the committed entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ApplyState {
    /// No stored entry has waited long for the state machine.
    #[default]
    Current,
    /// Stored entries have waited longer than usual, for example under overload.
    Behind,
    /// Entries are waiting for a [long write](crate::Input::LongWrite), so proposed requests don't
    /// time out.
    LongWrite,
}

/// The role, log positions and queue sizes of a member.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    pub role: Role,
    pub term: Term,
    /// The leader of `term`, if the member knows it.
    pub leader: Option<NodeId>,
    pub commit: Index,
    pub applied: Index,
    pub last: Index,
    /// The last entry that is on this member's disk.
    pub persisted: Index,
    /// The last entry that was removed from the log's start. 0: none was.
    pub trimmed: Index,
    /// The size of the entries after `trimmed`.
    pub log_bytes: u64,
    /// The size of the log entries in memory.
    pub window_bytes: u64,
    /// The members that vote, and those that only replicate.
    pub membership: Arc<ConfState>,
    /// Whether no majority of the voters has disk space for more data.
    pub disk_full: bool,
    /// On a leader: by how much the cluster's Unix time is ahead of the clocks of a majority of the
    /// voters. 0 on other members.
    pub clock_ahead_ms: u64,
    pub apply_state: ApplyState,
    /// The number of requests without an answer.
    pub waiting: u64,
    /// Whether the member refuses new requests, because its server is about to stop.
    pub is_stopping: bool,
    /// Whether other members say that this one was removed from the cluster.
    pub is_removed: bool,
    /// The tick and the reason of the member's last attempt to make way for a better leader.
    /// `None`: it has made none in the last minutes.
    pub resignation: Option<(u64, StepDownReason)>,
}

impl Status {
    /// The last entry that an archiver may read from this member's disk. Later entries there may
    /// still be replaced.
    pub fn committed_on_disk(&self) -> Index {
        self.applied.min(self.persisted)
    }
}
