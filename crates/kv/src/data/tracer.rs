//! Records what each request of a log entry has changed, for tools that replay an archive.
//!
//! Servers never trace. Unlike [touches](super::touches), a trace names databases, includes the
//! changes that `WATCH` doesn't notice, and has no size limit.

use std::mem;

use bytes::Bytes;

use crate::{Database, WriteBatch};

/// The commands that remove what their sender has named. Unlike a pop or a trim, they say that it
/// must stay away, even if it's already missing. `DEL` reports each of its keys by itself.
const REMOVALS: &str = "getdel delex hdel hgetdel lrem srem zrem xdel xdelex xack xackdel json.del \
    json.forget persist hpersist";
/// The commands that say that an element must be present. Those that only take a free place, such
/// as `SETNX`, aren't listed, because their sender learns that it has lost.
const ADDITIONS: &str = "sadd zadd geoadd pfadd setbit bf.add bf.madd bf.insert";

/// What has happened to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The key was created or removed, or its value, expiry or consumer groups have changed.
    Write,
    /// A command that takes, moves or acknowledges queue elements has changed the key.
    Consumption,
    /// A command has asked to remove the key, an element or a TTL that was already missing.
    RemovalOfMissing,
    /// A command has asked to add an element that the key already had.
    AdditionOfPresent,
    /// The key has expired.
    Expiry,
    /// Some or all fields of a hash have expired.
    FieldExpiry,
    /// The database was emptied. The key is empty.
    Flush,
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

/// The changes of one request, or of the background work at the end of an entry.
#[derive(Debug)]
pub struct Step {
    /// The request's position among the entry's proposals, or `None` for background work.
    pub position: Option<usize>,
    /// The changes in order, without undone ones. A key may occur several times.
    pub changes: Vec<KeyChange>,
    /// The records that the step has written.
    pub(crate) records: WriteBatch,
}

/// The trace of a batch. Callers check `is_on` first, which is all that a server pays.
#[derive(Debug, Default)]
pub(crate) struct Tracer {
    pub(crate) is_on: bool,
    pub(crate) steps: Vec<Step>,
    pub(super) changes: Vec<KeyChange>,
    pub(super) records: WriteBatch,
}

impl Effect {
    /// Whether a command has changed the key.
    pub fn is_write(self) -> bool {
        matches!(self, Effect::Write | Effect::Consumption)
    }
}

impl Tracer {
    #[cold]
    pub(crate) fn add(&mut self, database: Database, key: &[u8], effect: Effect) {
        self.changes.push(KeyChange { database, key: Bytes::copy_from_slice(key), effect });
    }

    /// Notes what a command has asked for, if it has made no write from the `first` change on.
    #[cold]
    pub(crate) fn add_unneeded<'a>(
        &mut self,
        first: usize,
        name: &str,
        database: Database,
        keys: impl Iterator<Item = &'a Bytes>,
    ) {
        let is_in = |names: &str| names.split(' ').any(|listed| listed == name);
        let effect = if is_in(REMOVALS) {
            Effect::RemovalOfMissing
        } else if is_in(ADDITIONS) {
            Effect::AdditionOfPresent
        } else {
            return;
        };
        if !self.changes[first..].iter().any(|change| change.effect.is_write()) {
            keys.for_each(|key| self.add(database, key, effect));
        }
    }

    /// Marks the writes from the `first` change on as those of a consuming command.
    #[cold]
    pub(crate) fn consume(&mut self, first: usize) {
        for change in self.changes[first..].iter_mut().filter(|change| change.effect.is_write()) {
            change.effect = Effect::Consumption;
        }
    }

    #[cold]
    pub(crate) fn end_step(&mut self, position: Option<usize>) {
        if position.is_none() {
            // The reaper also rewrites head records without changing what commands see.
            self.changes.retain(|change| change.effect != Effect::Write);
        }
        if !self.changes.is_empty() {
            let changes = mem::take(&mut self.changes);
            self.steps.push(Step { position, changes, records: mem::take(&mut self.records) });
        }
    }
}
