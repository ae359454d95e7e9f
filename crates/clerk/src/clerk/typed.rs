//! Typed wrappers for common commands. Use [`Clerk::call`] for all others.

use std::time::Duration;

use bytes::Bytes;
use pontoon_resp::Reply;

use super::{Clerk, unexpected_reply};
use crate::{ClerkError, command::copies};

/// Maximum size of a value that is copied out of the read buffer. Without the copy, a small value
/// would keep the whole buffer in memory.
const COPIED_BYTES_MAX: usize = 4096;

impl Clerk {
    /// Sets the key's value and clears its expiry (`SET`).
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the key or value exceeds the cluster's size limit.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), ClerkError> {
        match self.execute(vec!["SET".into(), key.into(), value.into()]).await? {
            Reply::Ok => Ok(()),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Appends to the key's value and returns the new length in bytes (`APPEND`). A missing key is
    /// treated as empty.
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the value isn't a string or would grow too large.
    pub async fn append(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<u64, ClerkError> {
        unsigned(self.execute(vec!["APPEND".into(), key.into(), value.into()]).await?)
    }

    /// Returns the key's value, or `None` if it doesn't exist (`GET`). The read is linearizable.
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the value isn't a string.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClerkError> {
        optional(self.execute(vec!["GET".into(), key.into()]).await?)
    }

    /// Deletes the key and returns whether it existed (`DEL`).
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`] if the call fails.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, ClerkError> {
        truth(self.execute(vec!["DEL".into(), key.into()]).await?)
    }

    /// Sets the key's time to live and returns whether the key exists (`PEXPIRE`). The duration is
    /// rounded up to whole milliseconds, and zero deletes the key.
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the duration is out of range.
    pub async fn expire(&self, key: impl Into<Bytes>, after: Duration) -> Result<bool, ClerkError> {
        let after_ms = after.as_nanos().div_ceil(1_000_000).to_string();
        truth(self.execute(vec!["PEXPIRE".into(), key.into(), after_ms.into()]).await?)
    }

    /// Adds `delta` to the key's value and returns the result (`INCRBY`). A missing key is treated
    /// as 0.
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the value isn't an integer or would overflow.
    pub async fn incr_by(&self, key: impl Into<Bytes>, delta: i64) -> Result<i64, ClerkError> {
        match self.execute(vec!["INCRBY".into(), key.into(), delta.to_string().into()]).await? {
            Reply::Integer(sum) => Ok(sum),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Adds an element to the front of a list, and returns the list's length (`LPUSH`).
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the value isn't a list.
    pub async fn lpush(&self, key: impl Into<Bytes>, element: impl Into<Bytes>) -> Result<u64, ClerkError> {
        unsigned(self.execute(vec!["LPUSH".into(), key.into(), element.into()]).await?)
    }

    /// Adds an element to the back of a list, and returns the list's length (`RPUSH`).
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the value isn't a list.
    pub async fn rpush(&self, key: impl Into<Bytes>, element: impl Into<Bytes>) -> Result<u64, ClerkError> {
        unsigned(self.execute(vec!["RPUSH".into(), key.into(), element.into()]).await?)
    }

    /// Removes and returns the first element of a list (`LPOP`), or `None` if the list is empty.
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the value isn't a list.
    pub async fn lpop(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClerkError> {
        optional(self.execute(vec!["LPOP".into(), key.into()]).await?)
    }

    /// Removes and returns the last element of a list (`RPOP`), or `None` if the list is empty.
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the value isn't a list.
    pub async fn rpop(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClerkError> {
        optional(self.execute(vec!["RPOP".into(), key.into()]).await?)
    }

    /// Sets a field of a hash, and returns whether the field is new (`HSET`).
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the value isn't a hash.
    pub async fn hset(
        &self,
        key: impl Into<Bytes>,
        field: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<bool, ClerkError> {
        truth(self.execute(vec!["HSET".into(), key.into(), field.into(), value.into()]).await?)
    }

    /// Reads a field of a hash (`HGET`), or `None` if there is no such field.
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the value isn't a hash.
    pub async fn hget(
        &self,
        key: impl Into<Bytes>,
        field: impl Into<Bytes>,
    ) -> Result<Option<Bytes>, ClerkError> {
        optional(self.execute(vec!["HGET".into(), key.into(), field.into()]).await?)
    }

    /// Adds a member to a set, and returns whether the member is new (`SADD`).
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`], for example if the value isn't a set.
    pub async fn sadd(&self, key: impl Into<Bytes>, member: impl Into<Bytes>) -> Result<bool, ClerkError> {
        truth(self.execute(vec!["SADD".into(), key.into(), member.into()]).await?)
    }

    /// Returns the key's revision for use with [`Clerk::transaction_if`] (`REVISION`). The revision
    /// increases with every change, and is odd if the key doesn't exist.
    ///
    /// # Errors
    ///
    /// Returns a [`ClerkError`] if the call fails.
    pub async fn revision(&self, key: impl Into<Bytes>) -> Result<u64, ClerkError> {
        unsigned(self.execute(vec!["REVISION".into(), key.into()]).await?)
    }

    /// Runs a Lua script atomically and exactly once, and returns its result (`EVAL`).
    ///
    /// ```no_run
    /// # async fn example(clerk: pontoon_clerk::Clerk) -> Result<(), pontoon_clerk::ClerkError> {
    /// let unlock = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1])";
    /// clerk.eval(unlock, &["lock"], &["my token"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ClerkError::ScriptFailed`] if the script fails, or another [`ClerkError`] if the
    /// call does.
    pub async fn eval<W: AsRef<[u8]>>(
        &self,
        script: &str,
        keys: &[W],
        arguments: &[W],
    ) -> Result<Reply, ClerkError> {
        let start = copies(&["EVAL", script, &keys.len().to_string()]);
        self.execute([start, copies(keys), copies(arguments)].concat()).await
    }
}

fn unsigned(reply: Reply) -> Result<u64, ClerkError> {
    match reply {
        Reply::Integer(number @ 0..) => Ok(number.cast_unsigned()),
        other => Err(unexpected_reply(&other)),
    }
}

fn truth(reply: Reply) -> Result<bool, ClerkError> {
    match reply {
        Reply::Integer(count @ (0 | 1)) => Ok(count == 1),
        other => Err(unexpected_reply(&other)),
    }
}

fn optional(reply: Reply) -> Result<Option<Bytes>, ClerkError> {
    match reply {
        Reply::Nil => Ok(None),
        Reply::Bytes(value) if value.len() <= COPIED_BYTES_MAX => Ok(Some(Bytes::copy_from_slice(&value))),
        Reply::Bytes(value) => Ok(Some(value)),
        other => Err(unexpected_reply(&other)),
    }
}
