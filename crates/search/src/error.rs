//! The errors of schemas, documents and queries.

use std::fmt::Display;

/// A result whose error defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why an operation had no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request is invalid. The text is the complete error reply. Most have no `ERR` prefix,
    /// because libraries compare them with the replies of Redis.
    #[error("{0}")]
    Invalid(String),
    /// The request exceeds a limit that Redis doesn't have. The text is the complete error reply.
    #[error("{0}")]
    OverLimit(String),
    /// A document can't be indexed for this reason. The write that stores it still succeeds.
    #[error("{0}")]
    Unindexable(String),
    /// A valid document exceeds a limit of the index that Redis doesn't have.
    #[error("{0}")]
    TooLarge(String),
    /// A stored row can't be decoded.
    #[error("an index record is corrupt")]
    Corrupt,
    /// The caller's [`Meter`](crate::Meter) or index failed, and has kept the reason.
    #[error("the operation was interrupted")]
    Interrupted,
}

impl Error {
    /// Creates an [`Error::Invalid`].
    pub fn invalid(reply: impl Into<String>) -> Error {
        Error::Invalid(reply.into())
    }

    /// Refuses a feature by name.
    pub fn unsupported(feature: impl Display) -> Error {
        Error::Invalid(format!("ERR {feature} is not supported by Pontoon"))
    }
}

/// Prepares a client's input for a message: its first 128 bytes, without control characters.
pub fn printable(input: &[u8]) -> String {
    String::from_utf8_lossy(&input[..input.len().min(128)]).replace(|c: char| c.is_ascii_control(), " ")
}
