//! The cluster settings that can refuse a request.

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
