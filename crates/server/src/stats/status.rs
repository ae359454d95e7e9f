//! The published server status, for `INFO` and `pontoon status`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pontoon_kv::{ClusterTime, Database, ExpiryStream, IndexSummary, Keyspace, acl::User};
use serde::Serialize;

use crate::net::text::escape;

/// The parts of an [`IndexSummary`] that reveal no keys or values.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct IndexStatus {
    pub(crate) database: u8,
    pub(crate) name: String,
    pub(crate) documents: u64,
    pub(crate) bytes: u64,
    #[serde(skip)]
    pub(crate) sketch_bytes: u64,
    pub(crate) failures: u64,
    /// `None` once the backfill is complete.
    pub(crate) backfill_percent: Option<u8>,
    pub(crate) is_corrupt: bool,
    pub(crate) is_blocked: bool,
    /// The keys that the index covers, which determine who may see it.
    #[serde(skip)]
    pub(crate) prefixes: Vec<Bytes>,
}

impl From<IndexSummary> for IndexStatus {
    fn from(index: IndexSummary) -> IndexStatus {
        let IndexSummary { documents, bytes, sketch_bytes, failures, is_corrupt, is_blocked, .. } = index;
        let database = index.database.number();
        let name = escape(&index.name);
        let backfill_percent = index.progress.map(|share| (100.0 * share) as u8);
        let prefixes = index.prefixes;
        IndexStatus {
            database,
            name,
            documents,
            bytes,
            sketch_bytes,
            failures,
            backfill_percent,
            is_corrupt,
            is_blocked,
            prefixes,
        }
    }
}

/// A server's status, as most recently published by its threads.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    /// The Raft role, term and log positions after the last iteration of the core loop.
    pub replica: pontoon_replica::Status,
    /// The other members to which this server had a connection at the last tick.
    pub connected: Vec<pontoon_kv::NodeId>,
    /// The masters of the other shards at the last tick.
    pub masters: pontoon_replica::Masters,
    /// This server's assessment of its own health at the last tick.
    pub condition: pontoon_replica::Condition,
    /// Number of open exactly-once sessions in the replicated state.
    pub sessions: u64,
    /// Size of the state on the disk, in bytes.
    pub state_bytes: u64,
    /// Time at which the core loop must run again. `None`: it hasn't run yet.
    pub core_due: Option<Instant>,
    /// Expired keys that were removed since the server started.
    pub expired_keys: u64,
    /// The cluster time before which every expired key has been removed. `None` until the first
    /// entry is applied.
    pub reaped_until: Option<ClusterTime>,
    /// Expired keys that couldn't be added to their stream since the server started.
    pub unrecorded_keys: u64,
    /// Keys that were evicted since this server started, by database number.
    pub evicted_keys: [u64; Database::COUNT as usize],
    /// The databases that aren't empty, as of up to a second ago.
    pub keyspaces: Arc<[Keyspace]>,
    /// The streams of `dbN-record-expired`, as of up to a second ago.
    pub expiry_streams: Arc<[ExpiryStream]>,
    /// The search indexes, as of up to a second ago.
    pub indexes: Arc<[IndexStatus]>,
    /// Steps spent on log entries since the server started, in the unit of `write-steps-max`.
    pub write_steps: u64,
    /// Memory used by the apply thread's Lua interpreter, in bytes.
    pub interpreter_bytes: usize,
    /// Whether the current write is far beyond its time or memory budget.
    pub has_runaway_write: bool,
    /// Whether the current write is long because it is reading data that isn't in memory.
    pub has_cold_write: bool,
    /// Whether clients can connect.
    pub accepts_clients: bool,
    /// Whether the server will stop soon. Until then, it works as usual.
    pub is_draining: bool,
}

impl Status {
    /// The search indexes that a user may see.
    pub(crate) fn indexes_of(&self, user: &User) -> Vec<IndexStatus> {
        let is_visible = |index: &&IndexStatus| {
            let database = Database::all().find(|database| database.number() == index.database);
            database.is_some_and(|database| user.may_see_index(database, &index.prefixes))
        };
        self.indexes.iter().filter(is_visible).cloned().collect()
    }

    /// Delay of the core loop, or `None` if the loop hasn't run yet. A delay of several seconds
    /// means that this server has a bug or gets no CPU time.
    pub fn core_delay(&self) -> Option<Duration> {
        self.core_due.map(|due| due.elapsed())
    }
}
