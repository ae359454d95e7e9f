//! Incremental removal of expired hash fields and stream leftovers, bounded per log entry.
//!
//! If work remains, the key's expiry record is moved to the next millisecond, so that a huge
//! collection doesn't hold up the keys that expire after it.

use std::ops::Range;

use bytes::Bytes;

use crate::{
    ClusterTime, CommandError, Corruption, Failure, Reader, StoreError, Touch,
    data::{
        collection::{Collection, Hash, Kind, Paged, Record, Records, Stream},
        overlay::Overlay,
        record::{Head, Value},
        tracer::Effect,
    },
    store::layout::{ValueId, chunk_key, corrupt, database_of},
};

/// Removes at least one part of a live collection, and continues until `steps_left` is used up.
pub(super) fn reap(
    state: &mut Overlay<'_>,
    store_key: Bytes,
    key: &[u8],
    head: Head,
    steps_left: &mut u64,
) -> Result<(), StoreError> {
    let Value::Collection(collection) = &head.value else { unreachable!("only a collection has parts") };
    let database = database_of(&store_key);
    let start = state.usage.steps;
    let savepoint = state.open_savepoint();
    let result = Reaping { state: &mut *state }.run(collection, start + *steps_left);
    *steps_left = steps_left.saturating_sub(state.usage.steps - start);
    match result {
        Ok(collection) => {
            state.close_savepoint();
            // No command can tell whether a stream has leftovers, so their removal is no change.
            let is_changed = collection.kind == Kind::Hash;
            let value = Value::Collection(collection);
            let revision = if is_changed { state.entry.current_revision() } else { head.revision };
            let wake = state.due(head.expiry, &value);
            state.reschedule(store_key, key, &head, &Head { revision, wake, value, ..head })?;
            if is_changed {
                state.touches.add_key(Touch::Expiry, key);
                state.trace(database, key, Effect::FieldExpiry);
                state.outbox.notify(database, key, "hexpired");
            }
        }
        // A corrupt value must not stop the replicas. It stays as it is until the key ends.
        Err(Failure::Store(StoreError::Corrupt(reason))) => {
            state.undo(savepoint);
            state.on_corruption(Corruption::of_key(database, key, Some(&head), reason));
            state.reschedule(store_key, key, &head, &Head { wake: head.end(), ..head.clone() })?;
        }
        Err(Failure::Store(error)) => return Err(error),
        Err(failure) => unreachable!("the reaper has no limits, and the clock of the log: {failure}"),
    }
    Ok(())
}

/// The reaper's access to the pages of a collection. It counts steps, but never runs out of them.
pub(super) struct Reaping<'a, 's> {
    pub(super) state: &'a mut Overlay<'s>,
}

impl Reaping<'_, '_> {
    fn run(mut self, collection: &Collection, steps_end: u64) -> Result<Collection, Failure> {
        let goes_on = |reaping: &Self| reaping.state.usage.steps < steps_end;
        let mut collection = if collection.kind == Kind::Stream {
            let mut stream = Stream::open(collection)?;
            stream.reap(&mut self, &goes_on)?;
            stream.close()
        } else {
            let mut hash = Hash::open(collection)?;
            hash.reap(&mut self, goes_on)?;
            hash.close(&mut self)?
        };
        let end = collection.field_expiries().and_then(|expiries| expiries.end);
        if !collection.may_stay() || end.is_some_and(|end| end <= self.state.entry.now()) {
            return Err(corrupt("a hash", "its head record has the wrong expiry times").into());
        }
        if let Some((id, pages)) = collection.shrink(&mut self, u64::MAX)? {
            self.state.discard_pages(id, pages);
        }
        Ok(collection)
    }
}

impl Records for Reaping<'_, '_> {
    fn page(&mut self, id: ValueId, number: u32) -> Result<Record<'_>, Failure> {
        let page = self.state.page(&chunk_key(id, number))?;
        Ok(page.ok_or_else(|| corrupt("a collection", format_args!("page {number} is missing")))?)
    }

    fn unmetered(&self) -> &dyn Reader {
        &*self.state
    }

    fn put_page(&mut self, id: ValueId, number: u32, page: Bytes) -> Result<(), Failure> {
        self.state.put_chunk(id, number, page);
        Ok(())
    }

    fn splice_page(
        &mut self,
        id: ValueId,
        number: u32,
        range: Range<usize>,
        bytes: &[u8],
    ) -> Result<usize, Failure> {
        Ok(self.state.splice(&chunk_key(id, number), range, bytes)?)
    }

    fn new_value_id(&mut self) -> ValueId {
        self.state.entry.new_value_id()
    }

    fn count_new_page(&mut self) {
        self.state.cleanup.count_chunk();
    }

    fn spend_on_elements(&mut self, elements: u64) -> Result<(), Failure> {
        self.state.usage.add_elements(elements);
        Ok(())
    }

    // A removal hashes only what it has read, keeps no copy, and adds no element and no expiry. An
    // entry of the expiry stream has been paid for, and is exempt from the limits.
    fn spend_on_hash(&mut self, _: &[u8]) -> Result<(), Failure> {
        Ok(())
    }

    fn hold(&mut self, _: usize) -> Result<(), Failure> {
        Ok(())
    }

    fn check_length(&self, _: u64) -> Result<(), CommandError> {
        Ok(())
    }

    fn check_memory(&self, _: usize) -> Result<(), CommandError> {
        Ok(())
    }

    fn count_expiry(&mut self) {}

    fn now(&self) -> ClusterTime {
        self.state.entry.now()
    }

    fn expired_until(&self) -> ClusterTime {
        self.state.entry.now()
    }

    fn has_passed(&self, expiry: ClusterTime) -> Result<bool, Failure> {
        Ok(expiry <= self.state.entry.now())
    }

    fn notify_of(&mut self, _: &[u8], event: &'static str) {
        unreachable!("a removal sends no event such as {event} by itself")
    }
}
