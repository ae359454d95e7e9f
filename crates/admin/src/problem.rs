//! The findings of `pontoon doctor`.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};

use crate::{Consistency, Health, Member};

/// The reply to `PONTOON DOCTOR`, and the output of `pontoon doctor --json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// The cluster id, or `None` until the server has applied the cluster's first entries.
    pub cluster_id: Option<String>,
    /// The server that made the diagnosis. In a merged diagnosis, the server that supplied
    /// `health`.
    pub server: u64,
    /// How many seconds of history were examined, up to 15 minutes.
    #[serde(default)]
    pub seconds: u64,
    /// The leader's verdict. Any verdict other than healthy is explained by a current problem.
    pub health: Health,
    /// All members of the shard, so that a client can ask the others, too.
    pub members: Vec<Member>,
    /// The findings of the background check, or `None` at feature level 1.
    pub consistency: Option<Consistency>,
    /// Current problems, followed by past problems.
    pub problems: Vec<Problem>,
}

/// A diagnosed problem, with a suggested command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The kind of problem.
    pub cause: Cause,
    /// The id of the affected server, or `None` for a cluster-wide problem.
    pub server: Option<u64>,
    /// For a link problem, the id of the server at the other end.
    pub peer: Option<u64>,
    /// A human-readable description, with advice.
    pub sentence: String,
    /// The suggested shell command. Uppercase words are placeholders.
    #[serde(default)]
    pub command: String,
    /// Whether the problem occurred in the last 15 minutes but has since cleared.
    pub is_past: bool,
}

/// The kind of a [`Problem`]. `docs/operations/slow.md` has the rule and the remedy for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// No leader is responding.
    NoLeader,
    /// The leader can't replicate to a quorum.
    NoQuorum,
    /// No other member is hearing from the server.
    Silent,
    /// The server is gone, and a new one has joined at its address.
    Replaced,
    /// The server is running, but its link to the leader is down.
    CutOff,
    /// The link between two running servers is down.
    BrokenLink,
    /// The server's disk has too little space for new data.
    DiskFull,
    /// The server's log disk is not completing writes.
    LogStalled,
    /// The server's data disk is not responding, or a command is stuck.
    StateStalled,
    /// The server lacks entries that were committed seconds ago.
    Behind,
    /// Some links are unreliable: they haven't passed a probe yet, or are persistently late.
    UnprovenLinks,
    /// A membership change is in progress.
    Changing,
    /// A recovered or restored shard is waiting for its other voters, or for `pontoon meet`.
    Recovering,
    /// The server takes several times longer to respond than the others, because of its network or
    /// CPU.
    SlowServer,
    /// The server's log disk is slow.
    SlowDisk,
    /// The server's data disk is several times slower than the other servers' data disks.
    SlowStateDisk,
    /// The round-trip time between two servers is high.
    SlowLink,
    /// The server's metrics are missing, so its other problems are unknown.
    NoSample,
    /// The other members can reach the server, but this client can't.
    Unreachable,
    /// The server restarted after an unclean shutdown.
    Crashed,
    /// Many reads miss the cache and have to wait for the disk.
    LittleMemory,
    /// The server may need more memory than its container or machine has.
    LowMemoryLimit,
    /// The server is starved of CPU time, so its work is scheduled late.
    LittleCpuTime,
    /// Committed writes are waiting a long time to be applied.
    WriteStalls,
    /// One user's writes take most of the apply thread's time, and other users are waiting.
    HeavyUser,
    /// The server's clock disagrees with the other servers' clocks.
    WrongClock,
    /// Commands have found corrupt values.
    CorruptKeys,
    /// The members hold different data.
    Diverged,
    /// The consistency check is overdue or turned off.
    Unchecked,
    /// A write has taken far more time or memory than its budget allows.
    RunawayWrite,
    /// A write takes long because it reads data that isn't in memory.
    ColdWrite,
    /// A cluster limit keeps refusing requests, which may block a job queue.
    OverLimit,
    /// The server keeps refusing requests because it is overloaded.
    Overloaded,
    /// The server's disk will soon be full.
    FillingDisk,
    /// A database is refusing writes because of its size limit.
    DatabaseFull,
    /// A database's stream of expired keys has reached half of the database's size limit.
    ExpiryBacklog,
    /// A database can't record its expired keys.
    UnrecordedExpiry,
    /// A search index is being built, which delays writes.
    Backfill,
    /// A search index lacks documents that can't be indexed.
    IndexingFailures,
    /// A search index was disabled because its records are corrupt.
    CorruptIndex,
    /// The vectors of the search indexes don't all fit into the server's cache.
    SmallVectorCache,
    /// The size limits of the databases add up to more than a third of a server's disk.
    SmallDisk,
    /// The client-facing TLS certificate of a server or a proxy expires soon.
    ExpiringCertificate,
    /// A server or a proxy can't use its changed TLS or password files.
    FailedReload,
    /// A proxy can't write its journal, so a crash would lose popped jobs.
    NoProxyJournal,
    /// The TLS certificate of a proxy, an archiver or another client expires soon.
    ExpiringClientCertificate,
    /// The server's TLS certificate doesn't cover the address that it advertises to clients.
    CertificateMismatch,
    /// The server has become the leader.
    Elected,
    /// Elections are frequent.
    Elections,
    /// The cluster's time is ahead of the servers' clocks.
    TimeAhead,
    /// A split has been blocking writes for several seconds.
    HangingSplit,
    /// The last backup is old, or there is none.
    OldBackup,
    /// A server from before a recovery, a promotion or a restore is running again.
    OldCluster,
    /// A later recovery or restore has replaced the server that answered.
    Superseded,
    /// The archive lacks recent writes.
    LateArchive,
    /// The archive has a gap or a corrupt object.
    ArchiveGap,
    /// An archiver doesn't support the feature level that the servers have or are ready for.
    OutdatedArchiver,
    /// An archiver can't store a base backup.
    FailingBaseBackup,
    /// An archiver can't delete the objects that are older than its retention period.
    FailingRetention,
    /// A standby is not responding, or lacks writes that are more than a few seconds old.
    LateStandby,
    /// A shard has no standby, although other shards do.
    NoStandby,
    /// None of a shard's servers is responding.
    SilentShard,
    /// A shard may have missed a cluster metadata change.
    ShardBehind,
    /// A cause added by a newer version.
    #[serde(other)]
    Unknown,
}

