//! Index maintenance: compares a document with its row, and writes the difference.

use bytes::Bytes;
use pontoon_search::{Analyzed, Change, Error, FieldId, Row, list, printable};

use super::{StoredIndex, analysis::Analysis, background::WEIGHT_MAX, inconsistent, search_failure};
use crate::{
    Call, Encoding, Failure, FixedLimit, Reader, StoreError,
    data::{
        collection::PostingList,
        index::{
            ChangeKind, DEFERRED, DICTIONARY, DUE_LIST, DocumentChange, DocumentRecord, IndexState,
            LAST_FAILURE, LIST, LastFailure, OVERSIZED, REMOVED, RowRecord, STATE, Status, decode,
            document_bytes,
        },
        read_ahead::{Probe, Upcoming},
        record::{Chunked, Head},
    },
    exec::spec::{DENYOOM, Effect, INTERNAL},
    mutants::{Mutant, planted},
};

/// Size that a document counts for, besides its key, row, postings and vectors.
const DOCUMENT_BYTES: u64 = 64;
/// Size that a posting counts for.
const POSTING_BYTES: u64 = 12;
/// Price of finding a posting in a row and comparing it, in elements.
const POSTING_ELEMENTS: u64 = 4;
/// Number of a removed document's postings that are purged in one go.
const PURGED_AT_ONCE: usize = 512;
/// Size from which indexing a document might exceed the limits of a write.
pub(super) const LARGE_BYTES: u64 = 128 << 10;

type Vectors = Vec<(FieldId, Chunked)>;

#[derive(Clone, Copy)]
enum Edit {
    Insert(u64),
    Update(u64),
    Remove,
}

/// What happens if a document exceeds the limits of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Excess {
    /// The write fails.
    Refuse,
    /// The document becomes an indexing failure.
    Report,
}

