//! Messages between members, a member's hard state, and the metadata of snapshots.
//!
//! Other crates use these types instead of their raft-rs counterparts. `wire` and `storage` define
//! the encodings.

use bytes::Bytes;
use pontoon_kv::{ClusterTime, ConfState, DiskSpace, Entry, Index, NodeId, Term};

use crate::health::Vitals;

/// The persistent state of a member besides its log (Raft paper, figure 2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HardState {
    /// The latest term that this member has seen.
    pub term: Term,
    /// The candidate that this member voted for in `term`, or node 0 if it hasn't voted.
    pub vote: NodeId,
    /// A lower bound of the commit index. A new commit index is written only together with other
    /// changes.
    pub commit: Index,
}

/// The position of a snapshot in the log, without its contents (Raft paper, section 7).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot covers.
    pub index: Index,
    /// The term of the entry at `index`.
    pub term: Term,
    /// The cluster clock after the entry at `index`.
    pub clock: ClusterTime,
    /// The membership after the entry at `index`.
    pub conf_state: ConfState,
}

/// The kind of a [`Message`], and the fields that it uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum MessageKind {
    /// Proposals that a follower forwards to the leader: `entries`, without index and term.
    /// `context` has hashes of the keys that they write, or is empty.
    Propose = 1,
    /// AppendEntries (Raft paper, 5.3): `index` and `log_term` of the previous entry, `entries`,
    /// `commit`.
    Append = 2,
    /// The response to an append: `index` of the last entry that matches the leader's log, or
    /// `reject` with `reject_hint` and `log_term`; `commit`.
    AppendResponse = 3,
    /// An AppendEntries without entries: `commit`, `origin_ms`, and a ReadIndex round's `context`.
    Heartbeat = 4,
    /// The response to a heartbeat: the heartbeat's `context` and `origin_ms`, and the follower's
    /// `commit` and `clock`. `index` and `log_term` report the last entry on its disk, or are 0.
    HeartbeatResponse = 5,
    /// RequestVote (5.2): `index` and `log_term` of the last entry; `origin_ms`; `context` marks a
    /// leadership transfer.
    RequestVote = 6,
    /// The response to a vote request: `reject`, `commit`, `commit_term`, `clock`, `origin_ms`.
    RequestVoteResponse = 7,
    /// Asks whether the receiver would vote for the sender in the next term (PreVote; thesis, 9.6).
    /// Neither member starts that term.
    RequestPreVote = 8,
    /// The response to a pre-vote request, which is granted unless `reject` is set.
    RequestPreVoteResponse = 9,
    /// InstallSnapshot (section 7): `snapshot`. The snapshot's contents travel separately, and
    /// arrive first.
    Snapshot = 10,
    /// A follower asks the leader to hand leadership over to member `from`, which isn't always the
    /// sender.
    TransferLeader = 11,
    /// The leader hands leadership over: the follower starts an election at once.
    TimeoutNow = 12,
    /// A follower asks the leader for a read index (thesis, 6.4). `entries[0].data` is the name
    /// that the follower has given to its ReadIndex round. `context` has hashes of the keys that it
    /// reads, or is empty. `index` and `log_term` as in a heartbeat response; `read_floor`.
    ReadIndex = 13,
    /// The response to a [`MessageKind::ReadIndex`]: `index` is the read index of the round
    /// `entries[0].data`; `clock`; `origin_ms`; `read_floor`. `context` has the uncommitted writes
    /// of the request's keys.
    ReadIndexResponse = 14,
    /// A question about the receiver's clients, or the answer to such a question, in `context`. The
    /// server handles it, not the replica.
    ClientQuery = 15,
    /// The leader had no room for some of the receiver's proposals. The proposals that it accepted
    /// are in its log up to `index`.
    ProposalsDropped = 16,
    /// Tests the bulk connection between any two members, regardless of term. `index` is the
    /// sender's uptime in microseconds, and `context` is padding.
    Probe = 17,
    /// The response to a probe: the probe's `index`, and `vitals`. A member that gets no probes
    /// sends it anyway, with index 0.
    ProbeResponse = 18,
    /// The leader announces that its disk has the log up to `index`, and that it and the receiver
    /// are a quorum. Since feature level 5.
    Synced = 19,
}

