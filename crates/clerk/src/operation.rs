//! Operations as commands, and the meaning of their replies.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_resp::Value;

use crate::{ClerkError, machine::Request};

/// An operation of a [batch](crate::Clerk::batch).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Put {
        key: Bytes,
        value: Bytes,
    },
    /// Appends to the key's value. A missing key counts as empty.
    Append {
        key: Bytes,
        value: Bytes,
    },
    Get {
        key: Bytes,
    },
    Delete {
        key: Bytes,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperationReply {
    Put,
    /// The value was extended to this length in bytes.
    Appended(u64),
    /// The key's value. `None`: there is no such key.
    Value(Option<Bytes>),
    /// Whether the key existed.
    Deleted(bool),
    /// The server rejected the operation, which changed nothing. The other operations of the batch
    /// were executed.
    Rejected(String),
}

/// Maximum size of a value that is copied out of the read buffer. Without the copy, a small value
/// would keep the whole buffer in memory.
const COPIED_BYTES_MAX: usize = 4096;

impl Operation {
    fn words(&self) -> Vec<Bytes> {
        let word = Bytes::from_static;
        match self {
            Operation::Put { key, value } => vec![word(b"SET"), key.clone(), value.clone()],
            Operation::Append { key, value } => vec![word(b"APPEND"), key.clone(), value.clone()],
            Operation::Get { key } => vec![word(b"GET"), key.clone()],
            Operation::Delete { key } => vec![word(b"DEL"), key.clone()],
        }
    }

    fn is_read(&self) -> bool {
        matches!(self, Operation::Get { .. })
    }

    pub(crate) fn request(&self) -> Request {
        request(self.is_read(), self.words().into())
    }

    pub(crate) fn reply(&self, value: Value) -> Result<OperationReply, ClerkError> {
        match (self, value) {
            (_, Value::Error(error)) => Ok(OperationReply::Rejected(error.into_owned())),
            (Operation::Put { .. }, Value::Simple(ok)) if ok == "OK" => Ok(OperationReply::Put),
            (Operation::Append { .. }, Value::Integer(length)) if length >= 0 => {
                Ok(OperationReply::Appended(length.cast_unsigned()))
            }
            (Operation::Get { .. }, Value::Null) => Ok(OperationReply::Value(None)),
            (Operation::Get { .. }, Value::Bulk(value)) => {
                Ok(OperationReply::Value(Some(without_buffer(value))))
            }
            (Operation::Delete { .. }, Value::Integer(count @ (0 | 1))) => {
                Ok(OperationReply::Deleted(count == 1))
            }
            (_, other) => Err(unexpected_reply(&other)),
        }
    }
}

/// Encodes `BATCH <operations> <words of the first> <word>... <words of the next> ...`.
pub(crate) fn batch_request(operations: &[Operation]) -> Request {
    let number = |number: usize| Bytes::from(number.to_string());
    let mut words = vec![Bytes::from_static(b"BATCH"), number(operations.len())];
    for operation in operations {
        let own = operation.words();
        words.push(number(own.len()));
        words.extend(own);
    }
    request(operations.iter().all(Operation::is_read), words.into())
}

pub(crate) fn batch_replies(
    operations: &[Operation],
    value: Value,
) -> Result<Vec<OperationReply>, ClerkError> {
    match value {
        Value::Array(values) if values.len() == operations.len() => {
            operations.iter().zip(values).map(|(operation, value)| operation.reply(value)).collect()
        }
        other => Err(unexpected_reply(&other)),
    }
}

fn request(is_read: bool, words: Arc<[Bytes]>) -> Request {
    if is_read { Request::Read(words) } else { Request::Write(words) }
}

fn without_buffer(value: Bytes) -> Bytes {
    if value.len() <= COPIED_BYTES_MAX { Bytes::copy_from_slice(&value) } else { value }
}

/// The error for a reply that no Pontoon server gives to this request. The request may have been
/// executed.
pub(crate) fn unexpected_reply(value: &Value) -> ClerkError {
    let kind = match value {
        Value::Simple(_) => "a status",
        Value::Error(_) => "an error",
        Value::Integer(_) => "an integer",
        Value::Bulk(_) => "a string",
        Value::Null | Value::NullArray => "nil",
        Value::Array(_) => "an array",
        _ => "a reply",
    };
    ClerkError::Unknown { reason: format!("the server replied with {kind} that does not fit the request") }
}
