//! Access to collections and their pages.

use std::ops::Range;

use bytes::Bytes;

use super::{Call, OpenKey, State};
use crate::{
    ClusterTime, CommandError, Failure, Prices, Reader, Reply, StoreError,
    data::{
        collection::{Collection, Kind, Paged, Record, Records, fetch_page},
        expiry::PART_STEPS_PER_KEY,
        record::{Head, Stored, Value},
    },
    store::layout::{ValueId, chunk_key, corrupt, database_of},
};

impl OpenKey<'_> {
    /// Opens the current collection, or an empty one if the key is missing. Fails if the key has
    /// another type.
    pub(crate) fn collection<T>(
        &self,
        kind: Kind,
        open: impl FnOnce(&Collection) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        match self.head.as_ref().map(|head| &head.value) {
            None => open(&Collection::empty(kind)),
            Some(Value::Collection(collection)) if collection.kind == kind => open(collection),
            Some(_) => Err(CommandError::WRONG_TYPE.into()),
        }
    }
}

impl Call<'_, '_> {
    /// Looks up a collection, to read it. A missing key counts as an empty collection.
    pub(crate) fn collection(&mut self, key: &[u8], kind: Kind) -> Result<Collection, Failure> {
        match self.load(key)?.map(|head| head.value) {
            None => Ok(Collection::empty(kind)),
            Some(Value::Collection(collection)) if collection.kind == kind => Ok(collection),
            Some(_) => Err(CommandError::WRONG_TYPE.into()),
        }
    }

    /// Writes the changed collection of a key, and keeps the key's expiry. An empty collection
    /// removes the key, unless its type [may be empty](Collection::may_stay).
    pub(crate) fn save(&mut self, opened: OpenKey<'_>, collection: Collection) -> Result<(), Failure> {
        self.save_as(opened, collection, self.event())
    }

    /// Like [`Call::save`], but keyspace notifications name this event instead of the command's
    /// own.
    pub(crate) fn save_as(
        &mut self,
        opened: OpenKey<'_>,
        collection: Collection,
        event: &'static str,
    ) -> Result<(), Failure> {
        let expiry = opened.expiry();
        self.write_collection(opened, collection, expiry, Some(event))
    }

    /// Like [`Call::save`], but the only keyspace notification is `new`, if the key was missing.
    pub(crate) fn save_silently(
        &mut self,
        opened: OpenKey<'_>,
        collection: Collection,
    ) -> Result<(), Failure> {
        let expiry = opened.expiry();
        self.write_collection(opened, collection, expiry, None)
    }

    /// Writes a collection whose elements haven't changed, such as a stream with a new consumer
    /// group. The key keeps its revision, so `WATCH` notices no change.
    pub(crate) fn save_unseen(
        &mut self,
        opened: OpenKey<'_>,
        mut collection: Collection,
    ) -> Result<(), Failure> {
        let Some(old) = &opened.head else { return self.save(opened, collection) };
        self.prepare_save(&mut collection)?;
        let head = Head { value: Value::Collection(collection), ..*old };
        let state = self.log();
        match state.due(head.expiry, &head.value) {
            Some(due) if head.wake.is_none_or(|wake| wake > due) => {
                state.reschedule(opened.store_key, opened.key, old, &Head { wake: Some(due), ..head })?;
            }
            _ => state.change_key(opened.store_key, opened.key, Some(old), Some(&head))?,
        }
        self.check_budget()
    }

    /// Replaces the value and the expiry of a key. An empty collection removes the key.
    pub(crate) fn replace_until(
        &mut self,
        mut opened: OpenKey<'_>,
        collection: Collection,
        expiry: Option<ClusterTime>,
    ) -> Result<(), Failure> {
        let key = opened.key;
        let is_removed = opened.exists() && !collection.may_stay();
        if let Some(old) = opened.head.take() {
            self.log().remove(opened.store_key.clone(), key, &old)?;
        }
        self.write_collection(opened, collection, expiry, Some(self.event()))?;
        if is_removed {
            self.notify_of(key, "del");
        }
        Ok(())
    }

