//! The table of feature levels: one constant per level, which names everything that sets it apart.
//!
//! Code asks for a behavior, as in `call.rules().nested_json`, and never compares levels. Each level
//! is the decoder for the logs that were written at that level, so a frozen row never changes and
//! is never removed. A new field gets the old behavior in [`LEVEL_1`], which later rows inherit.

use pontoon_lua::Metering;

/// The rules of each level, starting with level 1.
pub(super) const LEVELS: &[Rules] = &[LEVEL_1, LEVEL_2, LEVEL_3, LEVEL_4, LEVEL_5];

const LEVEL_1: Rules = Rules {
    release: "0.1.0",
    revision: None,
    is_frozen: true,
    prices: Prices {
        hashed_bytes_per_step: 4096,
        charges_chunk_lookups: false,
        charges_floats: false,
        charges_repaired_text: false,
        compiles_once_per_request: false,
        accesses_parts_of_strings: false,
        merges_sets: false,
        skips_idle_consumers: false,
        compares_whole_leaves: false,
    },
    metering: Metering::Loose,
    limits_undo_requests: false,
    checks_stored_sizes: false,
    counts_unevictable_bytes: false,
    step_limits: false,
    requeues_non_blocking_pops: false,
    inlines_sole_replies: false,
    consistency_check: false,
    database_users: false,
    nested_json: false,
    redis_8_10: false,
    lists_modules: false,
    search: false,
    bloom_filters: false,
    empty_categories: false,
    records_overdue_keys: false,
    reserves_expiry_stream: false,
    paced_expiry: false,
    enforces_index_limits: false,
    scorers: false,
    rereads_all_pending: false,
    honors_large_counts: false,
    database_imports: false,
    zeroes_undefined_products: false,
    reports_missing_entries: false,
    bounds_entries_read: false,
    checks_geohashes: false,
    claim_drops_deleted: false,
    records_generations: false,
    avoids_loading_code: false,
    new_indexes_are_complete: false,
    prunes_inherited_sessions: false,
    follower_commit: false,
    records_users: false,
};

const LEVEL_2: Rules = Rules {
    release: "0.2.0",
    revision: Some(4),
    prices: Prices {
        hashed_bytes_per_step: 1024,
        charges_chunk_lookups: true,
        charges_floats: true,
        charges_repaired_text: true,
        compiles_once_per_request: true,
        accesses_parts_of_strings: true,
        merges_sets: true,
        skips_idle_consumers: true,
        compares_whole_leaves: true,
    },
    metering: Metering::Strict,
    limits_undo_requests: true,
    checks_stored_sizes: true,
    counts_unevictable_bytes: true,
    step_limits: true,
    consistency_check: true,
    database_users: true,
    nested_json: true,
    redis_8_10: true,
    lists_modules: true,
    search: true,
    ..LEVEL_1
};

const LEVEL_3: Rules = Rules { release: "0.3.0", revision: Some(1), bloom_filters: true, ..LEVEL_2 };

const LEVEL_4: Rules = Rules {
    release: "0.3.0",
    revision: Some(2),
    empty_categories: true,
    records_overdue_keys: true,
    reserves_expiry_stream: true,
    paced_expiry: true,
    enforces_index_limits: true,
    scorers: true,
    rereads_all_pending: true,
    honors_large_counts: true,
    database_imports: true,
    requeues_non_blocking_pops: true,
    inlines_sole_replies: true,
    ..LEVEL_3
};

const LEVEL_5: Rules = Rules {
    release: "0.4.0",
    revision: Some(3),
    is_frozen: false,
    zeroes_undefined_products: true,
    reports_missing_entries: true,
    bounds_entries_read: true,
    checks_geohashes: true,
    claim_drops_deleted: true,
    records_generations: true,
    avoids_loading_code: true,
    new_indexes_are_complete: true,
    prunes_inherited_sessions: true,
    follower_commit: true,
    records_users: true,
    ..LEVEL_4
};

