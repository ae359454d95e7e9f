//! The error type for calls.

/// Why a call failed. The variant tells you whether the call may have taken effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClerkError {
    /// The call was not executed and never will be, so it is safe to retry.
    #[error("not executed: {reason}")]
    NotExecuted {
        /// The last error.
        reason: String,
    },
    /// The call may have been executed, or may still be, but at most once. Calling again creates a
    /// new request, which could apply the change a second time.
    #[error("the request may have been executed: {reason}")]
    Unknown {
        /// The last error.
        reason: String,
    },
    /// The call was refused or its command failed. Nothing was changed.
    #[error("rejected: {0}")]
    Rejected(
        /// The server's error, such as `ERR string exceeds maximum allowed size`.
        String,
    ),
    /// A script returned an error. The script ran at most once and, as in Redis, any writes it made
    /// before the error are kept. This variant also covers errors such as `NOSCRIPT`, because a
    /// script can return any text, so the text can't prove that nothing was written.
    #[error("the script failed, and any writes it made before the error were kept: {0}")]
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
