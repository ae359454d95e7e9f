//! Applies an entry while recording each request's changes, and the state between its requests.
//!
//! An entry holds the requests of many clients, and reaches the store as one batch. So the state
//! just before one of its requests exists only here.

use std::{collections::BTreeMap, mem, ops::Bound, slice};

use bytes::Bytes;

pub use crate::data::tracer::{Effect, KeyChange, Step};
use crate::{
    ClockState, ClusterTime, Command, Entry, Machine, ReadContext, Reader, Reply, Store, StoreError,
    data::databases::Databases, exec::read::read,
};

/// The state before a [`Step`] of an entry, at the time of that entry.
pub struct Past {
    /// The state before the entry.
    view: Box<dyn Reader + Send>,
    /// The records that the earlier steps have written.
    records: BTreeMap<Bytes, Option<Bytes>>,
    context: ReadContext,
}

impl<S: Store> Machine<S> {
    /// Applies the next entry. Returns the state before its first step, and a step for each
    /// request that has run. A request that was refused, deferred or repeated has none.
    ///
    /// # Errors
    ///
    /// Like [`Machine::apply`].
    pub fn apply_traced(&mut self, entry: &Entry) -> Result<(Past, Vec<Step>), StoreError> {
        let view = Box::new(self.view());
        let mut context = self.read_context();
        self.tracer.is_on = true;
        let result = self.apply_for(None, slice::from_ref(entry));
        let steps = mem::take(&mut self.tracer).steps;
        result?;
        context.applied = self.applied.clock;
        context.now = self.applied.clock;
        Ok((Past { view, records: BTreeMap::new(), context }, steps))
    }
}

impl Past {
    /// Moves on to the state after `step`, which must be the next one.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails.
    pub fn advance(&mut self, step: Step) -> Result<(), StoreError> {
        self.records.extend(step.records);
        if step.changes.iter().any(|change| change.effect == Effect::Flush) {
            self.context.databases = Databases::load(self)?;
        }
        Ok(())
    }

    /// Like [`Machine::read`]. The reply can exceed `value-bytes-max` only by a few megabytes.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails.
    pub fn read(&self, command: &Command) -> Result<Reply, StoreError> {
        self.read_with(command, self.context.clock, 4 << 20)
    }

    /// Like [`Past::read`], but `clock` converts all times to Unix times, and the reply can exceed
    /// `value-bytes-max` by `reply_bytes`.
    ///
    /// # Errors
    ///
    /// Returns an error if the store fails.
    pub fn read_with(
        &self,
        command: &Command,
        clock: ClockState,
        reply_bytes: u64,
    ) -> Result<Reply, StoreError> {
        let reply = read(self, command, &self.context.with_clock(clock).with_reply_memory(reply_bytes))?;
        Ok(reply.unwrap_or_else(|_| Reply::Error("ERR another shard owns the key".into())))
    }

    /// The entry's time.
    pub fn now(&self) -> ClusterTime {
        self.context.now
    }
}

impl Reader for Past {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.records.get(key).map_or_else(|| self.view.get(key), |record| Ok(record.clone()))
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        visit: &mut dyn FnMut(Bytes, Bytes) -> bool,
    ) -> Result<(), StoreError> {
        let later = self.records.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        let mut written = later
            .take_while(|(key, _)| to.is_empty() || key[..] < *to)
            .filter_map(|(key, record)| Some((key.clone(), record.clone()?)))
            .peekable();
        let mut goes_on = true;
        self.view.scan(from, to, &mut |key, record| {
            while goes_on && let Some((key, record)) = written.next_if(|(earlier, _)| *earlier < key) {
                goes_on = visit(key, record);
            }
            goes_on = goes_on && (self.records.contains_key(&key) || visit(key, record));
            goes_on
        })?;
        while goes_on && let Some((key, record)) = written.next() {
            goes_on = visit(key, record);
        }
        Ok(())
    }
}

/// Whether the reply to `REVISION` is that of a missing key.
pub fn is_missing(revision: i64) -> bool {
    revision % 2 == 1
}