/// How a cluster behaves at one feature level.
///
/// Commands and settings aren't listed here, because each names the level that introduced it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    /// The first version of Pontoon that supports the level.
    pub release: &'static str,
    /// The level's entry in [`Revisions`](super::Revisions). Level 1 has none.
    pub revision: Option<u32>,
    /// Whether the level can no longer change, and must have a recorded log and samples.
    pub is_frozen: bool,
    /// What work costs.
    pub prices: Prices,
    /// How the Lua interpreter charges a script.
    pub metering: Metering,
    /// Whether a command that exceeds a limit also undoes the script or transaction around it.
    pub limits_undo_requests: bool,
    /// Whether the size limits apply to the keys and records that a write actually stores, rather
    /// than only to its arguments. Other commands may then name longer keys, to delete them.
    pub checks_stored_sizes: bool,
    /// Whether a database counts the bytes of its keys without a TTL, and is full once those alone
    /// reach the limit of a `volatile` policy.
    pub counts_unevictable_bytes: bool,
    /// Whether a server may throttle costly writes by giving their proposals a step limit.
    pub step_limits: bool,
    /// Whether a proxy's session remembers where a pop such as `LPOP` took its elements from, so
    /// that a requeue can put them back.
    pub requeues_non_blocking_pops: bool,
    /// Whether a session's only unacknowledged reply stays in the session's record up to 1 KiB.
    pub inlines_sole_replies: bool,
    /// Whether the members compare their states in the background.
    pub consistency_check: bool,
    /// Whether ACL rules can restrict a user to some databases.
    pub database_users: bool,
    /// Whether JSON documents are split at any depth, rather than only at the root.
    pub nested_json: bool,
    /// Whether `XREAD` and `XREADGROUP` accept `MAXCOUNT` and `MAXSIZE`, and `RESTORE` reads a
    /// payload according to its RDB version.
    pub redis_8_10: bool,
    /// Whether `MODULE LIST`, `HELLO` and `INFO` report modules.
    pub lists_modules: bool,
    /// Whether search indexes and the `@search` ACL category exist.
    pub search: bool,
    /// Whether Bloom filters and the `@bloom` ACL category exist.
    pub bloom_filters: bool,
    /// Whether ACL rules can name the categories of the Redis types that Pontoon lacks.
    pub empty_categories: bool,
    /// Whether `dbN-record-expired` also records a key that is given a Unix time in the past.
    pub records_overdue_keys: bool,
    /// Whether `__expired__` can only be a stream while its database has `dbN-record-expired`.
    pub reserves_expiry_stream: bool,
    /// Whether the leader can choose how many expired keys an entry removes.
    pub paced_expiry: bool,
    /// Whether a write is refused if it takes a document past a limit of an index, and a schema if
    /// a path may select several vectors. Otherwise, such documents are left out of the index.
    pub enforces_index_limits: bool,
    /// Whether `SCORER` selects a query's formula. Otherwise, every name means `BM25STD`.
    pub scorers: bool,
    /// Whether `XREADGROUP` with an id fails if it can't return all requested pending entries.
    pub rereads_all_pending: bool,
    /// Whether a `COUNT` lets `XREADGROUP` deliver as many new entries as its budget allows, rather
    /// than a fixed number that is divided among the streams.
    pub honors_large_counts: bool,
    /// Whether an import can be confined to some databases, while clients use the others.
    pub database_imports: bool,
    /// Whether zero times infinity counts as 0 in every set of an intersection, rather than only in
    /// the smallest.
    pub zeroes_undefined_products: bool,
    /// Whether `XDELEX` and `XACKDEL` with `ACKED` call an entry needed only if it exists.
    pub reports_missing_entries: bool,
    /// Whether a consumer group never counts more entries as read than were added to its stream.
    pub bounds_entries_read: bool,
    /// Whether a member has no position if its score is out of the range of a geohash.
    pub checks_geohashes: bool,
    /// Whether `XREADGROUP` with `CLAIM` removes the deleted entries that it finds pending.
    pub claim_drops_deleted: bool,
    /// Whether the record of another shard has that shard's generation, and is never replaced with
    /// an older record.
    pub records_generations: bool,
    /// Whether imports and lagging indexes have error codes of their own, instead of `LOADING`.
    pub avoids_loading_code: bool,
    /// Whether a new index refuses queries while one of its documents is too large to index.
    pub new_indexes_are_complete: bool,
    /// Whether a new shard closes the sessions that it doesn't need, and exempts the others from
    /// `sessions-max`.
    pub prunes_inherited_sessions: bool,
    /// Whether a leader announces its synced entries, so that a follower can commit by itself.
    pub follower_commit: bool,
    /// Whether a log entry names the users of its writes that have no id.
    pub records_users: bool,
}

/// The work that a write does and pays for. Steps decide whether a write exceeds its budget, so
/// even an optimization needs an entry here if it changes their number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prices {
    /// Bytes of a key or member that are hashed for one step. On a CPU without SHA instructions,
    /// SHA-256 takes about 6 µs for 1 KiB.
    pub hashed_bytes_per_step: usize,
    /// Whether reading a long string pays for looking up its chunks, and for copying them.
    pub charges_chunk_lookups: bool,
    /// Whether parsing a floating-point number is charged.
    pub charges_floats: bool,
    /// Whether a script pays for the memory that replaces invalid UTF-8 in its reply.
    pub charges_repaired_text: bool,
    /// Whether a request that runs a large script several times pays for compiling it only once.
    pub compiles_once_per_request: bool,
    /// Whether bitmap and HyperLogLog commands read and write only the parts that they need.
    pub accesses_parts_of_strings: bool,
    /// Whether sets in hash order are merged, instead of looking up each member.
    pub merges_sets: bool,
    /// Whether the summary of `XPENDING` visits only the consumers that have pending entries.
    pub skips_idle_consumers: bool,
    /// Whether a search in a list pays per leaf, rather than per value.
    pub compares_whole_leaves: bool,
}

impl Prices {
    /// The prices of the newest level, which apply outside the log, where no replica has to agree.
    pub const NEWEST: &'static Prices = &LEVELS[LEVELS.len() - 1].prices;
}