impl Call<'_, '_> {
    /// Applies the noted changes, from position `first` on, to their indexes. This is the only way
    /// in which a write reaches an index.
    #[inline(never)]
    pub(crate) fn update_indexes(&mut self, first: usize) -> Result<(), Failure> {
        let mut changes = self.log().indexes.changes.split_off(first);
        // Replacing a value removes the key and then writes it, but one update covers both.
        changes.sort_by_key(|change| change.index);
        changes.dedup_by(|later, earlier| {
            earlier.kind != ChangeKind::Expiry
                && earlier.index == later.index
                && earlier.store_key == later.store_key
        });
        for changes in changes.chunk_by(|one, other| one.index == other.index) {
            let Some(definition) = self.log().indexes.get(changes[0].index) else { continue };
            StoredIndex::open(self, definition)?.maintain(self, |index, call| {
                let is_alone = changes.len() == 1 && !call.command.touches_any_key();
                let mut corrected_bytes = 0;
                let mut changes = Upcoming::new(call, changes);
                while let Some(change) =
                    changes.next(call, |probe, change| index.probe_document(probe, change))
                {
                    index.apply(call, change, is_alone, &mut corrected_bytes)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}

impl StoredIndex {
    /// Runs `work` on the index, and saves its state and size. Corruption disables the index
    /// instead of failing the write, so that its documents can still be changed and removed.
    pub(super) fn maintain(
        &mut self,
        call: &mut Call,
        work: impl FnOnce(&mut StoredIndex, &mut Call) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if self.state.is_corrupt {
            return Ok(());
        }
        let before = self.state.clone();
        match self.note_if_complete(call).and_then(|()| work(self, call)) {
            Err(Failure::Store(StoreError::Corrupt(_))) => {
                call.unsaved.clear();
                self.state = IndexState::corrupt();
            }
            result => result?,
        }
        if self.state == before {
            return call.check_budget();
        }
        call.log().resize_index(&self.definition, before.totals.bytes, self.state.totals.bytes)?;
        self.save_state(call)
    }

    pub(super) fn save_state(&self, call: &mut Call) -> Result<(), Failure> {
        call.log().put(self.id().key(STATE, b""), Some(self.state.encode()));
        call.check_budget()
    }

    pub(super) fn document_record(
        &self,
        call: &mut Call,
        store_key: &[u8],
    ) -> Result<Option<DocumentRecord>, Failure> {
        call.index_record(&self.id().document_key(store_key))
    }

    /// Reads the record and the row of a changed document ahead.
    fn probe_document(&self, probe: &Probe, change: &DocumentChange) -> Option<Row> {
        let record = probe.get(&self.id().document_key(&change.store_key)).ok()??;
        self.probe_row(probe, decode::<DocumentRecord>(record).ok()?.id)
    }

    /// Makes the index reflect the current value of a key, on behalf of background work.
    pub(super) fn update(
        &mut self,
        call: &mut Call,
        store_key: &[u8],
        key: &[u8],
        old: Option<DocumentRecord>,
    ) -> Result<(), Failure> {
        let head = self.document(call, store_key, key)?;
        let new = head.map(|head| self.index_document(call, key, &head, old, Excess::Report)).transpose()?;
        self.replace_document(call, store_key, old, new)
    }

    /// Makes the index reflect a write. Only a client that adds data can run out of budget here, so
    /// imports never get stuck, and an unindexed document can always be changed or moved.
    ///
    /// `is_alone` says that the command names this key and changes no other in the index, and
    /// `corrected_bytes` sums up the over-budget documents that it has queued again.
    fn apply(
        &mut self,
        call: &mut Call,
        change: &DocumentChange,
        is_alone: bool,
        corrected_bytes: &mut u64,
    ) -> Result<(), Failure> {
        let DocumentChange { store_key, key, kind, old_bytes, .. } = change;
        let old = self.document_record(call, store_key)?;
        let Some(head) = self.document(call, store_key, key)? else {
            return self.replace_document(call, store_key, old, None);
        };
        let bytes = document_bytes(&head);
        // Rewriting much of a document may bring it within the budget, even if it doesn't shrink.
        // The arguments count only once, or a small write could retry any number of documents.
        let is_correction = old.is_some_and(|old| old.status == Status::OverBudget)
            && 4 * call.args().iter().map(|arg| arg.len() as u64).sum::<u64>() >= *corrected_bytes + bytes;
        if is_correction {
            *corrected_bytes += bytes;
        }
        // A conversion makes a document larger, even if its text has shrunk.
        let keeps_data = bytes >= *old_bytes && call.budget.converted_bytes == 0 && !is_correction;
        let adds_data = keeps_data && call.spec().has(DENYOOM);
        let is_minor_change = *kind == ChangeKind::Value
            && (adds_data || keeps_data && matches!(call.spec().effect, Effect::Updates(_)));
        let may_exceed_budget = match old.map(|old| old.status) {
            Some(Status::OverBudget) => true,
            Some(Status::Indexed) if !call.is_imported() => false,
            _ => bytes >= LARGE_BYTES,
        };
        // A document may always move within the index, and an unindexed one may always shrink.
        let is_checked = call.rules().enforces_index_limits
            && (is_alone || call.spec().has(DENYOOM))
            && (adds_data || old.is_none_or(|old| old.status == Status::Indexed))
            && !self.may_have_been_too_large(old, *old_bytes, bytes)
            && !planted(Mutant::OversizedDocumentStored);
        let is_of_client = self.definition.is_live() && !call.is_imported();
        let new = match old {
            Some(old) if *kind == ChangeKind::Expiry => old,
            // Trying again would waste a whole budget on each write, such as an `HINCRBY`.
            Some(old) if old.status == Status::OverBudget && is_minor_change => old,
            _ if is_checked && is_of_client && !call.spec().has(INTERNAL) => {
                self.index_document(call, key, &head, old, Excess::Refuse)?
            }
            _ if adds_data && is_of_client => self.index_document(call, key, &head, old, Excess::Report)?,
            _ if may_exceed_budget => {
                call.log().indexes.debts.insert(self.id(), WEIGHT_MAX);
                let record = old.unwrap_or_else(|| DocumentRecord {
                    fields: 0,
                    ..self.write_unindexed(call, key, Status::OverBudget)
                });
                DocumentRecord { field_expiry: Some(DEFERRED), ..record }
            }
            _ => self.index_document(call, key, &head, old, Excess::Report)?,
        };
        self.replace_document(call, store_key, old, Some(DocumentRecord { end: head.end(), ..new }))
    }

    /// Whether a document may have exceeded a limit even before a write changed its size.
    fn may_have_been_too_large(&self, old: Option<DocumentRecord>, old_bytes: u64, bytes: u64) -> bool {
        match old {
            Some(DocumentRecord { status: Status::TooLarge | Status::OverBudget, .. }) => true,
            Some(old) if old.fields == self.definition.schema.fields.len() as u64 => false,
            // The old value is gone, and no backfill has analyzed it, so its size has to tell.
            _ => old_bytes > 0 && old_bytes >= LARGE_BYTES.min(bytes / 2),
        }
    }

    /// Writes the row, postings and vectors of a document, and returns its new record.
    fn index_document(
        &mut self,
        call: &mut Call,
        key: &[u8],
        head: &Head,
        old: Option<DocumentRecord>,
        excess: Excess,
    ) -> Result<DocumentRecord, Failure> {
        let start_weight = call.log().usage.weight();
        let old_id = old.filter(|old| old.status == Status::Indexed).map(|old| old.id);
        let (old_row, vectors) = old_id.map(|id| self.row_and_vectors(call, id)).transpose()?.unzip();
        let Analysis { result, field_expiry } = self.analyze(call, key, head, old_row.as_ref())?;
        let record = match result {
            Ok(analyzed) => {
                let record = self.new_record(old_id, Status::Indexed, key);
                let length = analyzed.row.length().into();
                let bytes =
                    self.write_row(call, record.id, old_row, vectors.unwrap_or_default(), analyzed)?;
                DocumentRecord { length, bytes: record.bytes + bytes, ..record }
            }
            Err(Error::TooLarge(reason)) if excess == Excess::Refuse => {
                let [key, name] = [key, &self.definition.name[..]].map(printable);
                let text = format!(
                    "ERR not executed: '{key}' would exceed a limit of index '{name}': {reason}; split the \
                     document, or keep that content in a NOINDEX field"
                );
                return Err(FixedLimit::IndexedContent.error_from(text).into());
            }
            Err(reason) => {
                let is_invalid =
                    matches!(reason, Error::Unindexable(_)) && call.rules().enforces_index_limits;
                let status = if is_invalid { Status::Invalid } else { Status::TooLarge };
                self.write_failure(call, key, status, reason.to_string())
            }
        };
        // Writes must not create background work faster than it gets done.
        if self.state.totals.removed > 0 || field_expiry.is_some() {
            let state = call.log();
            *state.indexes.debts.entry(self.id()).or_default() += 2 * (state.usage.weight() - start_weight);
        }
        Ok(DocumentRecord { end: head.end(), field_expiry, ..record })
    }

    /// Records why a document can't be indexed, and returns its new record.
    pub(super) fn write_failure(
        &mut self,
        call: &mut Call,
        key: &[u8],
        status: Status,
        reason: String,
    ) -> DocumentRecord {
        let failure = LastFailure(Bytes::copy_from_slice(key), reason);
        call.log().put(self.id().key(LAST_FAILURE, b""), Some(failure.encode()));
        self.write_unindexed(call, key, status)
    }

    fn write_unindexed(&mut self, call: &mut Call, key: &[u8], status: Status) -> DocumentRecord {
        let record = self.new_record(None, status, key);
        let row = RowRecord::Failed(Bytes::copy_from_slice(key));
        call.log().put(self.id().row_key(record.id), Some(row.encode()));
        record
    }

    fn new_record(&mut self, id: Option<u64>, status: Status, key: &[u8]) -> DocumentRecord {
        self.state.last_id += u64::from(id.is_none());
        DocumentRecord {
            id: id.unwrap_or(self.state.last_id),
            status,
            fields: self.definition.schema.fields.len() as u64,
            length: 0,
            bytes: DOCUMENT_BYTES + key.len() as u64,
            end: None,
            field_expiry: None,
        }
    }

    /// Replaces a row, and returns the size of the new one with its postings and vectors.
    fn write_row(
        &self,
        call: &mut Call,
        id: u64,
        old: Option<Row>,
        mut vectors: Vectors,
        new: Analyzed,
    ) -> Result<u64, Failure> {
        let postings = new.row.postings().count() as u64;
        call.spend_on_elements(POSTING_ELEMENTS * postings)?;
        let length = new.row.length();
        if old.as_ref().map(Row::length) != Some(length) {
            let edit = if old.is_some() { Edit::Update } else { Edit::Insert };
            self.edit(call, list::ALL, (0, id), edit(length.into()))?;
        }
        self.change_postings(call, id, Row::difference(old.as_ref(), &new.row))?;
        for (field, bytes) in &new.vectors {
            if let Some(position) = vectors.iter().position(|(other, _)| other == field) {
                self.remove_vector(call, id, vectors.remove(position))?;
            }
            if let Some(bytes) = bytes {
                // Servers cache vectors by their value ids, so each version gets a new one.
                let vector = call.log().store_chunks(bytes);
                self.edit(call, &list::vectors(*field), (0, id), Edit::Insert(vector.id.0))?;
                vectors.push((*field, vector));
            }
        }
        let vector_bytes: u64 = vectors.iter().map(|(_, vector)| POSTING_BYTES + vector.len).sum();
        let bytes = new.row.encoded().len() as u64 + POSTING_BYTES * postings + vector_bytes;
        if old.as_ref() != Some(&new.row) || !new.vectors.is_empty() {
            call.log().put(self.id().row_key(id), Some(RowRecord::Indexed(new.row, vectors).encode()));
        }
        Ok(bytes)
    }

    /// Replaces the record of a key, and adjusts the totals and the lists of records. An id that
    /// falls out of use keeps its postings for now, so the cost doesn't depend on its size.
    pub(super) fn replace_document(
        &mut self,
        call: &mut Call,
        store_key: &[u8],
        old: Option<DocumentRecord>,
        new: Option<DocumentRecord>,
    ) -> Result<(), Failure> {
        if old == new {
            return Ok(());
        }
        let [old_due, new_due] = [old, new].map(|record| record?.due());
        if old_due != new_due {
            if let Some(due) = old_due {
                self.edit(call, DUE_LIST, (due.order, due.id), Edit::Remove)?;
            }
            if let Some(due) = new_due {
                self.edit(call, DUE_LIST, (due.order, due.id), Edit::Insert(due.value))?;
                call.log().indexes.schedule(self.id(), due.order);
            }
        }
        let [old_id, new_id] =
            [old, new].map(|record| Some(record.filter(DocumentRecord::may_be_too_large)?.id));
        if self.state.is_new && old_id != new_id {
            if let Some(id) = old_id {
                self.edit(call, OVERSIZED, (0, id), Edit::Remove)?;
            }
            if let Some(id) = new_id {
                self.edit(call, OVERSIZED, (0, id), Edit::Insert(0))?;
            }
        }
        if let Some(old) = old {
            self.state.totals.add(-1, &old);
            match old.status {
                _ if new.is_some_and(|new| new.id == old.id) => {}
                Status::Indexed => {
                    self.edit(call, DUE_LIST, (REMOVED, old.id), Edit::Insert(0))?;
                    self.state.totals.removed += 1;
                    call.log().indexes.schedule(self.id(), 0);
                }
                Status::TooLarge | Status::OverBudget | Status::Invalid => {
                    call.log().put(self.id().row_key(old.id), None)
                }
            }
        }
        if let Some(new) = new {
            self.state.totals.add(1, &new);
        }
        call.log().put(self.id().document_key(store_key), new.map(|new| new.encode()));
        Ok(())
    }

    /// Purges more postings of a removed document that has already lost the first `purged`. Its
    /// vectors and its row go last.
    pub(super) fn purge(&mut self, call: &mut Call, id: u64, purged: u64) -> Result<(), Failure> {
        let (row, vectors) = self.row_and_vectors(call, id)?;
        let mut postings = row.postings().skip(purged as usize);
        self.change_postings(call, id, postings.by_ref().take(PURGED_AT_ONCE).map(Change::Remove))?;
        if postings.next().is_some() {
            self.edit(call, DUE_LIST, (REMOVED, id), Edit::Update(purged + PURGED_AT_ONCE as u64))?;
            return Ok(());
        }
        for vector in vectors {
            self.remove_vector(call, id, vector)?;
        }
        self.edit(call, list::ALL, (0, id), Edit::Remove)?;
        self.edit(call, DUE_LIST, (REMOVED, id), Edit::Remove)?;
        call.log().put(self.id().row_key(id), None);
        self.state.totals.removed = self.state.totals.removed.saturating_sub(1);
        Ok(())
    }

    /// Reads a row and validates all of it, so that corruption can't spread to the postings.
    fn row_and_vectors(&self, call: &mut Call, id: u64) -> Result<(Row, Vectors), Failure> {
        match self.row_record(call, id)? {
            RowRecord::Indexed(row, vectors) => {
                Ok((Row::decode(row.encoded().clone()).map_err(search_failure)?, vectors))
            }
            RowRecord::Failed(_) => Err(inconsistent()),
        }
    }

    fn remove_vector(
        &self,
        call: &mut Call,
        id: u64,
        (field, vector): (FieldId, Chunked),
    ) -> Result<(), Failure> {
        call.log().discard_chunks(&vector);
        self.edit(call, &list::vectors(field), (0, id), Edit::Remove).map(drop)
    }

    /// Changes the postings of a document, and the dictionary if words appear or disappear.
    fn change_postings<'r>(
        &self,
        call: &mut Call,
        id: u64,
        changes: impl Iterator<Item = Change<'r>>,
    ) -> Result<(), Failure> {
        let mut words = Vec::new();
        for change in changes {
            let (edit, posting) = match change {
                Change::Insert(posting) => (Edit::Insert(posting.value), posting),
                Change::Update(posting) => (Edit::Update(posting.value), posting),
                Change::Remove(posting) => (Edit::Remove, posting),
            };
            if self.edit(call, &posting.list, (posting.order, id), edit)?
                && list::is_word(&self.definition.schema, &posting.list)
            {
                words.push((posting.list, matches!(edit, Edit::Insert(_))));
            }
        }
        if words.is_empty() {
            return Ok(());
        }
        let mut dictionary = self.list(call, DICTIONARY)?;
        let mut is_consistent = true;
        for (name, is_new) in words {
            is_consistent &= dictionary.set_name(call, &name, is_new)? != is_new;
        }
        save_list(call, self.id().key(LIST, DICTIONARY), &mut dictionary)?;
        if is_consistent { Ok(()) } else { Err(inconsistent()) }
    }

    /// Changes the posting at `(order, id)`, and returns whether that created or emptied the list.
    fn edit(&self, call: &mut Call, name: &[u8], place: (u64, u64), edit: Edit) -> Result<bool, Failure> {
        let key = self.id().key(LIST, name);
        let mut list: PostingList = call.index_record(&key)?.unwrap_or_default();
        let (should_exist, value) = match edit {
            Edit::Insert(value) => (false, Some(value)),
            Edit::Update(value) => (true, Some(value)),
            Edit::Remove => (true, None),
        };
        let was_empty = list.is_empty();
        let existed = list.set(call, place, value)?;
        save_list(call, key, &mut list)?;
        if existed == should_exist { Ok(was_empty != list.is_empty()) } else { Err(inconsistent()) }
    }
}

/// Writes the record of a list. An empty list has none.
fn save_list(call: &mut Call, key: Bytes, list: &mut PostingList) -> Result<(), Failure> {
    call.prepare_save(list)?;
    call.log().put(key, (!list.is_empty()).then(|| list.encode()));
    Ok(())
}
