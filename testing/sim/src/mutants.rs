//! Planted bugs ([`pontoon_kv::mutants`]), each with the test that must find it.

use pontoon_kv::mutants::Mutant::{self, *};

use crate::{check::Violation, gray, lab::Row, recovery, scenario::Scenario, scripts::Script, trace::Trace};

#[derive(Debug, Clone, Copy)]
pub enum Test {
    /// Random runs.
    Seeds,
    /// Random runs with applications.
    Applications,
    /// Random runs with applications behind a proxy.
    Proxy,
    /// Random runs with gray faults.
    Gray,
    /// Random runs with recoveries.
    Recovery,
    /// Random requests at their smallest sufficient budgets, on warm and cold replicas.
    Budgets,
    /// An import into one database, beside random requests in others.
    Tenants,
    Row(&'static str),
    Script(Script),
}

/// All planted bugs, each with the test that must find it, and the maximum number of seeds that the
/// test may need.
pub const CASES: &[(Mutant, Test, u64)] = &[
    (WaiterEnteredLate, Test::Row("Speed"), 1),
    (ApplyWaitsForClient, Test::Seeds, 20),
    (WaitersLeak, Test::Seeds, 20),
    (OwnClockExpires, Test::Script(Script::ExpiryIsTheSameEverywhere), 1),
    (SessionsNotInSnapshot, Test::Row("SnapshotUnreliableRecover"), 20),
    (SessionsDurableFirst, Test::Seeds, 20),
    (LeaderReadsOwnState, Test::Row("OnePartition"), 1),
    (ReadBeforeApplied, Test::Seeds, 20),
    (NeverTrims, Test::Row("SnapshotRecover"), 1),
    (SnapshotLabelledLater, Test::Seeds, 20),
    (OlderSnapshotInstalled, Test::Script(Script::LateSnapshot), 1),
    (LogSuffixDropped, Test::Row("SnapshotRecover"), 20),
    (LogResetBeforeInstall, Test::Row("SnapshotRpc"), 1),
    (InstallNotDurable, Test::Row("SnapshotRpc"), 1),
    (VoteBeforeDisk, Test::Seeds, 1),
    (AppendBeforeDisk, Test::Seeds, 1),
    (FailedSyncIgnored, Test::Seeds, 20),
    (CountsOlderTerms, Test::Script(Script::Figure8), 1),
    (CorruptionCutOff, Test::Seeds, 200),
    (HeartbeatCommitsAll, Test::Seeds, 200),
    (UnknownIsNotExecuted, Test::Seeds, 20),
    (PipelineOrderedByKey, Test::Applications, 20),
    (WriteOvertakesDeferredRead, Test::Applications, 20),
    (PopHasDeadline, Test::Applications, 100),
    (ClosesDuringPop, Test::Applications, 20),
    (ProxyForgetsWatch, Test::Proxy, 20),
    (ProxyForgetsPosition, Test::Script(Script::LocalReads), 20),
    (RefusalInvitesResend, Test::Script(Script::ShardOutage), 5),
    (TimedOutPopDelivered, Test::Proxy, 20),
    (JournalMissesDelivery, Test::Script(Script::ProxyCrashes), 5),
    (JournalPopsIgnored, Test::Script(Script::ProxyCrashes), 5),
    (JournalWritesIgnored, Test::Script(Script::ProxyCrashes), 100),
    (SharedWriteRenumbered, Test::Script(Script::SharedWrites), 5),
    (SharedRetryAcknowledgesOthers, Test::Script(Script::SharedWrites), 20),
    (RenewalSkipsMessages, Test::Proxy, 20),
    (InvalidationOvertakes, Test::Applications, 20),
    (RepliesCrossed, Test::Row("Concurrent"), 1),
    (OwnLimits, Test::Seeds, 20),
    (OtherMembersAccepted, Test::Seeds, 100),
    (JoinsWithoutSnapshot, Test::Seeds, 20),
    (CommitNotPersisted, Test::Script(Script::CandidateBehind), 20),
    (LearnerConfirms, Test::Script(Script::LearnerReads), 1),
    (JointLeftByItsLeader, Test::Seeds, 400),
    (NewVotersCommit, Test::Seeds, 400),
    (LearnerVotesEarly, Test::Script(Script::SlowLearners), 1),
    (MembersNotSorted, Test::Seeds, 20),
    (EmptyDiskAccepted, Test::Seeds, 100),
    (RemovedMemberHeard, Test::Seeds, 400),
    (OwnClockExpiresKeys, Test::Seeds, 20),
    (UndoneExpiryRecorded, Test::Seeds, 100),
    (OverdueKeyUnrecorded, Test::Seeds, 20),
    (ExpiryStreamReplaced, Test::Seeds, 20),
    (OversizedDocumentStored, Test::Script(Script::Search), 1),
    (ScorerIgnored, Test::Script(Script::Search), 1),
    (PendingEntriesTruncated, Test::Script(Script::PendingEntries), 1),
    (DroppedEventsIgnored, Test::Script(Script::DroppedEvents), 1),
    (RenewalCrossesGap, Test::Script(Script::DroppedEvents), 1),
    (UndecidedReadSkipsLog, Test::Script(Script::ExpiringKeys), 1),
    (ClockGoesBackUnprompted, Test::Script(Script::ClockRepair), 1),
    (ImportedKeysExpire, Test::Tenants, 20),
    (ClockCatchesUp, Test::Seeds, 400),
    (ScriptsShareState, Test::Seeds, 20),
    (LoadingLeavesTraces, Test::Budgets, 100),
    (MovesInTwoEntries, Test::Seeds, 100),
    (AnnouncesUnsynced, Test::Seeds, 20),
    (FollowerCommitsUnsynced, Test::Seeds, 20),
    (AnnouncementOutlivesTerm, Test::Script(Script::StaleAnnouncement), 5),
    (FollowerCommitsOlderTerms, Test::Script(Script::StaleTail), 5),
    (AnnouncesWithoutQuorum, Test::Seeds, 20),
    (LeaderIgnoresFloor, Test::Seeds, 100),
    (FollowerIgnoresFloor, Test::Seeds, 100),
    (ChildCountsParentsLog, Test::Script(Script::ChildRepeatsTerm), 5),
    (ReadOvertakesWrite, Test::Seeds, 20),
    (LeaderHidesWrites, Test::Script(Script::ArrivalOrder), 1),
    (ReadOvertakesHeldRead, Test::Script(Script::ArrivalOrder), 1),
    (ReplaySkipsMessages, Test::Script(Script::DelayedSubscription), 5),
    (ReplayRepeatsMessages, Test::Script(Script::DelayedSubscription), 5),
    (ProxyKeepsOldLeader, Test::Script(Script::DelayedSubscription), 20),
    (GossipGoesBack, Test::Recovery, 20),
    (GenerationsHidden, Test::Recovery, 20),
    (StalledLeaderStays, Test::Gray, 200),
    (ProxyIgnoresRequests, Test::Gray, 200),
    (HealthFromHeartbeats, Test::Gray, 200),
];

impl Test {
    /// Runs the test with a seed.
    pub fn run(self, seed: u64, trace: Trace) -> Result<(), Violation> {
        match self {
            Test::Seeds => Scenario::from_seed(seed).run(trace).violation.map_or(Ok(()), Err),
            Test::Applications => {
                Scenario::from_seed(seed).with_applications().run(trace).violation.map_or(Ok(()), Err)
            }
            Test::Proxy => Scenario::from_seed(seed).with_proxy().run(trace).violation.map_or(Ok(()), Err),
            Test::Gray => gray::run(seed, trace).violation.map_or(Ok(()), Err),
            Test::Recovery => recovery::run(seed, trace).violation.map_or(Ok(()), Err),
            Test::Budgets => pontoon_swarm::budgets::check(seed)
                .map(drop)
                .map_err(|details| Violation::new("replicas agree at any budget", details)),
            Test::Tenants => pontoon_swarm::tenants::check(seed)
                .map_err(|details| Violation::new("an import stays inside its databases", details)),
            Test::Row(name) => Row::find(name).expect("the row exists").simulate(seed, trace).map(drop),
            Test::Script(script) => script.run(seed, trace),
        }
    }
}
