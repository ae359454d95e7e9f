//! A member's configuration, and the state that it restores from disk at startup.

use pontoon_kv::{Addresses, Applied, DirectoryId, Entry, GroupId, Index, Levels, Limits, NodeId, Term};

use crate::HardState;

/// The default of [`Config::check_range_bytes`], which takes a few tens of milliseconds to hash.
pub(crate) const CHECK_RANGE_BYTES: u64 = 16 << 20;

/// A member's configuration. Unless noted, times are in ticks and sizes are in bytes.
#[derive(Debug, Clone)]
pub struct Config {
    /// The Raft group that this member belongs to.
    pub group: GroupId,
    /// This member's id, which is unique within the group and never 0.
    pub node: NodeId,
    /// The id of this server's data directory, for its member record.
    pub directory: DirectoryId,
    /// The peer and client addresses to announce in the member record.
    pub addresses: Addresses,
    /// The feature levels that this server's binary supports.
    pub levels: Levels,
    /// The seed for election timeouts and ids. Keep it secret, and use a new seed at every start.
    pub seed: u64,
    /// The time between two ticks, in milliseconds.
    pub tick_ms: u64,
    /// A busy leader's heartbeat interval, which must be shorter than `election_ticks`.
    pub heartbeat_ticks: u32,
    /// The minimum election timeout. Actual timeouts are random, up to twice as long.
    pub election_ticks: u32,
    /// The time between two checks of the member records (see [`reconciler`](crate::reconciler)).
    pub member_check_ticks: u64,
    /// The longest time that a request waits for its answer.
    pub request_timeout_ticks: u64,
    /// The initial cluster settings, used only if this member becomes a new cluster's first leader.
    /// The effective settings are part of the replicated state.
    pub limits: Limits,
    /// Maximum number of requests that wait for an answer.
    pub waiting_max: usize,
    /// Maximum total size of the requests that wait for an answer.
    pub waiting_bytes_max: u64,
    /// Maximum size of the entries in one message to a follower. A larger entry is sent alone.
    pub append_bytes_max: u64,
    /// Maximum number of unacknowledged appends to a follower. The send queue for a member should
    /// have room for all of them, because lost appends cost time.
    pub append_inflight_max: usize,
    /// Once a log entry has this size, no more proposals are added to it.
    pub payload_bytes_max: usize,
    /// Maximum size of a leader's uncommitted entries, and of the entries that its disk hasn't
    /// written. At either limit, new proposals wait.
    pub uncommitted_bytes_max: u64,
    /// Maximum size of the entries that a follower's disk hasn't written. Above this size, the
    /// follower drops appends, and the leader sends them again.
    pub unwritten_bytes_max: u64,
    /// The size limit of the log (`maxraftstate` in the MIT lab). A log above the limit is trimmed
    /// to half the limit. While a follower needs older entries, a leader's log may grow to four
    /// times the limit. `None`: the log is never trimmed.
    pub log_bytes_max: Option<u64>,
    /// Maximum size of the newest log entries in memory. Entries that aren't applied and durable
    /// yet stay in memory even above this size.
    pub window_bytes_max: u64,
    /// While nobody is waiting for them, a follower collects committed entries up to this size, or
    /// until the next tick. This bounds the work in front of its first client's read.
    pub apply_batch_bytes_max: u64,
    /// For this long after a client's request, a follower applies each entry at once. It's
    /// short, so that an occasional request, such as a monitor's, doesn't turn batching off.
    pub eager_apply_ticks: u64,
    /// The size of the key range in one round of the [consistency check](pontoon_kv::consistency).
    pub check_range_bytes: u64,
    /// Microseconds of cooldown, with a lower step limit, per step of a sender's failed write.
    pub cooldown_factor: u64,
}

impl Config {
    /// Default settings: ticks of 25 ms, a heartbeat every 50 ms, an election after 400 to 800 ms.
    pub fn new(group: GroupId, node: NodeId, seed: u64) -> Config {
        Config {
            group,
            node,
            directory: DirectoryId::default(),
            addresses: Addresses::default(),
            levels: Levels::KNOWN,
            seed,
            tick_ms: 25,
            heartbeat_ticks: 2,
            election_ticks: 16,
            member_check_ticks: 40,
            request_timeout_ticks: 200,
            limits: Limits::default(),
            waiting_max: 65_536,
            waiting_bytes_max: 256 << 20,
            append_bytes_max: 1 << 20,
            append_inflight_max: 32,
            payload_bytes_max: 256 << 10,
            uncommitted_bytes_max: 256 << 20,
            unwritten_bytes_max: 64 << 20,
            log_bytes_max: Some(128 << 20),
            window_bytes_max: 8 << 20,
            apply_batch_bytes_max: 256 << 10,
            eager_apply_ticks: 80,
            check_range_bytes: CHECK_RANGE_BYTES,
            cooldown_factor: 32,
        }
    }
}

/// The contents of a member's disk when it starts.
#[derive(Debug, Clone, Default)]
pub struct Restored {
    /// The term, vote and commit index that were last stored.
    pub hard_state: HardState,
    /// The log position and membership that the state machine has reached.
    pub applied: Applied,
    /// The last entry whose effects are durable in the state. This equals `applied.index` until
    /// [`Restored::replay_split`] applies further entries.
    pub durable: Index,
    /// The last trimmed entry. `entries` begin right after it.
    pub trimmed: (Index, Term),
    /// All entries in the log, in order and without gaps.
    pub entries: Vec<Entry>,
}
