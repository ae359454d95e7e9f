//! Records what each request of a log entry has done to keys, for tools that replay an archive.
//!
//! Servers never trace. Unlike [touches](super::touches), a trace names databases, includes the
//! changes that `WATCH` doesn't notice, and has no size limit.
//!
//! A trace is built in three stages. The overlay notes each changed head record. When a command
//! ends, `exec::call::trace` classifies those notes by the command's spec. When the request ends,
//! [`Tracer::end_step`] relates each change to the reads before it.

use std::{collections::BTreeSet, mem};

use bytes::Bytes;

use crate::{Database, WriteBatch};

/// What has happened to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The key was created or changed, in a way that has no other effect.
    Write,
    /// A command has added to a list, sorted set or stream, which may be a queue.
    Push,
    /// Some contents, such as a hash's fields, were removed without being read first.
    Removal,
    /// Only the key's expiry has changed.
    Deadline,
    /// The key was removed without being read first.
    Deletion,
    /// The key's data may have been handed out: the command consumes or trims a queue, or the
    /// request has read the key before it changed it.
    Consumption,
    /// A conditional write has happened, so its sender may have won a race. The key also has the
    /// write's own effect.
    Claim,
    /// A counter in the key was raised by one, so it may have handed out an id.
    Increment,
    /// Some or all of the key's data has moved to another key.
    Departure,
    /// Data has moved here from another key.
    Arrival,
    /// A write command has found nothing to change in the key. Errors, pops and failed conditions
    /// don't count, because their senders don't rely on the outcome.
    Unchanged,
    /// Like [`Effect::Unchanged`], but the command names queue elements that its sender is done with.
    Acknowledgement,
    /// A script that may write has looked up the key or one of its elements in vain, and may
    /// therefore have left out a write. Scripts that poll a queue don't count.
    Miss,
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
    Head(Fate),
    /// A command has returned some of the key's contents.
    Read,
    /// A write has used the key's contents, and may have returned a result, as `INCRBY` does.
    Use,
    /// A command has copied the key's contents to another key.
    Copy,
    /// A command has changed nothing but the key's expiry, to an earlier time.
    Shortening,
    /// A read hasn't found what it names. If a script has sent it, this becomes a miss.
    Lookup,
    /// A pop has found nothing.
    EmptyPop,
    /// A command has found no elements in the range that it was to remove from a queue.
    EmptyTrim,
}

/// What a new head record means for its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Kept,
    EndsSooner,
    Removed,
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
        matches!(
            self,
            Write
                | Push
                | Removal
                | Deadline
                | Deletion
                | Consumption
                | Claim
                | Increment
                | Departure
                | Arrival
        )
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
    use Effect::*;
    let mut read = BTreeSet::new();
    let mut used = BTreeSet::new();
    let mut copied = BTreeSet::new();
    let mut has_polled = false;
    let mut changes = Vec::new();
    for (database, key, note) in notes {
        let name = (database, key);
        let effect = match note {
            Note::Read | Note::Use => {
                read.extend((note == Note::Read).then(|| name.clone()));
                used.insert(name);
                continue;
            }
            Note::Copy => {
                copied.insert(name);
                continue;
            }
            Note::Lookup => continue,
            Note::EmptyTrim if !used.contains(&name) => Unchanged,
            // Listing a range and then trimming it is a pop by hand.
            Note::EmptyTrim | Note::EmptyPop => {
                has_polled = true;
                continue;
            }
            Note::Effect(Removal | Deletion) if used.contains(&name) => Consumption,
            // That's how a script leases a job, spends a token or allocates ids.
            Note::Effect(Write | Push) | Note::Shortening if read.contains(&name) => Consumption,
            Note::Shortening => Deadline,
            Note::Effect(Deletion) if copied.contains(&name) => Departure,
            Note::Head(Fate::Removed) => Deletion,
            Note::Head(_) => Write,
            Note::Effect(effect) => effect,
        };
        if effect == Flush {
            let taken = used.extract_if(.., |(of_read, _)| *of_read == database);
            changes.extend(taken.map(|(_, key)| KeyChange { database, key, effect: Consumption }));
        }
        changes.push(KeyChange { database, key: name.1, effect });
    }
    if changes.iter().any(|change| change.effect == Miss) {
        // A script that has gone on to write the key has left nothing out.
        let written = changes.iter().filter(|change| change.effect.is_write() || change.effect == Unchanged);
        let written: BTreeSet<_> = written.map(|change| (change.database, change.key.clone())).collect();
        changes.retain(|KeyChange { database, key, effect }| {
            *effect != Miss || !has_polled && !written.contains(&(*database, key.clone()))
        });
    }
    changes
}