impl MessageKind {
    /// Whether messages of this kind can be large. Bulk messages use their own connection, so
    /// heartbeats and votes never queue behind a large entry.
    pub fn is_bulk(self) -> bool {
        matches!(
            self,
            MessageKind::Append | MessageKind::Propose | MessageKind::ClientQuery | MessageKind::Probe
        )
    }
}

/// A message between two members of a group. The fields that its kind doesn't use are zero or
/// empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// The message type, which determines the meaning of the other fields.
    pub kind: MessageKind,
    /// The sender, except in a [`MessageKind::TransferLeader`].
    pub from: NodeId,
    /// The recipient.
    pub to: NodeId,
    /// The sender's term. 0 in proposals and in `ProposalsDropped`, which are valid in any term.
    pub term: Term,
    /// The term of a log position: see [`MessageKind`].
    pub log_term: Term,
    /// A log position: see [`MessageKind`].
    pub index: Index,
    /// Log entries, forwarded proposals, or the name of a read round: see [`MessageKind`].
    pub entries: Vec<Entry>,
    /// The commit index, as far as the sender knows it.
    pub commit: Index,
    /// The term of the entry at `commit`. 0: unknown.
    pub commit_term: Term,
    /// The snapshot's position. Only set in a [`MessageKind::Snapshot`].
    pub snapshot: Option<SnapshotMeta>,
    /// In a rejected append, the minimum index of the snapshot that the follower needs, or 0 if it
    /// doesn't need one.
    pub request_snapshot: Index,
    /// In a response, whether the append, vote or pre-vote was rejected.
    pub reject: bool,
    /// In a rejected append: the last index at which the logs may agree.
    pub reject_hint: Index,
    /// With a read index: another follower may have committed up to here by itself, so the reads
    /// wait for this entry too. It also counts as a [`MessageKind::Synced`]. In a request for a
    /// read index: an earlier floor that the sender is stuck at, so it wants an answer without one.
    /// Always 0 below feature level 5.
    pub read_floor: Index,
    /// Opaque data that the response returns unchanged.
    pub context: Bytes,
    /// The sender's own clock, in Unix milliseconds. With a read index, the cluster clock instead.
    pub clock: ClusterTime,
    /// In a heartbeat or vote request, the sender's uptime in milliseconds. The response echoes it,
    /// which bounds the age of the response's `clock`. With a read index, the cluster clock when
    /// the request arrived, or 0 if that is unknown.
    pub origin_ms: u64,
    /// In a response to a heartbeat: the sender has clients that wait for other clients' writes, so
    /// it must hear of each commit at once.
    pub listens: bool,
    /// The sender's disk space in a heartbeat response, and the cluster's in a heartbeat.
    pub disk_space: DiskSpace,
    /// In a response to a probe: the sender's measurements.
    pub vitals: Option<Box<Vitals>>,
}

impl Message {
    /// Creates a message with all other fields zero or empty.
    pub fn new(kind: MessageKind, from: NodeId, to: NodeId) -> Message {
        Message {
            kind,
            from,
            to,
            term: Term(0),
            log_term: Term(0),
            index: Index(0),
            entries: Vec::new(),
            commit: Index(0),
            commit_term: Term(0),
            snapshot: None,
            request_snapshot: Index(0),
            reject: false,
            reject_hint: Index(0),
            read_floor: Index(0),
            context: Bytes::new(),
            clock: ClusterTime(0),
            origin_ms: 0,
            listens: false,
            disk_space: DiskSpace::Enough,
            vitals: None,
        }
    }
}
