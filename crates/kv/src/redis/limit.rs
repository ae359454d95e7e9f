//! The cluster settings that can refuse a request.

/// A limit that refuses a request again on every retry, until an operator raises its
/// [setting](crate::Setting::of_limit).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    KeyBytes,
    ValueBytes,
    ReplyBytes,
    WriteSteps,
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
