//! Log entries, the proposals in them, and their outcomes.

mod codec;
mod payload;

use bytes::Bytes;
use pontoon_resp::cluster::Slot;

pub use self::payload::{Proposals, ProposalsBuilder, Proposer};
use crate::{
    Addresses, ArchiveRecord, ClockState, ClusterId, ClusterTime, Command, ConfState, Credentials, Database,
    DecodeError, DirectoryId, FeatureLevel, Guard, Index, Levels, MemberPurpose, MetadataVersion, NodeId,
    Reply, Seq, SessionId, SettingConflict, Shard, SplitRefusal, SplitStep, Term, consistency,
    exec::acl::{UserChange, UserId},
};

/// No entry with only a [`Change::Expire`] is longer than this.
const EXPIRE_BYTES_MAX: usize = 28;

/// A Raft log entry, in the form shared by the consensus core, storage and the network.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Entry {
    /// The entry's position in the log.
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

    /// Whether this entry exists only to remove data: it's empty, or a [`Change::Expire`].
    pub fn is_cleanup(&self) -> bool {
        self.data.is_empty()
            || self.data.len() <= EXPIRE_BYTES_MAX
                && Proposals::decode(self.data.clone()).is_ok_and(|proposals| {
                    matches!(proposals[..], [Proposal::Admin { change: Change::Expire { .. }, .. }])
                })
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
    /// The proposing server.
    pub node: NodeId,
    /// Unique among all proposals of this node. Each process starts at a random number.
    pub nonce: u64,
}

/// The kind of a session, which determines how it deduplicates requests. See [`crate::session`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionKind {
    /// A client's session. It executes the requests of a window in any order, and keeps each reply
    /// until the client has acknowledged it. The credentials are its owner's.
    Client(Credentials),
    /// A server's own session, for all commands that it proposes. It executes requests strictly in
    /// order, and keeps no replies, because the clients wait on that server.
    Server,
}

/// Identifies a write within a client session. See [`crate::session`] for the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteId {
    /// The client's session.
    pub session: SessionId,
    /// The write's sequence number, starting at 1. Gaps are allowed.
    pub seq: Seq,
    /// The lowest sequence number for which the client has not yet received a reply.
    pub ack: Seq,
    /// How the write is ordered within the session.
    pub kind: WriteKind,
    /// The sender, who must be authorized to use the session.
    pub sender: Credentials,
}

/// How a write is ordered within its session, and whether its reply is always recorded.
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
    Attempt {
        /// The number of the write that must have been executed before this one. 0: none.
        after: Seq,
    },
    /// Cancels the pop with the previous sequence number, whose client won't get the reply. Any
    /// elements that it took are put back, and no write with a lower number can execute later. The
    /// reply is the number of elements restored, or an array holding the error that prevented it.
    /// The proposal's command is ignored.
    Requeue,
}

/// One request in a log entry. Applying it gives an [`Outcome`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proposal {
    /// Opens a session.
    Open {
        /// Routes the outcome back to the proposer.
        call: CallId,
        /// The session's kind, and its owner if it is a client session.
        kind: SessionKind,
        /// 63 random bits for the session's id.
        random: u64,
    },
    /// Resets a session's idle timer.
    KeepAlive {
        /// Routes the outcome back to the proposer.
        call: CallId,
        /// The kind and owner that the session must have.
        kind: SessionKind,
        /// The session to keep alive.
        session: SessionId,
    },
    /// Closes a session.
    Close {
        /// Routes the outcome back to the proposer.
        call: CallId,
        /// The kind and owner that the session must have. [`SessionKind::Server`] matches any
        /// session, so that a server can close a client session that it opened too late.
        kind: SessionKind,
        /// The session to close.
        session: SessionId,
    },
    /// Executes a command exactly once and in order within a server's session.
    Server {
        /// The proposing server's session.
        session: SessionId,
        /// The request's sequence number in that session.
        seq: Seq,
        /// The lowest sequence number that the server is still waiting for. Lower requests that
        /// haven't been executed never will be.
        ack: Seq,
        /// Incremented when the server re-proposes its requests after a lost proposal, so that it
        /// can ignore refusals of earlier attempts.
        attempt: u32,
        /// The condition under which the request is executed.
        guard: Guard,
        /// A limit below `write-steps-max`, from feature level 2 on. A request that exceeds it is
        /// undone, and its reply is [`THROTTLED`](crate::CommandError::THROTTLED).
        step_limit: Option<u32>,
        /// Deduplicates the client's retries, which may have gone to any server.
        write_id: Option<WriteId>,
        /// The command to execute.
        command: Command,
    },
    /// Changes the cluster's members, users, settings or feature level.
    Admin {
        /// Routes the outcome back to the proposer, and identifies duplicates.
        call: CallId,
        /// The change to apply.
        change: Change,
    },
}

