//! The resource limits that Redis doesn't have.
//!
//! No application expects them halfway through a transaction or script, so from feature level 2 on,
//! exceeding one undoes the whole request. `tests/rollbacks.rs` must have a case for each variant.

/// A limit that keeps refusing a request, however often it is retried, until an operator raises its
/// [setting](crate::Setting::of_limit).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// The key length limit, `key-bytes-max`.
    KeyBytes,
    /// The value length limit, `value-bytes-max`.
    ValueBytes,
    /// The reply size limit, `reply-bytes-max`.
    ReplyBytes,
    /// The per-write time budget, `write-steps-max`.
    WriteSteps,
    /// The per-write memory budget, `write-memory-max`.
    WriteMemory,
}

impl Limit {
    /// All limits, in the order of their discriminants.
    pub const ALL: [Limit; 5] =
        [Limit::KeyBytes, Limit::ValueBytes, Limit::ReplyBytes, Limit::WriteSteps, Limit::WriteMemory];

    /// The name of the limit's setting.
    pub fn name(self) -> &'static str {
        match self {
            Limit::KeyBytes => "key-bytes-max",
            Limit::ValueBytes => "value-bytes-max",
            Limit::ReplyBytes => "reply-bytes-max",
            Limit::WriteSteps => "write-steps-max",
            Limit::WriteMemory => "write-memory-max",
        }
    }
}

/// A resource limit that has no setting. `docs/limits.md` lists the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FixedLimit {
    /// The size of a record, which must fit into a block of a snapshot.
    RecordBytes,
    /// The revisions and value ids of one log entry.
    Changes,
    /// The length of a channel's name.
    ChannelBytes,
    /// The length of a glob pattern.
    PatternBytes,
    /// The comparisons of a glob pattern.
    PatternWork,
    /// The comparisons of a script's keys with its user's patterns.
    PermissionWork,
    /// The number of keys that `SWAPDB` moves.
    SwappedKeys,
    /// The product of the lengths that `LCS` compares.
    LcsCells,
    /// The size of a cached script.
    ScriptBytes,
    /// The memory for compiling a script or loading a library.
    LoadingMemory,
    /// The recursion depth of a Lua pattern.
    LuaPattern,
    /// The size of a library.
    LibraryBytes,
    /// The number of functions.
    Functions,
    /// The total size of the libraries in a sharded cluster.
    SharedLibraryBytes,
    /// The nesting of a JSON document.
    JsonDepth,
    /// The length and nesting of a JSON path.
    JsonPath,
    /// The compiled size of a regular expression in a JSON path.
    JsonRegex,
    /// The nesting of the reply to `JSON.RESP`.
    ReplyDepth,
    /// The length of an index's name or alias.
    IndexNameBytes,
    /// The number and total size of a shard's index definitions.
    Indexes,
    /// The text, terms and vectors that an index can hold of one document.
    IndexedContent,
    /// The size and complexity of a schema or a query.
    SearchRequest,
    /// The data that a query examines ahead of an index's background work.
    IndexBacklog,
    /// The size, layers and hashes of a Bloom filter.
    BloomFilter,
}
