//! The doctor's findings.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};

use crate::{Health, Member};

/// The reply to `PONTOON DOCTOR`, and the output of `pontoon doctor --json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnosis {
    /// The cluster's id. `None`: the server hasn't applied the cluster's first entries.
    pub cluster_id: Option<String>,
    /// The server that has made the diagnosis. In a merged one, the source of `health`.
    pub server: u64,
    /// Length of the examined history, at most 15 minutes.
    pub seconds: u64,
    /// The leader's verdict. Unless it's healthy, a current problem explains it.
    pub health: Health,
    /// All members of the shard, so that a client can ask the others, too.
    pub members: Vec<Member>,
    /// The current problems, and then the past ones.
    pub problems: Vec<Problem>,
}

/// A problem, with a command that helps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The kind of problem.
    pub cause: Cause,
    /// The id of the server to look at. `None`: the problem concerns the whole cluster.
    pub server: Option<u64>,
    /// For a problem of a link: the id of the server at its other end.
    pub peer: Option<u64>,
    /// A description for people, with advice.
    pub sentence: String,
    /// A shell command. Words in capitals are placeholders.
    pub command: String,
    /// Whether the problem was seen in the last 15 minutes, but not lately.
    pub is_past: bool,
}

/// The kind of a [`Problem`]. `docs/operations/slow.md` has the rule and the remedy for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// No leader answers.
    NoLeader,
    /// The leader's entries reach no majority.
    NoQuorum,
    /// No other member hears the server.
    Silent,
    /// The server is gone, and a new one has joined at its address.
    Replaced,
    /// The server runs, but its link with the leader fails.
    CutOff,
    /// The link between two servers that run fails.
    BrokenLink,
    /// The server's disk has too little space for new data.
    DiskFull,
    /// The disk with the server's log finishes no write.
    LogStalled,
    /// The disk with the server's data hangs, or a command doesn't end.
    StateStalled,
    /// The server lacks entries that were committed seconds ago.
    Behind,
    /// The shard can't count on some links: they haven't passed a probe yet, or keep being late.
    UnprovenLinks,
    /// A change of the members isn't complete.
    Changing,
    /// The server answers several times later than the others: its network or its CPU is slow.
    SlowServer,
    /// The disk with the server's log is slow.
    SlowDisk,
    /// The disk with the server's data is several times slower than those of the others.
    SlowStateDisk,
    /// A round trip between two servers takes long.
    SlowLink,
    /// The server's metrics are missing, so its other problems are unknown.
    NoSample,
    /// The server works for the other members, but doesn't answer this client.
    Unreachable,
    /// The server has started after a run without an orderly stop.
    Crashed,
    /// Many reads wait for the server's disk.
    LittleMemory,
    /// The server may need more memory than its container or machine has.
    LowMemoryLimit,
    /// The server's work starts late.
    LittleCpuTime,
    /// Committed writes wait long to be applied.
    WriteStalls,
    /// The server's clock differs from those of the others.
    WrongClock,
    /// Commands have found corrupt values.
    CorruptKeys,
    /// A cluster limit keeps refusing requests, which may block a job queue.
    OverLimit,
    /// The server's disk will soon be full.
    FillingDisk,
    /// The server's certificate for clients expires soon.
    ExpiringCertificate,
    /// The server has become the leader.
    Elected,
    /// Elections are frequent.
    Elections,
    /// The cluster's time is ahead of the servers' clocks.
    TimeAhead,
    /// A split has held writes for seconds.
    HangingSplit,
    /// The last backup is old, or there is none.
    OldBackup,
    /// The archive lacks recent writes.
    LateArchive,
    /// The archive has a gap or a corrupt object.
    ArchiveGap,
    /// No server of a shard answers.
    SilentShard,
    /// A shard may lack a change of the users, functions or settings.
    ShardBehind,
    /// A cause that only a later version knows.
    #[serde(other)]
    Unknown,
}

display_as_in_json!(Cause);

impl Problem {
    /// Creates a current problem of the whole cluster.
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

    /// Puts the current problems first, and keeps one for each cause at each server or link.
    pub fn distinct(mut problems: Vec<Problem>) -> Vec<Problem> {
        problems.sort_by_key(|problem| problem.is_past);
        let mut seen = HashSet::new();
        problems.retain(|problem| seen.insert((problem.cause, problem.server, problem.peer)));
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
                    | Silent
                    | Replaced
                    | CutOff
                    | BrokenLink
                    | DiskFull
                    | LogStalled
                    | StateStalled
                    | Behind
                    | UnprovenLinks
                    | Changing
            )
    }
}
