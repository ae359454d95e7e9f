//! Entries of the log, the proposals in them, and their outcomes.

mod codec;
mod payload;

use bytes::Bytes;
use pontoon_resp::cluster::Slot;

pub use self::payload::{Proposals, ProposalsBuilder, Proposer};
use crate::{
    Addresses, ArchiveRecord, ClockState, ClusterId, ClusterTime, Command, ConfState, Credentials, Database,
    DecodeError, DirectoryId, FeatureLevel, ForSplit, Guard, Index, Levels, MetadataVersion, NodeId, Reply,
    Seq, SessionId, Shard, SplitRefusal, SplitStep, Term,
    exec::acl::{UserChange, UserId},
};

/// An entry of a group's log, in the form that the core, the disk and the network share.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Entry {
    pub index: Index,
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The cluster clock when the leader created the entry.
    pub clock: ClusterTime,
    /// Encoded [`Proposals`], or a [membership](Entry::membership). Empty in the first
    /// entry of a new leader, and in entries whose only purpose is to free removed values.
    pub data: Bytes,
}

impl Entry {
    /// Whether this entry changes the membership.
    pub fn is_membership(&self) -> bool {
        ConfState::is_payload(&self.data)
    }

    /// The new membership, if this entry changes it.
    pub fn membership(&self) -> Option<Result<ConfState, DecodeError>> {
        ConfState::from_payload(&self.data)
    }
}

/// Identifies a proposal that isn't a request within a session, so that its proposer recognizes the
/// outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId {
    pub node: NodeId,
    /// Unique among all proposals of this node. Each process starts at a random number.
    pub nonce: u64,
}

/// The rules by which a session distinguishes new requests from copies. [`crate::machine::session`]
/// lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionKind {
    /// A client's session. It executes the requests of a window in any order, and keeps each reply
    /// until the client has acknowledged it. The credentials are its owner's.
    Client(Credentials),
    /// A server's own session, for all commands that it proposes. It executes requests strictly in
    /// order, and keeps no replies, because the clients wait on that server.
    Server,
}

/// The place of a write in a client's session. [`crate::machine::session`] has the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteId {
    pub session: SessionId,
    /// The write's number, from 1. Numbers may have gaps.
    pub seq: Seq,
    /// The lowest number to which the client has no reply yet.
    pub ack: Seq,
    pub kind: WriteKind,
    pub sender: Credentials,
}

/// The order of a write among the others of its session, and whether its reply is always recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteKind {
    /// A `ONCE` request. It may take effect before or after any other.
    Unordered,
    /// A proxy's write. It never takes effect after one with a higher number.
    Ordered {
        /// The number of the write that must have been executed before this one. 0: none.
        after: Seq,
    },
    /// A proxy's attempt of a blocking command, which is ordered like its writes. An attempt that
    /// finds no data isn't recorded, so the next attempt can use the same id.
    Attempt { after: Seq },
    /// Settles the blocking pop with the previous number, whose client has left. If that pop has
    /// taken elements, they're put back. Otherwise, it will never take any. The reply is their
    /// number, or an array with the error that has lost them. The proposal's command is ignored.
    Requeue,
}

/// One request in a log entry. Applying it gives an [`Outcome`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proposal {
    /// Opens a session. `random` is 63 random bits for the session's id.
    Open { call: CallId, kind: SessionKind, random: u64 },
    /// Marks a session of this kind as active now.
    KeepAlive { call: CallId, kind: SessionKind, session: SessionId },
    /// Ends a session of this kind. With [`SessionKind::Server`], the proposal comes from a server
    /// itself, which may also end a client's session that it has opened too late.
    Close { call: CallId, kind: SessionKind, session: SessionId },
    /// Executes a command exactly once and in order in a server's session. `ack` is the lowest seq
    /// that the server still waits for. Requests below `ack` that weren't executed never will be.
    /// After a lost proposal, the server proposes the rest again with the next `attempt`, and
    /// ignores refusals of earlier attempts. With a `write_id`, the client may have sent the
    /// command before, to any server.
    Server {
        session: SessionId,
        seq: Seq,
        ack: Seq,
        attempt: u32,
        guard: Guard,
        write_id: Option<WriteId>,
        command: Command,
    },
    /// Changes the cluster's members, users, settings or feature level.
    Admin { call: CallId, change: Change },
}