    /// Sets a key to a new collection without an expiry. Replies with `len`, the number of
    /// elements.
    pub(crate) fn store(&mut self, key: &[u8], len: u64, collection: Collection) -> Result<Reply, Failure> {
        let opened = self.open(key)?;
        self.replace_until(opened, collection, None)?;
        Ok(Reply::length(len))
    }

    fn write_collection(
        &mut self,
        mut opened: OpenKey<'_>,
        mut collection: Collection,
        expiry: Option<ClusterTime>,
        event: Option<&'static str>,
    ) -> Result<(), Failure> {
        self.check_limits(opened.key, 0)?;
        self.prepare_save(&mut collection)?;
        if collection.may_stay() {
            self.notify_new(&mut opened);
        }
        let state = self.log();
        let end = collection.field_expiries().and_then(|expiries| expiries.end);
        if end.is_some_and(|end| end <= state.expired_until()) {
            // The command has removed the last field that hadn't expired.
            if let Some((id, pages)) = collection.pages.owned() {
                state.discard_pages(id, pages);
            }
            state.outbox.notify(database_of(&opened.store_key), opened.key, "hexpired");
            collection = Collection::empty(collection.kind);
        }
        if collection.may_stay() {
            let value = Value::Collection(collection);
            state.put_value(opened.store_key, opened.key, opened.head.as_ref(), value, expiry)?;
            if let Some(event) = event {
                self.notify_of(opened.key, event);
            }
        } else if let Some(old) = &opened.head {
            state.unlink(opened.store_key, opened.key, old)?;
            if let Some(event) = event {
                self.notify_of(opened.key, event);
            }
            self.notify_of(opened.key, "del");
        }
        self.check_budget()
    }

    /// Fails if the command has changed pages without their head record, which lists the free pages
    /// and counts the entries. The failure undoes the command, so the two never disagree.
    pub(super) fn check_saved(&self, reply: Reply) -> Result<Reply, Failure> {
        if self.unsaved.is_empty() { Ok(reply) } else { Err(CommandError::UNSAVED_PAGES.into()) }
    }

    fn mark_unsaved(&mut self, id: ValueId) {
        if !self.unsaved.contains(&id) {
            self.unsaved.push(id);
        }
    }

    /// Prepares a value for its head record. Moves the value if most of its pages are free.
    pub(super) fn prepare_save(&mut self, value: &mut impl Paged) -> Result<(), Failure> {
        let steps_left = self.spare_steps();
        if let Some((id, pages)) = value.shrink(self, steps_left)? {
            self.mark_saved(id);
            self.log().discard_pages(id, pages);
        }
        if let Some((id, _)) = value.pages().owned() {
            self.mark_saved(id);
        }
        Ok(())
    }

    /// Steps that the reaper may spend on the parts of collections in one log entry.
    pub(crate) fn reaping_steps(&self) -> u64 {
        u64::from(self.limits.chunks_freed_max) * PART_STEPS_PER_KEY
    }

    fn mark_saved(&mut self, id: ValueId) {
        self.unsaved.retain(|unsaved| *unsaved != id);
    }

    /// Copies the value and the expiry of one key to another.
    pub(crate) fn copy(&mut self, from: &OpenKey<'_>, to: OpenKey<'_>) -> Result<(), Failure> {
        let head = from.head.as_ref().expect("only a key that exists is copied");
        let database = database_of(&to.store_key);
        let event = self.event();
        let mut copy = head.value.clone();
        match &mut copy {
            Value::String(Stored::Sparse(bitmap)) => self.copy_pages(bitmap)?,
            Value::Collection(collection) => self.copy_pages(collection)?,
            Value::String(value) => {
                let bytes = self.read(value, 0..value.len())?;
                self.check_limits(to.key, value.len())?;
                *value = self.log().store_value(&bytes);
            }
        }
        let state = self.log();
        let old = to.head.as_ref();
        state.discard(old);
        state.put_value(to.store_key, to.key, old, copy, head.expiry)?;
        state.outbox.notify(database, to.key, "new");
        state.outbox.notify(database, to.key, event);
        self.check_budget()
    }

