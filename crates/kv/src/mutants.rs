//! Deliberately planted bugs, used to check that the simulator detects them.
//!
//! A call site reads `if planted(Mutant::X)`. In normal builds [`planted`] is always false, so the
//! compiler removes the bug. With the `mutants` feature, the simulator can enable one bug per
//! process. Bugs that an ordinary test already catches don't belong here.

#[cfg(feature = "mutants")]
mod switch;

#[cfg(feature = "mutants")]
pub(crate) use switch::{clock_ahead_ms, own_value_bytes_max};
#[cfg(feature = "mutants")]
pub use switch::{plant, planted, set_server};

#[cfg(not(feature = "mutants"))]
pub(crate) use normal::{clock_ahead_ms, own_value_bytes_max};
#[cfg(not(feature = "mutants"))]
pub use normal::{planted, set_server};

/// A plantable bug in this crate, `lua`, `replica`, `connection`, `proxy` or the simulator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Mutant {
    /// Sessions expire by each server's own clock.
    OwnClockExpires = 1,
    /// Requests that were answered at their deadline still count as waiting.
    WaitersLeak,
    /// A leader commits entries of earlier terms by counting replicas (Raft paper, figure 8).
    CountsOlderTerms,
    /// A server applies the limits on its own command line, not those in the replicated state.
    OwnLimits,
    /// Keys expire by each server's own clock.
    OwnClockExpiresKeys,
    /// An expired key is recorded although the command that removed it was undone.
    UndoneExpiryRecorded,
    /// A key that is given a time in the past is deleted without a record.
    OverdueKeyUnrecorded,
    /// A write can replace the expiry stream with another type.
    ExpiryStreamReplaced,
    /// A write that takes a document past a limit of its index succeeds.
    OversizedDocumentStored,
    /// Every scorer ranks by BM25.
    ScorerIgnored,
    /// A read of pending entries stops at the limit for new deliveries.
    PendingEntriesTruncated,
    /// Subscribers stay connected although their keyspace notifications were dropped.
    DroppedEventsIgnored,
    /// A proxy can resume a subscription across dropped keyspace notifications.
    RenewalCrossesGap,
    /// An undecided read is repeated without waiting for a newer log entry.
    UndecidedReadSkipsLog,
    /// The cluster clock follows a majority's clocks backward, although it has never jumped.
    ClockGoesBackUnprompted,
    /// The reaper removes expired keys from a database that is being imported.
    ImportedKeysExpire,
    /// A lagging cluster clock jumps ahead, although keys were given expiry times in the meantime.
    ClockCatchesUp,
    /// A script's random numbers depend on the script that ran before it.
    ScriptsShareState,
    /// A function whose library isn't cached inherits the state of the run that loads it.
    LoadingLeavesTraces,

    /// A cluster's log begins at entry 1, so a server that joins may get no snapshot.
    JoinsWithoutSnapshot,
    /// The commit index isn't written to the disk together with new entries.
    CommitNotPersisted,
    /// A leader takes a read-index request from a learner as proof that it still leads.
    LearnerConfirms,
    /// Only the leader that has begun a joint membership change completes it.
    JointLeftByItsLeader,
    /// A joint membership change needs no majority of the old voters.
    NewVotersCommit,
    /// Learners become voters before they have caught up.
    LearnerVotesEarly,
    /// Members are stored in the order in which raft-rs returns them.
    MembersNotSorted,

    /// A leader announces entries that aren't on its disk yet.
    AnnouncesUnsynced,
    /// A follower commits announced entries that aren't on its own disk yet.
    FollowerCommitsUnsynced,
    /// A follower counts an announcement from the leader of another term.
    AnnouncementOutlivesTerm,
    /// A follower commits whichever entries it has at the announced indexes.
    FollowerCommitsOlderTerms,
    /// A leader announces entries to a follower although the two aren't a quorum.
    AnnouncesWithoutQuorum,
    /// A leader's reads don't wait for the entries that it has announced.
    LeaderIgnoresFloor,
    /// A follower's reads don't wait for the entries that were announced to other followers.
    FollowerIgnoresFloor,
    /// A server of a new shard counts the entries that it had synced in the parent shard.
    ChildCountsParentsLog,

    /// A read doesn't wait for the pending writes of its own server.
    ReadOvertakesWrite,
    /// A leader doesn't tell a follower about the pending writes of the keys that it reads.
    LeaderHidesWrites,
    /// A read overtakes an earlier read of its connection that is waiting for a write.
    ReadOvertakesHeldRead,
    /// A delayed subscription gets none of the messages that it has missed.
    ReplaySkipsMessages,
    /// A delayed subscription replays messages for a name that the client already had.
    ReplayRepeatsMessages,
    /// A proxy stays with a leader that has been replaced.
    ProxyKeepsOldLeader,

    /// A leader that can't replicate keeps leading.
    StalledLeaderStays,
    /// A proxy judges a server by its heartbeats alone, although its requests hang.
    ProxyIgnoresRequests,
    /// A proxy passes the reply to a non-blocking pop to a client that has timed out.
    TimedOutPopDelivered,
    /// A proxy's journal doesn't record that a pop's reply has been passed on.
    JournalMissesDelivery,
    /// A restarted proxy fences the pops of its predecessor instead of requeuing them.
    JournalPopsIgnored,
    /// A restarted proxy doesn't fence its predecessor's other writes.
    JournalWritesIgnored,
    /// A write that a shared pipeline hands back gets a new number, although it may have run.
    SharedWriteRenumbered,
    /// The retry of a shared write acknowledges the earlier writes of other clients.
    SharedRetryAcknowledgesOthers,
    /// Any message from a member counts as proof of its health.
    HealthFromHeartbeats,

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
    /// The writes behind a deferred read are executed.
    WriteOvertakesDeferredRead,
    /// The attempt of a blocking command ends at the request timeout, although it's in the log.
    PopHasDeadline,
    /// A connection closes while the attempt of its blocking command is in the log.
    ClosesDuringPop,
    /// A proxy doesn't tell the next server which keys its client watches.
    ProxyForgetsWatch,
    /// A proxy's error makes libraries resend a pipeline whose other writes run in another shard.
    RefusalInvitesResend,
    /// After a failover, a proxy allows local reads on a server that may be behind its position.
    ProxyForgetsPosition,
    /// A server renews a subscription without the messages that the subscriber has missed.
    RenewalSkipsMessages,
    /// An invalidation overtakes the replies to its connection's earlier reads.
    InvalidationOvertakes,
    /// Clients get one another's replies.
    RepliesCrossed,
    /// Entries are acknowledged although the sync failed.
    FailedSyncIgnored,
    /// A corrupt log is truncated like a torn one.
    CorruptionCutOff,
    /// A server that has data accepts a command line with other members than before.
    OtherMembersAccepted,
    /// A server that has lost its disk keeps its id.
    EmptyDiskAccepted,
    /// Members accept messages of servers that were removed.
    RemovedMemberHeard,
    /// Gossip trusts any server that knows a leader, even if a recovery has superseded it.
    GossipGoesBack,
    /// Servers tell proxies and Clerks no generations.
    GenerationsHidden,
}

#[cfg(not(feature = "mutants"))]
mod normal {
    use super::Mutant;

    /// Whether this bug is planted: never, in a normal build.
    pub const fn planted(_: Mutant) -> bool {
        false
    }

    /// Does nothing in a normal build. With `mutants`, sets the simulated server's local values.
    pub const fn set_server(_: u64, _: u32) {}

    pub(crate) const fn clock_ahead_ms() -> u64 {
        0
    }

    pub(crate) const fn own_value_bytes_max() -> Option<u32> {
        None
    }
}
