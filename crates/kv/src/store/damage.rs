//! Damage inside the value of one key.
//!
//! Checksums catch what a disk does to one server. If records with correct checksums contradict
//! each other, a bug has written them, on all replicas alike. Stopping would end the whole cluster,
//! again at each start. So the commands that meet the damage fail, and all other keys continue.

use std::fmt;

use bytes::Bytes;

use super::layout::ValueId;
use crate::{CommandError, Database};

/// Maximum number of damaged keys that a server, or a batch of log entries, remembers.
pub(crate) const DAMAGED_KEYS_MAX: usize = 32;

/// A value whose records are malformed, or contradict each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    pub database: Database,
    /// `None`: a command has read several keys, and the damaged one wasn't found.
    pub key: Option<Bytes>,
    /// The contradiction, for a bug report.
    pub reason: String,
    /// Id of the value's chunks or pages. It tells the value from later values of the key.
    pub(crate) id: Option<ValueId>,
    /// Revision of the key when the damage was found.
    pub(crate) revision: u64,
}

impl Damage {
    pub(crate) fn of_unknown_key(database: Database, reason: String) -> Damage {
        Damage { database, key: None, reason, id: None, revision: 0 }
    }

    /// Adds this damage to a list, unless the list has the key already or is full.
    pub fn add_to(self, list: &mut Vec<Damage>) {
        let is_known = list.iter().any(|known| (known.database, &known.key) == (self.database, &self.key));
        if !is_known && list.len() < DAMAGED_KEYS_MAX {
            list.push(self);
        }
    }

    pub(crate) fn to_error(&self) -> CommandError {
        let advice = match self.key {
            Some(_) => "remove the key with DEL, and write it again",
            None => "use the keys one at a time to find it, then remove it with DEL",
        };
        CommandError::from(format!("DAMAGED not executed: {self}; {advice}"))
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.key {
            Some(key) => write!(f, "the key {}", Quoted(key))?,
            None => f.write_str("one of a command's keys")?,
        }
        write!(f, " in database {} has a damaged value ({})", self.database, self.reason)
    }
}

/// Displays a key as `redis-cli` accepts it. A long key is cut off.
pub(crate) struct Quoted<'a>(pub(crate) &'a [u8]);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SHOWN_BYTES_MAX: usize = 256;
        let shown = &self.0[..self.0.len().min(SHOWN_BYTES_MAX)];
        write!(f, "\"{}\"", shown.escape_ascii())?;
        if shown.len() < self.0.len() {
            write!(f, "... ({} bytes)", self.0.len())?;
        }
        Ok(())
    }
}
