//! Records what each request of a log entry has done to keys, for tools that replay an archive.
//!
//! Servers never trace. Unlike [touches](super::touches), a trace names databases, includes the
//! changes that `WATCH` doesn't notice, and has no size limit.
//!
//! A trace is built in three stages. The overlay notes each changed head record. When a command
//! ends, `exec::call::trace` classifies those notes by the command's spec. When the request ends,
//! [`Tracer::end_step`] relates each removal to the reads before it.

use std::{collections::BTreeSet, mem};

use bytes::Bytes;

use crate::{Database, WriteBatch};

/// What has happened to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The key was created, or its value, expiry or consumer groups have changed.
    Write,
    /// The key was removed without being read first.
    Deletion,
    /// The key has lost data that may have been handed out: the command consumes or trims a queue,
    /// or the request has read the key before it removed something from it.
    Consumption,
    /// A counter in the key was raised by one, so it may have handed out an id.
    Increment,
    /// Some or all of the key's data has moved to another key.
    Departure,
    /// A write command has found nothing to change in the key. Errors, pops and failed conditions
    /// don't count, because their senders don't rely on the outcome.
    Unchanged,
    /// The key has expired.
    Expiry,
    /// Some or all fields of a hash have expired.
    FieldExpiry,
    /// The database was emptied. The key is empty.
    Flush,
    /// A command such as `SWAPDB` would have changed any key of the database, had it existed. The
    /// key is empty, and the keys that it did change have their own effects.
    Sweep,
}

/// One effect on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyChange {
    /// The key's database.
    pub database: Database,
    /// The key's name.
    pub key: Bytes,
    /// What has happened.
    pub effect: Effect,
}

/// A request that has run, or the background work at the end of an entry.
#[derive(Debug)]
pub struct Step {
    /// The request's position among the entry's proposals, or `None` for background work.
    pub position: Option<usize>,
    /// The changes in order, without undone ones. A key may occur several times.
    pub changes: Vec<KeyChange>,
    /// The records that the step has written.
    pub(crate) records: WriteBatch,
}

/// An [`Effect`], or something from which the end of the request derives one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Note {
    Effect(Effect),
    /// The running command has written or removed the key's head record.
    Head {
        is_removed: bool,
    },
    /// A command has returned some of the key's contents.
    Read,
    /// A command has copied the key's contents to another key.
    Copy,
    /// A command has removed elements from the key.
    Removal,
    /// A command has found no elements in the range that it was to remove from a queue.
    EmptyTrim,
}

/// The trace of a batch. Callers check `is_on` first, which is all that a server pays.
#[derive(Debug, Default)]
pub(crate) struct Tracer {
    pub(crate) is_on: bool,
    /// Whether the current request has executed a command. A repeated request gets its recorded
    /// reply instead.
    pub(crate) has_executed: bool,
    pub(crate) steps: Vec<Step>,
    pub(crate) notes: Vec<(Database, Bytes, Note)>,
    pub(super) records: WriteBatch,
}

impl Effect {
    /// Whether a command has changed the key.
    pub fn is_write(self) -> bool {
        use Effect::*;
        matches!(self, Write | Deletion | Consumption | Increment | Departure)
    }
}

impl Tracer {
    #[cold]
    pub(crate) fn add(&mut self, database: Database, key: &[u8], note: Note) {
        self.notes.push((database, Bytes::copy_from_slice(key), note));
    }

    /// Ends a request, or with `None` the entry's background work. `has_reply` is false if the
    /// request was refused or deferred.
    #[cold]
    pub(crate) fn end_step(&mut self, position: Option<usize>, has_reply: bool) {
        let mut changes = resolve(mem::take(&mut self.notes));
        if position.is_none() {
            // The reaper also rewrites head records without changing what commands see.
            changes.retain(|change| !change.effect.is_write());
        }
        if mem::take(&mut self.has_executed) && has_reply || !changes.is_empty() {
            self.steps.push(Step { position, changes, records: mem::take(&mut self.records) });
        }
    }
}

/// Turns the notes of one request into effects.
fn resolve(notes: Vec<(Database, Bytes, Note)>) -> Vec<KeyChange> {
    let mut read = BTreeSet::new();
    let mut copied = BTreeSet::new();
    let mut changes = Vec::new();
    for (database, key, note) in notes {
        let name = (database, key);
        let effect = match note {
            Note::Read => {
                read.insert(name);
                continue;
            }
            Note::Copy => {
                copied.insert(name);
                continue;
            }
            // Listing a range and then trimming it is a pop by hand, and this one found nothing.
            Note::EmptyTrim if read.contains(&name) => continue,
            Note::EmptyTrim => Effect::Unchanged,
            Note::Removal | Note::Effect(Effect::Deletion) if read.contains(&name) => Effect::Consumption,
            Note::Effect(Effect::Deletion) if copied.contains(&name) => Effect::Departure,
            Note::Head { is_removed: true } => Effect::Deletion,
            Note::Removal | Note::Head { is_removed: false } => Effect::Write,
            Note::Effect(effect) => effect,
        };
        if effect == Effect::Flush {
            let taken = read.extract_if(.., |(of_read, _)| *of_read == database);
            changes.extend(taken.map(|(_, key)| KeyChange { database, key, effect: Effect::Consumption }));
        }
        changes.push(KeyChange { database, key: name.1, effect });
    }
    changes
}