/// A change to the cluster's members, users, settings, clock or feature level.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a server to the cluster. The outcome is the server's id.
    Join {
        /// The server's data directory, which also identifies duplicates of this change.
        directory: DirectoryId,
        /// Where the server can be reached.
        addresses: Addresses,
        /// The feature levels that the server's binary supports.
        levels: Levels,
        /// Whether the server joins to vote, for a split, or as a standby.
        purpose: MemberPurpose,
    },
    /// Updates a member's addresses and supported feature levels.
    Announce {
        /// The member to update.
        node: NodeId,
        /// The member's data directory, which must match the recorded one, if any.
        directory: DirectoryId,
        /// The member's current addresses.
        addresses: Addresses,
        /// The feature levels that the member's binary supports.
        levels: Levels,
    },
    /// Marks a member as leaving, after which the leader removes it from the Raft group.
    Remove {
        /// The member to remove.
        node: NodeId,
    },
    /// Changes cluster settings atomically.
    Set {
        /// Setting names with their new values in decimal.
        settings: Vec<(Bytes, Bytes)>,
    },
    /// Sets a new cluster's id and initial settings. Only the first such change takes effect.
    Initialize {
        /// The randomly chosen cluster id.
        id: ClusterId,
        /// Setting names with their values in decimal.
        settings: Vec<(Bytes, Bytes)>,
    },
    /// Records that a client has stored a backup.
    RecordBackup {
        /// The time of the backup.
        unix_seconds: u64,
    },
    /// Records the progress of an archiver.
    RecordArchive(ArchiveRecord),
    /// Pins a database to a slot, or unpins it. Refused once the first split has begun.
    Pin {
        /// The database to pin or unpin.
        database: Database,
        /// The slot for all of the database's keys, or `None` to unpin it.
        slot: Option<Slot>,
    },
    /// Removes the record of the archive, until an archiver reports again.
    ForgetArchive,
    /// Raises the cluster's feature level to the next one.
    RaiseLevel {
        /// The new level, which all members must support.
        level: FeatureLevel,
    },
    /// Creates, changes or deletes users.
    Users {
        /// The user who requested the change, or `None` if a server did.
        author: Option<Box<UserId>>,
        /// The change to apply.
        change: UserChange,
    },
    /// Corrects the Unix time, or changes the clock's mode. Only a leader proposes this, as the
    /// only proposal of its entry, and never repeats it.
    SetClock(ClockState),
    /// Allows the leader to set the Unix time back to that of the servers' clocks.
    ResetClock,
    /// Advances a shard split.
    Split(SplitStep),
    /// Adds another shard to the map, or updates its servers.
    RecordShard(Box<Shard>),
    /// Adopts another shard's [cluster metadata](crate::Metadata) if it is newer.
    Adopt {
        /// The version of `copy`.
        version: MetadataVersion,
        /// The encoded records, from [`Metadata::copy`](crate::Metadata::copy).
        copy: Bytes,
    },
    /// Records that a restored shard has caught up on all acknowledged metadata changes.
    Rejoin,
    /// Advances the members' [consistency] check. Needs feature level 2.
    Check(consistency::Step),
    /// Sets the pace of expiry for its own entry. The leader decides when to propose this, and with
    /// how many keys, so that policy isn't part of any feature level. Needs feature level 4.
    Expire {
        /// The number of overdue keys that the entry examines, instead of its usual share.
        keys: u32,
    },
}

