//! Decides which keys `pontoon undo` leaves alone, and which of them hold back their groups.

use std::fmt;

use pontoon_kv::glob;

use super::record::Record;
use crate::args::UndoArgs;

/// A key's own reason to be left alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason<'a> {
    /// `--skip` names the key.
    Skipped,
    /// Someone else's write would be lost.
    Conflict(&'a str),
    /// A job or another element could be handed out again.
    Consumed(&'a str),
    /// An id could be issued again.
    Counter(&'a str),
}

impl Record {
    /// Why the key must not be restored, according to the log that has been replayed so far.
    pub(super) fn reason(&self, args: &UndoArgs) -> Option<Reason<'_>> {
        if args.skips(&self.key) {
            return Some(Reason::Skipped);
        }
        let conflict = self.conflict.as_deref().map(Reason::Conflict).filter(|_| !args.force);
        conflict.or_else(|| self.repeat().filter(|_| !args.force && !args.allow_repeats))
    }

    /// The reason that `--allow-repeats` overrides.
    pub(super) fn repeat(&self) -> Option<Reason<'_>> {
        let counter = self.incremented.as_deref().map(Reason::Counter);
        self.consumed.as_deref().map(Reason::Consumed).or(counter)
    }

    /// Whether the key is left alone without holding back the keys that were changed with it.
    pub(super) fn is_detached(&self, args: &UndoArgs) -> bool {
        let is_counter = matches!(self.repeat(), Some(Reason::Counter(_)));
        !self.is_tied && (args.skips(&self.key) || is_counter && self.reason(args).is_some())
    }
}

impl UndoArgs {
    /// Whether `--skip` names a key, in whichever database.
    pub(super) fn skips(&self, key: &[u8]) -> bool {
        self.skip.iter().any(|pattern| glob::matches(pattern.as_bytes(), key))
    }
}

impl fmt::Display for Reason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Skipped => f.write_str("it matches --skip"),
            Reason::Conflict(text) | Reason::Consumed(text) | Reason::Counter(text) => f.write_str(text),
        }
    }
}
