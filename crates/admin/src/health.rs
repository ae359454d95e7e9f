//! Shard health, as judged by the leader. Tools report this verdict instead of computing their own.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

/// The reply to `PONTOON HEALTH JSON`. `Display` gives the reply to `PONTOON HEALTH`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// The overall result, on which all exit codes and health checks are based.
    pub verdict: Verdict,
    /// A human-readable summary of the other fields.
    #[serde(default)]
    pub reason: String,
    /// The leader that produced the verdict. `None` if no leader responded, in which case all
    /// fields below are empty or 0.
    pub leader: Option<u64>,
    /// The leader's term.
    pub term: u64,
    /// The last log entry stored by a quorum.
    pub commit_index: u64,
    /// How many more voters, chosen arbitrarily, could fail without stopping writes.
    pub failures_survived: usize,
    /// All members except for standbys, including the leader, sorted by id.
    pub members: Vec<MemberHealth>,
    /// The standbys, sorted by id. They never affect the verdict.
    pub standbys: Vec<StandbyHealth>,
    /// Links that are down even though both servers are running.
    pub broken_links: Vec<Link>,
    /// The membership change in progress, if any.
    pub change: Option<Change>,
}

/// The health of a shard in one word.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// All servers and links are working, so the shard tolerates as many failures as its size
    /// allows. A shard with one or two voters tolerates none.
    Healthy,
    /// All servers and links are working, but the members hold different data.
    Diverged,
    /// All servers and links are working, but the shard was recovered or restored, and is still
    /// waiting for its other voters or for `pontoon meet`.
    Recovering,
    /// All servers and links are working, but a membership [`Change`] is in progress.
    Changing,
    /// Writes are committing, but a server or link is faulty or unverified.
    Degraded,
    /// No leader is responding, or the leader can't replicate to a quorum.
    #[default]
    Unhealthy,
    /// A verdict added by a newer version, which doesn't count as healthy.
    #[serde(other)]
    Unknown,
}

/// The health of one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberHealth {
    /// The server's id in its shard.
    pub id: u64,
    /// The member's fault, or `None` if it's healthy enough to cover for a failed member.
    pub fault: Option<Fault>,
    /// The member's slow component, if any. Slowness doesn't affect the verdict, because the member
    /// can still take part in a quorum.
    pub slowness: Option<Slowness>,
    /// The last log entry that is known to be on the member's disk.
    pub stored_index: u64,
    /// The last log entry that the member applied, or `None` if it hasn't reported recently.
    pub applied_index: Option<u64>,
    /// Recent round-trip times in microseconds, by peer id. Only working links are included.
    #[serde(default)]
    pub round_trips_us: BTreeMap<u64, u64>,
}

/// The progress of a standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyHealth {
    /// The server's id in its shard.
    pub id: u64,
    /// Whether the standby is responding to the leader.
    pub is_responsive: bool,
    /// Age in milliseconds of the oldest committed write that isn't known to be on the standby's
    /// disk, or 0 if there is none. `None` if the standby still lacks writes from before it joined,
    /// or from before the leader was elected.
    pub lag_ms: Option<u64>,
}

/// The reason why a shard can't count on a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// No other member is hearing from this member.
    Silent,
    /// The member is running, but its link to the leader is down.
    CutOff,
    /// The member's disk is nearly full.
    DiskFull,
    /// The data disk is not responding or can't keep up with writes.
    StateStalled,
    /// The log disk is not completing writes.
    LogStalled,
    /// The member has been executing one write for seconds, and is making progress.
    LongWrite,
    /// The member hasn't stored or applied entries that were committed seconds ago.
    Behind,
    /// A fault added by a newer version.
    #[serde(other)]
    Unknown,
}

/// A component that is several times slower on one member than on the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slowness {
    /// The slow component.
    pub part: Part,
    /// The component's latency on this member, in microseconds.
    pub own_us: u64,
    /// The component's median latency on the other voters, in microseconds.
    pub others_us: u64,
}

/// A component whose latency each member measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Part {
    /// The round trip to a quorum, which CPU starvation also lengthens.
    Network,
    /// A log write, including its fsync.
    Log,
    /// An access to the data disk.
    State,
    /// A component added by a newer version.
    #[serde(other)]
    Unknown,
}

/// One direction of the link between two members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The sender's id.
    pub from: u64,
    /// The receiver's id.
    pub to: u64,
}

/// A membership change in a shard. `Display` gives a human-readable clause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "kind")]
pub enum Change {
    /// A server is being removed.
    Removal {
        /// The leaving server's id.
        server: u64,
        /// The servers that must return or catch up first.
        awaited: Vec<u64>,
    },
    /// A server is becoming a learner or a voter.
    Join {
        /// The joining server's id.
        server: u64,
    },
    /// Learners are about to become voters.
    Promotion,
    /// A server has returned, and will get its vote back from the spare that replaced it.
    VoteReturn {
        /// The returning server's id.
        server: u64,
        /// The spare's id.
        spare: u64,
    },
    /// A kind of change added by a newer version.
    #[serde(other)]
    Unknown,
}

display_as_in_json!(Verdict, Fault, Part);

impl Health {
    /// Creates the unhealthy result for a shard whose leader gave no verdict.
    pub fn without_leader(reason: impl Into<String>) -> Health {
        Health { reason: reason.into(), ..Health::default() }
    }

    /// Whether the verdict is [`Verdict::Healthy`].
    pub fn is_healthy(&self) -> bool {
        self.verdict == Verdict::Healthy
    }

    /// Whether the shard tolerates as many failures as its size allows. A mismatch doesn't count,
    /// because fixing it may take a rolling restart.
    pub fn allows_stops(&self) -> bool {
        matches!(self.verdict, Verdict::Healthy | Verdict::Diverged | Verdict::Recovering)
    }

    /// Returns a sort key for choosing among the verdicts of several servers. Use the greatest: any
    /// leader's verdict beats none, and a deposed leader may not know that it was replaced.
    pub fn authority(&self) -> impl Ord + use<> {
        (self.leader.is_some(), self.term, self.commit_index, !self.is_healthy())
    }

    /// Returns the member with this id.
    pub fn member(&self, id: u64) -> Option<&MemberHealth> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the standby with this id.
    pub fn standby(&self, id: u64) -> Option<&StandbyHealth> {
        self.standbys.iter().find(|standby| standby.id == id)
    }

    /// Returns the fault of the member with this id.
    pub fn fault(&self, id: u64) -> Option<Fault> {
        self.member(id)?.fault
    }

    /// Whether the link is down in the direction from `from` to `to`.
    pub fn is_broken(&self, from: u64, to: u64) -> bool {
        self.broken_links.contains(&Link { from, to })
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.verdict, self.reason)
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Removal { server, .. } => write!(f, "server {server} is leaving"),
            Change::Join { server } => write!(f, "server {server} is joining"),
            Change::VoteReturn { server, spare } => {
                write!(f, "server {server} will get its vote back from server {spare}")
            }
            Change::Promotion => f.write_str("new servers aren't voters yet"),
            Change::Unknown => f.write_str("its kind is unknown to this version"),
        }
    }
}