impl Change {
    /// Whether this changes the [cluster metadata](crate::Metadata), which only its owner may do.
    pub fn changes_metadata(&self) -> bool {
        matches!(self, Change::Set { .. } | Change::Users { .. })
    }
}

/// Matches a proposal's outcome to the caller that is waiting for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WaitKey {
    /// The proposer of an `Open`, `KeepAlive`, `Close` or `Admin`.
    Call(CallId),
    /// The server that proposed this write in its own session.
    Server(SessionId, Seq),
}

impl Proposal {
    /// The first attempt of an unconditional write without an id, from a server that has seen the
    /// outcomes of all its earlier writes. Tests use it to drive a machine without a replica.
    pub fn plain_write(session: SessionId, seq: Seq, command: Command) -> Proposal {
        Proposal::Server {
            session,
            seq,
            ack: seq,
            attempt: 1,
            guard: Guard::None,
            step_limit: None,
            write_id: None,
            command,
        }
    }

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
    /// The command's reply, or the recorded reply if the request is a duplicate.
    Reply(Reply),
    /// A session was opened with this id.
    Opened(SessionId),
    /// A session was kept alive or closed, or a change was made.
    Done,
    /// This copy of the request wasn't executed. Another copy may have been.
    Refused(Refusal),
    /// The server's session accepted the write, but it was `Deferred`, its slot has `Moved`, or the
    /// client session in its [`WriteId`] refused it. This proposal will never be executed, although
    /// another proposal with the same id may have been.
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
    #[error("the request's sequence number has already been acknowledged")]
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
    /// The request's [`Guard`] failed. The sender resubmits it without a guard.
    #[error("the request is a read that is too large for the log, or follows one")]
    Deferred,
    /// Another shard owns the request's slot. If the request has an id whose session is open, this
    /// shard has never executed it.
    #[error("another shard owns slot {0}")]
    Moved(Slot),
    /// The id of the new session is in use. With random ids, that practically never happens.
    #[error("a session with this id is open")]
    SessionExists,
    /// The user has reached its share of `sessions-max`.
    #[error("too many open sessions")]
    TooManySessions,
    /// A setting's name is unknown or its value is out of range.
    #[error("the setting is unknown, or its value is out of range")]
    Setting,
    /// The change would leave the settings and pins in conflict.
    #[error(transparent)]
    Conflict(SettingConflict),
    /// The server is not a member, was removed, or has a different data directory.
    #[error("no member has this id and data directory")]
    NotAMember,
    /// The feature level isn't the next one, or some member doesn't support it.
    #[error("the feature level can only be raised by one, and only if all members support it")]
    Level,
    /// Upgrades and splits are refused during a [mismatch](crate::Members::mismatch).
    #[error("the replicas have diverged")]
    Diverged,
    /// A member can be trusted only during a mismatch.
    #[error("there is no mismatch")]
    NoMismatch,
    /// The member to trust can't lead.
    #[error("the server isn't a voter")]
    NotAVoter,
    /// The change needs a higher feature level.
    #[error("the feature level is too low")]
    NotUpgraded,
    /// The removal would leave no member to serve the shard.
    #[error("this is the last member")]
    LastMember,
    /// The cluster already has [`MEMBERS_MAX`](crate::MEMBERS_MAX) members.
    #[error("the cluster already has the maximum of {} members", crate::MEMBERS_MAX)]
    TooManyMembers,
    /// A split has paused writes. The server proposes the call again once the split is decided.
    #[error("the request is paused by a shard split")]
    Held,
    /// This shard doesn't own the cluster metadata, or is still rejoining after a restore.
    #[error("users and settings can only be changed on shard 0, and not while it is rejoining")]
    NotOwner,
    /// The change is a duplicate, or a later change from the same server has been applied.
    #[error("this change, or a later one from the same server, has already been applied")]
    Overtaken,
    /// A split can't begin, or sharding rules out the change.
    #[error(transparent)]
    Split(SplitRefusal),
}