    /// Replaces a value by a copy of it, which is ready for its head record.
    fn copy_pages(&mut self, value: &mut impl Paged) -> Result<(), Failure> {
        *value = value.copy(self)?;
        self.prepare_save(value)
    }
}

impl Records for Call<'_, '_> {
    fn page(&mut self, id: ValueId, number: u32) -> Result<Record<'_>, Failure> {
        self.report_progress(1)?;
        self.check_budget()?;
        let page = match &mut self.state {
            State::Log(state) => state.page(&chunk_key(id, number))?,
            State::View(view, _) => fetch_page(*view, &chunk_key(id, number))?.map(Record::Shared),
            State::Record(..) => return Err(StoreError::Abandoned.into()),
        };
        Ok(page.ok_or_else(|| corrupt("a collection", format_args!("page {number} is missing")))?)
    }

    fn unmetered(&self) -> &dyn Reader {
        self.reader()
    }

    fn put_page(&mut self, id: ValueId, number: u32, page: Bytes) -> Result<(), Failure> {
        self.mark_unsaved(id);
        self.log().put_chunk(id, number, page);
        self.check_budget()
    }

    fn splice_page(
        &mut self,
        id: ValueId,
        number: u32,
        range: Range<usize>,
        bytes: &[u8],
    ) -> Result<usize, Failure> {
        self.mark_unsaved(id);
        let len = self.log().splice(&chunk_key(id, number), range, bytes)?;
        self.check_budget().map(|()| len)
    }

    fn count_new_page(&mut self) {
        self.log().cleanup.count_chunk();
    }

    fn new_value_id(&mut self) -> ValueId {
        self.log().entry.new_value_id()
    }

    fn prices(&self) -> &'static Prices {
        Call::prices(self)
    }

    fn spend_on_elements(&mut self, elements: u64) -> Result<(), Failure> {
        Call::spend_on_elements(self, elements)
    }

    fn spend_on_hash(&mut self, hashed: &[u8]) -> Result<(), Failure> {
        Call::spend_on_hash(self, hashed)
    }

    fn hold(&mut self, bytes: usize) -> Result<(), Failure> {
        Call::hold(self, bytes)
    }

    fn may_share(&mut self, page_bytes: usize) -> bool {
        self.budget.may_share(page_bytes)
    }

    fn check_length(&self, len: u64) -> Result<(), CommandError> {
        Call::check_length(self, len)
    }

    fn check_memory(&self, bytes: usize) -> Result<(), CommandError> {
        Call::check_memory(self, bytes)
    }

    fn now(&self) -> ClusterTime {
        Call::now(self)
    }

    fn expired_until(&self) -> ClusterTime {
        Call::expired_until(self)
    }

    fn has_passed(&self, expiry: ClusterTime) -> Result<bool, Failure> {
        Call::has_passed(self, expiry)
    }

    fn count_expiry(&mut self) {
        self.log().cleanup.count_expiry();
    }

    fn notify_of(&mut self, key: &[u8], event: &'static str) {
        Call::notify_of(self, key, event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Command, Database, Index, Limits, MemStore,
        data::{collection::List, databases::Databases, overlay::Overlay},
        exec::{
            call::Budget,
            spec::{FIRST, Spec, WRITE, Writes, class, spec},
        },
        machine::execute,
        store::arena::Arena,
    };

    const FORGETFUL: Spec = spec(0, "forgetful", 2, class(&[WRITE]), FIRST, Writes("forget"), |call| {
        List::new().insert(call, 0, &vec![b'v'; 5_000].into())?;
        Ok(Reply::Ok)
    });

    #[test]
    fn a_command_that_forgets_to_save_pages_is_undone() {
        let store = MemStore::new();
        let mut arena = Arena::default();
        let mut state = Overlay::new(&store, Index(0), Databases::default(), &mut arena);
        state.begin(Index(1), ClusterTime(0));
        let command = Command::new(&FORGETFUL, Database::FIRST, &["key".into()]).unwrap();
        let reply = execute(&mut state, &command, &Limits::default(), &mut Budget::new(1 << 20, true));
        assert_eq!(reply.unwrap(), Reply::from(CommandError::UNSAVED_PAGES));
        assert!(state.finish().0.is_empty());
    }
}
