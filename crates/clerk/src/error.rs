//! Errors of calls.

/// The reason why a call has no result. Each kind says whether the call may have had an effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClerkError {
    /// The call was not executed, and never will be. You can call again.
    #[error("not executed: {reason}")]
    NotExecuted {
        /// The last error.
        reason: String,
    },
    /// The call may have been executed, or may be executed later, but not more than once. A new
    /// call is another request, so its effect may come on top.
    #[error("unknown whether it was executed: {reason}")]
    Unknown {
        /// The last error.
        reason: String,
    },
    /// The servers refuse the call, or its command has failed. It changed nothing.
    #[error("rejected: {0}")]
    Rejected(
        /// The server's error, such as `ERR string exceeds maximum allowed size`.
        String,
    ),
    /// A script ended with an error. It ran at most once, and as in Redis, its writes before the
    /// error stay. Errors such as `NOSCRIPT` are of this kind, too: a script can return any text,
    /// so the text alone doesn't prove that it wrote nothing.
    #[error("the script failed, and keeps any writes before the error: {0}")]
    ScriptFailed(
        /// The script's error, such as `SOLDOUT no seat is left`.
        String,
    ),
}

impl ClerkError {
    /// Whether the call may have had an effect.
    pub fn may_have_happened(&self) -> bool {
        matches!(self, ClerkError::Unknown { .. } | ClerkError::ScriptFailed(_))
    }
}
