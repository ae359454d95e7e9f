//! Bugs planted on purpose, to check that the tests find them.
//!
//! A call site reads `if planted(Mutant::X)`. In normal builds [`planted`] is always false, so the
//! compiler removes the bug. With the feature `mutants`, the simulator can plant one bug per
//! process.

#[cfg(feature = "mutants")]
mod switch;

#[cfg(feature = "mutants")]
pub(crate) use switch::{clock_ahead_ms, is_any_planted, own_value_bytes_max};
#[cfg(feature = "mutants")]
pub use switch::{plant, planted, set_server};

#[cfg(not(feature = "mutants"))]
pub(crate) use normal::{clock_ahead_ms, is_any_planted, own_value_bytes_max};
#[cfg(not(feature = "mutants"))]
pub use normal::{planted, set_server};

/// A bug of this crate, `replica`, `connection` or the simulator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Mutant {
    /// A copy of a request is executed again.
    NoDuplicateCheck = 1,
    /// A copy of a `SET` is executed again.
    NoDuplicateCheckForSet,
    /// A copy of an `LPOP` or `ZPOPMIN` pops again.
    NoDuplicateCheckForPop,
    /// A request with a lower number than the highest recorded request counts as a copy, even if
    /// it's new.
    HighestNumberOnly,
    /// A copy of a request gets a reply that is made from the current state, not the recorded
    /// reply.
    CopyAnsweredAnew,
    /// Recorded replies are never removed.
    RecordsKept,
    /// Sessions expire by each server's own clock.
    OwnClockExpires,
    /// A request of an expired session is executed.
    ExpiredSessionServed,
    /// A client waits for a log index, and gets the outcome of the entry there, even if a new
    /// leader has replaced the client's entry with another.
    WokenByIndex,
    /// Waiting requests are not proposed again when the leader changes.
    LeaderChangeUnnoticed,
    /// Requests that were answered at their deadline still count as waiting.
    WaitersLeak,
    /// A new leader answers reads before it has committed in its term.
    ReadBeforeOwnTerm,
    /// All read-index requests of a server have the same id, so the answer to an earlier request
    /// counts for a later request.
    RoundsShareAName,
    /// A leader takes a read-index request from any member as proof that it still leads.
    QuestionConfirms,
    /// A leader commits entries of earlier terms by counting replicas (Raft paper, figure 8).
    CountsOlderTerms,
    /// A client can close the session that a server uses for plain Redis clients.
    ServersSessionClosed,
    /// A leader counts its own entries as acknowledged before they are on its disk.
    CountsUnwritten,
    /// A leader whose disk hangs keeps leading.
    LeadsWithoutDisk,
    /// A server applies the limits on its own command line, not those in the replicated state.
    OwnLimits,
    /// Keys expire by each server's own clock.
    OwnClockExpiresKeys,
    /// A read decides by its server's own clock whether a key has expired.
    ReadExpiresByOwnClock,
    /// The reaper removes a key at its first deadline, even if the deadline has changed since.
    ReaperIgnoresDeadline,
    /// A cluster clock that was behind jumps ahead, although keys got their deadlines meanwhile.
    ClockCatchesUp,
    /// A transaction is executed although a watched key has changed.
    WatchIgnored,
    /// A script's random numbers depend on the script that ran before it.
    ScriptsShareState,
    /// `XREADGROUP` acknowledges the entries that it delivers.
    DeliveryAcknowledges,
    /// A claimed entry also stays pending for its previous consumer.
    ClaimLeavesOwner,
    /// A read has no deadline while it waits for a disk that hangs.
    HangingReadWaits,
    /// An import executes operations whatever their position is.
    ImportPositionUnchecked,
    /// The operations of an import see a key as expired, although the source has extended its life.
    ImportLetsKeysExpire,
    /// The reaper removes expired keys while an import is open.
    ReaperRunsInImport,

    /// A late copy of a join adds a removed server again.
    RemovedFolderJoins,
    /// A cluster's log begins at entry 1, so a server that joins may get no snapshot.
    JoinsWithoutSnapshot,
    /// A member still counts majorities by the old membership for 20 entries after a change.
    ChangeAppliedLate,
    /// The commit index isn't written to the disk together with new entries.
    CommitNotPersisted,
    /// A leader takes a read-index request from a learner as proof that it still leads.
    LearnerConfirms,
    /// Only the leader that has begun a joint membership change completes it.
    JointLeftByItsLeader,
    /// A joint membership change needs no majority of the old voters.
    NewVotersCommit,
    /// In a cluster with a single voter, that server appends new entries before the earlier ones
    /// are on its disk.
    SingleVoterSendsEarly,
    /// Learners become voters before they have caught up.
    LearnerVotesEarly,
    /// Members are stored in the order in which raft-rs returns them.
    MembersNotSorted,

    // Bugs of the parts that the simulator replaces: the server's threads and disks.
    /// A client is registered as waiting only after its request has reached the core, so the reply
    /// can come too early.
    WaiterEnteredLate,
    /// The apply thread waits forever for a client that is gone.
    ApplyWaitsForClient,
    /// A server that believes it's the leader answers reads from its own state.
    LeaderReadsOwnState,
    /// Reads don't wait until their index is applied.
    ReadBeforeApplied,
    /// The log is never trimmed.
    NeverTrims,
    /// A snapshot claims a later index than that of its contents.
    SnapshotLabelledLater,
    /// An older snapshot replaces a newer state.
    OlderSnapshotInstalled,
    /// Recovery drops the log entries after the last one that the state contains.
    LogSuffixDropped,
    /// The log is emptied for a received snapshot before that snapshot is installed.
    LogResetBeforeInstall,
    /// An installed snapshot isn't durable.
    InstallNotDurable,
    /// Snapshots lack the sessions.
    SessionsNotInSnapshot,
    /// Sessions become durable before the data.
    SessionsDurableFirst,
    /// Votes and terms are sent before they're durable.
    VoteBeforeDisk,
    /// Entries are acknowledged before they're durable.
    AppendBeforeDisk,
    /// A heartbeat lets followers commit entries that they may lack.
    HeartbeatCommitsAll,
    /// A request whose outcome is unknown is reported as not executed.
    UnknownIsNotExecuted,
    /// An `LMOVE` removes its element in one log entry, and adds it in another.
    MovesInTwoEntries,
    /// A read doesn't wait for earlier writes of its connection, because they concern other keys.
    PipelineOrderedByKey,
    /// The attempt of a blocking command ends at the request timeout, although it's in the log.
    PopHasDeadline,
    /// A connection closes while the attempt of its blocking command is in the log.
    ClosesDuringPop,
    /// A proxy's write is executed although a later one has been, or an earlier one hasn't.
    SlotsUnordered,
    /// A proxy gives a write a new number when it sends the write again.
    ProxyRenumbers,
    /// A proxy sends a write before it has the replies to the reads in front of it.
    ProxyWritesPassReads,
    /// A proxy waits for data on another server without asking for the outcome of the last attempt.
    ProxyForgetsPop,
    /// A proxy doesn't tell the next server which keys its client watches.
    ProxyForgetsWatch,
    /// A server renews a subscription without the messages that the subscriber has missed.
    RenewalSkipsMessages,
    /// An invalidation overtakes the replies to its connection's earlier reads.
    InvalidationOvertakes,
    /// A proxy doesn't invalidate its client's cache when it loses a link.
    ProxyKeepsCache,
    /// Clients get one another's replies.
    RepliesCrossed,
    /// Entries are acknowledged although the sync failed.
    FailedSyncIgnored,
    /// A damaged log is truncated like a torn one.
    DamageCutOff,
    /// A server that has data accepts a command line with other members than before.
    OtherMembersAccepted,
    /// A server that has lost its disk keeps its id.
    EmptyDiskAccepted,
    /// Members accept messages of servers that were removed.
    RemovedMemberHeard,
}

#[cfg(not(feature = "mutants"))]
mod normal {
    use super::Mutant;

    /// Whether this bug is planted: never, in a normal build.
    pub const fn planted(_: Mutant) -> bool {
        false
    }

    pub const fn set_server(_: u64, _: u32) {}

    pub(crate) const fn is_any_planted() -> bool {
        false
    }

    pub(crate) const fn clock_ahead_ms() -> u64 {
        0
    }

    pub(crate) const fn own_value_bytes_max() -> Option<u32> {
        None
    }
}
