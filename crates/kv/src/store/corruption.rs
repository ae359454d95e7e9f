//! Corruption within a single key's value.
//!
//! Checksums catch disk faults on an individual server. If records with valid checksums are
//! inconsistent, a bug wrote them, and did so on every replica. Stopping would take down the whole
//! cluster on every restart, so only the commands that hit the corruption fail and all other keys
//! stay available.

use std::fmt;

use bytes::Bytes;

use super::layout::ValueId;
use crate::{CommandError, Database};

/// Maximum number of corrupt keys that a server, or a batch of log entries, remembers.
pub(crate) const CORRUPT_KEYS_MAX: usize = 32;

/// A value whose records are malformed, or contradict each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Corruption {
    /// The database that contains the key.
    pub database: Database,
    /// The corrupt key, or `None` if it couldn't be identified among a command's several keys.
    pub key: Option<Bytes>,
    /// A description of the inconsistency, for a bug report.
    pub reason: String,
    /// The id of the value's chunks or pages, which distinguishes it from the key's later values.
    pub(crate) id: Option<ValueId>,
    /// Revision of the key when the corruption was found.
    pub(crate) revision: u64,
}

impl Corruption {
    pub(crate) fn of_unknown_key(database: Database, reason: String) -> Corruption {
        Corruption { database, key: None, reason, id: None, revision: 0 }
    }

    /// Adds this corruption to a list, unless the list has the key already or is full.
    pub fn add_to(self, list: &mut Vec<Corruption>) {
        let is_known = list.iter().any(|known| (known.database, &known.key) == (self.database, &self.key));
        if !is_known && list.len() < CORRUPT_KEYS_MAX {
            list.push(self);
        }
    }

    pub(crate) fn to_error(&self) -> CommandError {
        let advice = match self.key {
            Some(_) => "remove the key with DEL, and write it again",
            None => "use the keys one at a time to find it, then remove it with DEL",
        };
        CommandError::from(format!("CORRUPT not executed: {self}; {advice}"))
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.key {
            Some(key) => write!(f, "the key {}", Quoted(key))?,
            None => f.write_str("one of a command's keys")?,
        }
        write!(f, " in database {} has a corrupt value ({})", self.database, self.reason)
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
