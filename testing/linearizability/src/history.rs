//! Histories: the checker's input.

use bytes::Bytes;

/// A client's request to one key. A history is a slice of these, in any order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// The client's number, for reports. Operations of one client may overlap.
    pub client: u64,
    /// The key. Operations on different keys don't affect one another.
    pub key: Bytes,
    /// Time of the call. Any increasing number will do, since times are only compared.
    pub call: u64,
    pub action: Action,
    pub outcome: Outcome,
}

/// A request to one key. Every key is absent at first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Reads the value. Its response is [`Response::Value`].
    Get,
    /// Replaces the value.
    Put(Bytes),
    /// Adds bytes to the end of the value. An absent key counts as empty. The response may be
    /// [`Response::Length`].
    Append(Bytes),
    /// Removes the key. The response may be [`Response::Removed`].
    Delete,
    /// Sets the value if the key is absent. The response may be [`Response::Added`].
    PutNew(Bytes),
    /// Removes the key if it has this value. The response may be [`Response::Removed`].
    DeleteIf(Bytes),
}

impl Action {
    /// The written bytes, if any.
    pub fn written(&self) -> Option<&Bytes> {
        match self {
            Action::Put(value) | Action::Append(value) | Action::PutNew(value) => Some(value),
            Action::Get | Action::Delete | Action::DeleteIf(_) => None,
        }
    }
}

/// The result of an operation, as its client saw it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Returned {
        /// Time of the return, not before the call.
        at: u64,
        response: Response,
    },
    /// The operation may take effect at any time after its call, or never.
    Unknown,
    /// The operation never took effect. No read may show its bytes.
    NotExecuted,
}

/// A server's answer. An answer that doesn't fit the action, such as a length for a `Get`, is a
/// violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// A write took effect.
    Done,
    /// The value, or `None` for an absent key.
    Value(Option<Bytes>),
    /// The value's length in bytes after an append.
    Length(u64),
    /// Whether a delete found the key.
    Removed(bool),
    /// Whether the key was absent, and has the new value now.
    Added(bool),
}
