//! Builds a large value under a temporary name, and renames it when it's complete.

use std::mem;

use bytes::Bytes;
use pontoon_cli_support::{
    login::random_hex,
    terminal::{failure::Failure, progress::Progress, units::ByteSize},
};
use pontoon_resp::{Reply, cluster::Slot};

use super::{
    Outcome,
    target::{Pending, Target, batch},
};
use crate::{
    reader::{Words, on_key, quoted},
    scan::Commands,
};

/// TTL of the temporary key, renewed on every write, so that an interrupted copy cleans up after
/// itself.
const LIFETIME_SECONDS: &[u8] = b"3600";

/// The beginning of the name of every temporary key.
pub const STAGING_PREFIX: &str = "pontoon-copy:";

/// A temporary key in the same slot as the destination key.
pub struct Staging<'a> {
    target: &'a mut Target,
    key: &'a Bytes,
    name: Bytes,
    pending: Pending,
    state: State,
    progress: &'a Progress,
    written_bytes: u64,
}

#[derive(PartialEq, Eq)]
enum State {
    Missing,
    Growing,
    /// Writing a part failed for this reason, so the remaining parts are discarded.
    Broken(String),
}

/// Returns a random name in the slot of `key`.
pub fn staging_name(key: &[u8]) -> Bytes {
    // The key itself may be too long for a tag, or contain a brace.
    let slot = Slot::of(key);
    let mut tags = (0..u32::MAX).map(|number| number.to_string());
    let tag = tags.find(|tag| Slot::of(tag.as_bytes()) == slot).expect("each slot has a number");
    format!("{STAGING_PREFIX}{{{tag}}}:{}", random_hex::<8>()).into()
}

impl<'a> Staging<'a> {
    /// Prepares to build the value of `key` under its [`staging_name`].
    pub fn new(target: &'a mut Target, key: &'a Bytes, name: Bytes, progress: &'a Progress) -> Staging<'a> {
        Staging {
            target,
            key,
            name,
            pending: Pending::default(),
            state: State::Missing,
            progress,
            written_bytes: 0,
        }
    }

    pub(super) fn name(&self) -> Bytes {
        self.name.clone()
    }

    /// Adds a command that builds a part of the value.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unreachable.
    pub fn push(&mut self, request: Words) -> Result<(), Failure> {
        self.pending.push(request).map_or(Ok(()), |full| self.write(full))
    }

    /// Writes the remaining commands, and leaves the renaming to the caller. Returns whether the
    /// temporary key exists, or the reason why the cluster has refused a part.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unreachable.
    pub fn finish(mut self) -> Result<Result<bool, String>, Failure> {
        let rest = mem::take(&mut self.pending);
        self.write(rest)?;
        Ok(match self.state {
            State::Broken(reason) => Err(reason),
            state => Ok(state == State::Growing),
        })
    }

    /// Atomically sets the expiry time, in Unix milliseconds, and renames the value to its final
    /// key.
    pub(super) fn commit(&mut self, expiry: Option<i64>, replaces: bool) -> Result<Outcome, Failure> {
        let rest = mem::take(&mut self.pending);
        self.write(rest)?;
        let lifetime = match expiry {
            Some(unix_ms) => on_key("PEXPIREAT", &self.name, &[unix_ms.to_string().as_bytes()]),
            None => on_key("PERSIST", &self.name, &[]),
        };
        let rename = on_key(if replaces { "RENAME" } else { "RENAMENX" }, &self.name, &[self.key]);
        Ok(match (self.transact(vec![lifetime, rename])?, &self.state) {
            (_, State::Broken(reason)) => Outcome::Failed(reason.clone()),
            (Reply::Integer(0), _) => Outcome::Exists,
            _ => Outcome::Copied,
        })
    }

    pub(super) fn discard(self) -> Result<(), Failure> {
        self.target.execute(self.key, &[on_key("DEL", &self.name, &[])]).map(drop)
    }

    fn write(&mut self, pending: Pending) -> Result<(), Failure> {
        self.written_bytes += pending.bytes as u64;
        self.progress.note(format!("({}: {})", quoted(self.key), ByteSize(self.written_bytes)));
        self.transact(pending.requests).map(drop)
    }

    /// Executes commands atomically and returns the last reply. Detects whether a client has
    /// deleted the temporary key, for example with `FLUSHDB`.
    fn transact(&mut self, mut commands: Vec<Words>) -> Result<Reply, Failure> {
        if matches!(self.state, State::Broken(_)) {
            return Ok(Reply::Nil);
        }
        commands.insert(0, on_key("EXISTS", &self.name, &[]));
        commands.push(on_key("EXPIRE", &self.name, &[LIFETIME_SECONDS]));
        let replies = match self.target.execute(self.key, &[batch(commands)])?.remove(0) {
            Reply::Array(replies) => replies,
            refusal => vec![refusal],
        };
        self.state = match (replies.iter().find(|reply| matches!(reply, Reply::Error(_))), &replies[..]) {
            (Some(Reply::Error(error)), _) => State::Broken(error.to_string()),
            (_, [Reply::Integer(0), ..]) if self.state == State::Growing => {
                State::Broken("its temporary key was deleted during the copy".to_string())
            }
            // All fields of a hash so far may have expired.
            (_, [.., Reply::Integer(0)]) => State::Missing,
            _ => State::Growing,
        };
        Ok(replies.into_iter().nth_back(1).unwrap_or(Reply::Nil))
    }
}

impl Commands for Staging<'_> {
    fn put(&mut self, request: Words) -> Result<(), Failure> {
        self.push(request)
    }
}