/// A change of the cluster's members, users, settings, clock or feature level.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a server to the cluster. The outcome is the server's id.
    Join {
        directory: DirectoryId,
        addresses: Addresses,
        levels: Levels,
        for_split: Option<ForSplit>,
    },
    /// Updates the addresses of a member, and the feature levels that its program knows.
    Announce {
        node: NodeId,
        directory: DirectoryId,
        addresses: Addresses,
        levels: Levels,
    },
    Remove {
        node: NodeId,
    },
    /// Gives settings new values, all of them or none.
    Set {
        settings: Vec<(Bytes, Bytes)>,
    },
    /// Gives a new cluster its id and first settings. Only the first of these in the log counts.
    Initialize {
        id: ClusterId,
        settings: Vec<(Bytes, Bytes)>,
    },
    /// Records that a client has stored a backup.
    RecordBackup {
        unix_seconds: u64,
    },
    /// Records the progress of an archiver.
    RecordArchive(ArchiveRecord),
    /// Pins a database to a slot, or spreads it again. Refused once the first split has begun.
    Pin {
        database: Database,
        slot: Option<Slot>,
    },
    /// Removes the record of the archive, until an archiver reports again.
    ForgetArchive,
    /// Raises the cluster's feature level to the next one.
    RaiseLevel {
        level: FeatureLevel,
    },
    Users {
        /// The user who requests the change. `None`: a server.
        author: Option<Box<UserId>>,
        change: UserChange,
    },
    /// Corrects the Unix time, or changes the clock's mode. Only a leader proposes this, as the
    /// only proposal of its entry, and never repeats it.
    SetClock(ClockState),
    /// Allows the leader to set the Unix time back to that of the servers' clocks.
    ResetClock,
    Split(SplitStep),
    /// Adds another shard to the map, or updates its servers.
    RecordShard(Box<Shard>),
    /// Takes the [cluster metadata](crate::Cluster metadata) of another shard, if they are newer.
    Adopt {
        version: MetadataVersion,
        copy: Bytes,
    },
    /// Records that a restored shard has all acknowledged changes of the cluster metadata.
    Rejoin,
}

impl Change {
    /// Whether only the owner of the [cluster metadata](crate::Cluster metadata) makes this change.
    pub fn defines(&self) -> bool {
        matches!(self, Change::Set { .. } | Change::Users { .. })
    }
}

/// Identifies the waiting client of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WaitKey {
    /// The proposer of an `Open`, `KeepAlive`, `Close` or `Admin`.
    Call(CallId),
    /// The server that proposed this write in its own session.
    Server(SessionId, Seq),
}

impl Proposal {
    /// The key under which a client waits for the outcome.
    pub fn wait_key(&self) -> WaitKey {
        match *self {
            Proposal::Open { call, .. }
            | Proposal::KeepAlive { call, .. }
            | Proposal::Close { call, .. }
            | Proposal::Admin { call, .. } => WaitKey::Call(call),
            Proposal::Server { session, seq, .. } => WaitKey::Server(session, seq),
        }
    }
}

/// The result of applying a [`Proposal`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The command's reply. For a copy of an executed request, this is the recorded reply.
    Reply(Reply),
    Opened(SessionId),
    /// A session was kept alive or closed, or a change was made.
    Done,
    /// This copy of the request wasn't executed. Another copy may have been.
    Refused(Refusal),
    /// The server's session has accepted the write, but it's `Deferred`, its slot has `Moved`, or
    /// the client's session of its [`WriteId`] has refused it: `SessionUnknown`, `Stale` or
    /// `OutsideWindow`. No copy of this proposal is ever executed. Another proposal with the same
    /// id may have been.
    IdRefused(Refusal),
}

/// The reason why a proposal wasn't executed. It's the same on every replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The session was never opened, was closed, has expired, or belongs to someone else.
    #[error("the session is unknown or expired")]
    SessionUnknown,
    /// A proxy's session has recorded this request, or a later one, for another user.
    #[error("the session's replies belong to another user")]
    OtherUser,
    /// The client has acknowledged the reply to this request. In a server's session: the request
    /// was executed or skipped.
    #[error("the request is older than the session's acknowledged floor")]
    Stale,
    /// `seq` is at or above `ack + window`, or the recorded replies take too much memory. The
    /// client must acknowledge replies first.
    #[error("the request is outside of the session's window")]
    OutsideWindow,
    /// An earlier request of a server's session hasn't been executed. Or this one was skipped,
    /// because its log entry is full or has waited behind slow writes, or because a split holds
    /// writes. The server proposes the missing request and all later ones again.
    #[error("an earlier request of the server's session is missing")]
    Gap {
        /// Value of `attempt` in the refused [`Proposal::Server`].
        attempt: u32,
    },
    /// The request's [`Guard`] doesn't hold. Its sender submits it again without one.
    #[error("the request is a read that is too large for the log, or follows one")]
    Deferred,
    /// Another shard owns the request's slot. If the request has an id whose session is open, this
    /// shard has never executed it.
    #[error("another shard owns slot {0}")]
    Moved(Slot),
    /// The id of the new session is in use. With random ids, that practically never happens.
    #[error("a session with this id is open")]
    SessionExists,
    #[error("too many open sessions")]
    TooManySessions,
    /// A setting has no such name, or can't have this value.
    #[error("the setting is unknown, or its value is out of range")]
    Setting,
    #[error("no member has this id and data directory")]
    NotAMember,
    /// The feature level isn't the next one, or some member doesn't know it.
    #[error("this is not the next feature level, or some members don't support it")]
    Level,
    #[error("this is the last member")]
    LastMember,
    #[error("the cluster already has the maximum of {} members", crate::MEMBERS_MAX)]
    TooManyMembers,
    /// A split holds this call. The server proposes it again after the split's decision.
    #[error("the request is paused by a shard split")]
    Held,
    #[error("users and settings can only be changed on shard 0, and not while it is rejoining")]
    NotOwner,
    #[error("this change, or a later one from the same server, has already been applied")]
    Overtaken,
    #[error(transparent)]
    Split(SplitRefusal),
}
