//! A member's role and positions, for `INFO` and the logs.

use std::sync::Arc;

use pontoon_kv::{ConfState, Index, NodeId, Term};

use crate::StepDownReason;

/// A member's role in its current term (Raft paper, section 5.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Role {
    /// Replicates the leader's log, and votes in elections.
    #[default]
    Follower,
    /// Asks the others for their votes or pre-votes.
    Candidate,
    /// Orders all writes and replicates them to the other members.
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
    /// The member's role in `term`.
    pub role: Role,
    /// The latest term that the member has seen.
    pub term: Term,
    /// The leader of `term`, if the member knows it.
    pub leader: Option<NodeId>,
    /// The last entry that the member knows to be committed.
    pub commit: Index,
    /// The last entry that the state machine has applied.
    pub applied: Index,
    /// The last entry in the log, which may not be on disk yet.
    pub last: Index,
    /// The last entry that is on this member's disk.
    pub persisted: Index,
    /// The last entry trimmed from the log, or 0 if nothing has been trimmed.
    pub trimmed: Index,
    /// The size of the entries after `trimmed`.
    pub log_bytes: u64,
    /// The size of the log entries in memory.
    pub window_bytes: u64,
    /// The current voters and learners.
    pub membership: Arc<ConfState>,
    /// Whether fewer than a quorum of voters have disk space for more data.
    pub disk_full: bool,
    /// How many milliseconds the cluster's Unix time is ahead of a quorum's clocks. Always 0 except
    /// on the leader.
    pub clock_ahead_ms: u64,
    /// Whether the state machine is keeping up with the log.
    pub apply_state: ApplyState,
    /// Whether a pass of the consistency check is taking much longer than its rate explains.
    pub is_check_overdue: bool,
    /// The number of requests without an answer.
    pub waiting: u64,
    /// The number of [recent reads](crate::Request::RecentRead) so far that needed no quorum.
    pub local_reads: u64,
    /// Whether the member refuses new requests, because its server is about to stop.
    pub is_stopping: bool,
    /// Whether other members say that this one was removed from the cluster.
    pub is_removed: bool,
    /// The tick and reason of the member's last attempt to resign as leader, or `None` if there was
    /// none in the last few minutes.
    pub resignation: Option<(u64, StepDownReason)>,
}

impl Status {
    /// The last entry that an archiver may read from this member's disk. Later entries there may
    /// still be replaced.
    pub fn committed_on_disk(&self) -> Index {
        self.applied.min(self.persisted)
    }
}