display_as_in_json!(Cause);

impl Problem {
    /// Creates a current, cluster-wide problem.
    pub fn new(cause: Cause, sentence: impl Into<String>, command: impl Into<String>) -> Problem {
        Problem {
            cause,
            server: None,
            peer: None,
            sentence: sentence.into(),
            command: command.into(),
            is_past: false,
        }
    }

    /// Attributes the problem to a server.
    pub fn of(self, server: u64) -> Problem {
        Problem { server: Some(server), ..self }
    }

    /// Sorts current problems first and keeps one problem per cause and server or link.
    pub fn distinct(mut problems: Vec<Problem>) -> Vec<Problem> {
        problems.sort_by_key(|problem| problem.is_past);
        let mut seen = HashSet::new();
        problems.retain(|problem| {
            // Only their sentences tell the causes of a newer version apart.
            let sentence = (problem.cause == Cause::Unknown).then(|| problem.sentence.clone());
            seen.insert((problem.cause, problem.server, problem.peer, sentence))
        });
        problems
    }

    /// Whether the problem is a reason why the verdict isn't healthy.
    pub fn explains_verdict(&self) -> bool {
        use Cause::*;
        !self.is_past
            && matches!(
                self.cause,
                NoLeader
                    | NoQuorum
                    | Superseded
                    | Silent
                    | Replaced
                    | CutOff
                    | BrokenLink
                    | DiskFull
                    | LogStalled
                    | StateStalled
                    | RunawayWrite
                    | ColdWrite
                    | Behind
                    | UnprovenLinks
                    | Changing
                    | Recovering
            )
    }
}
