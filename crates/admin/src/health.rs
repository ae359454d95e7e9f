//! The leader's verdict on its shard. No tool judges health by itself.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

/// The reply to `PONTOON HEALTH JSON`. `Display` gives the reply to `PONTOON HEALTH`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// The result, which decides all exit codes and health checks.
    pub verdict: Verdict,
    /// The other fields as a clause for people, such as `no leader answers`.
    pub reason: String,
    /// The server that has judged. `None`: no leader answers, and all fields below are empty or 0.
    pub leader: Option<u64>,
    /// The leader's term.
    pub term: u64,
    /// The last log entry that is on a majority.
    pub commit_index: u64,
    /// Number of voters that can fail now, whichever they are, without stopping writes.
    pub failures_survived: usize,
    /// All members, including the leader, in the order of their ids.
    pub members: Vec<MemberHealth>,
    /// The links that fail although the servers at both ends run.
    pub broken_links: Vec<Link>,
    /// The change of the members that is in progress.
    pub change: Option<Change>,
}

/// The health of a shard in one word.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// All servers and links work, so the shard survives as many failures as its size allows. With
    /// one or two voters, that's none.
    Healthy,
    /// All servers and links work, but a [`Change`] isn't complete.
    Changing,
    /// Writes commit, but a server or a link isn't known to work.
    Degraded,
    /// No leader answers, or its entries reach no majority.
    #[default]
    Unhealthy,
}

/// The health of one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberHealth {
    /// The server's id in its shard.
    pub id: u64,
    /// `None`: the member can take the place of a failed one.
    pub fault: Option<Fault>,
    /// A slow part doesn't change the verdict: the shard would still work with this member.
    pub slowness: Option<Slowness>,
    /// The last log entry that is known to be on the member's disk.
    pub stored_index: u64,
    /// The last log entry that the member has executed. `None`: it hasn't reported lately.
    pub applied_index: Option<u64>,
    /// The round-trip time of the last seconds, by the id of each member whose link works.
    pub round_trips_us: BTreeMap<u64, u64>,
}

/// The reason why a shard can't count on a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// No other member hears it.
    Silent,
    /// The member runs, but its link with the leader fails.
    CutOff,
    /// The member's disk is nearly full.
    DiskFull,
    /// The disk with the data hangs, or can't keep up with the writes.
    StateStalled,
    /// The log's disk finishes no write.
    LogStalled,
    /// The member has been executing one write for seconds, and is making progress.
    LongWrite,
    /// The member hasn't stored or applied entries that were committed seconds ago.
    Behind,
}

/// A part of a member that is several times slower than that of the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slowness {
    /// The slow part.
    pub part: Part,
    /// The latency of that part on this member.
    pub own_us: u64,
    /// The latency of that part on the other voters.
    pub others_us: u64,
}

/// A part of a member whose latency is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Part {
    /// The round trip to a majority. A lack of CPU time lengthens it, too.
    Network,
    /// A write of the log, with its fsync.
    Log,
    /// An access to the disk with the data.
    State,
}

/// One direction of the link between two members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The sender's id.
    pub from: u64,
    /// The receiver's id.
    pub to: u64,
}

/// A change of a shard's members. `Display` gives a clause for people.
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
}

display_as_in_json!(Verdict, Fault, Part);

impl Health {
    /// The health of a shard whose leader gave no verdict, for this reason.
    pub fn without_leader(reason: impl Into<String>) -> Health {
        Health { reason: reason.into(), ..Health::default() }
    }

    /// Whether the verdict is [`Verdict::Healthy`].
    pub fn is_healthy(&self) -> bool {
        self.verdict == Verdict::Healthy
    }

    /// Sort key for the answers of several servers. The greatest one counts: a leader's verdict
    /// beats none, and an earlier leader may not know that it was replaced.
    pub fn authority(&self) -> impl Ord + use<> {
        (self.leader.is_some(), self.term, self.commit_index, !self.is_healthy())
    }

    /// Returns the member with this id.
    pub fn member(&self, id: u64) -> Option<&MemberHealth> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the fault of the member with this id.
    pub fn fault(&self, id: u64) -> Option<Fault> {
        self.member(id)?.fault
    }

    /// Whether the link from one member to another fails in that direction.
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
            Change::Promotion => f.write_str("new servers don't vote yet"),
        }
    }
}
