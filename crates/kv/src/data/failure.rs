//! The ways in which a command can end early.

use crate::{CommandError, StoreError};

/// Reason why a command's function ended early.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// A deterministic error. The command's changes are undone, and the error becomes the reply.
    /// An exceeded limit also undoes any enclosing script or transaction.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// The state can't be read. Corruption inside a value becomes the command's reply, and its
    /// changes are undone. Any other error ends the read, or stops the replica.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A read found a key or field that has expired by this server's clock but not yet by the log's
    /// clock. The read must be repeated after a new log entry.
    #[error("a log entry must decide whether a key has expired")]
    Undecided,
    /// A key belongs to another shard or to a second slot. The whole request is undone, including
    /// any enclosing script or transaction.
    #[error("the request spans several slots or uses another shard's slot")]
    WrongSlot,
}
