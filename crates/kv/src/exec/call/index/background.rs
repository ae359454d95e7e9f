//! Index work between requests: backfills, expiry, purging removed documents, and freeing dropped
//! indexes.
//!
//! The work is measured by its [weight](crate::data::usage::Usage::weight). Each log entry does a
//! [`share`] that grows with the elapsed time. In addition, a request that adds to a backlog is
//! followed by twice its own indexing work, so that writers can't outrun the cleanup.
//!
//! A document is indexed in one piece, which can take far more than an entry's share. Its index
//! then [pauses](StoredIndex::pause), so that costly documents get a bounded part of the time.

use std::{mem, sync::Arc};

use bytes::Bytes;
use pontoon_search::ListEntry;

use super::{
    RECORD_STEPS, RESUMED_SCAN_STEPS, StoredIndex, inconsistent, maintenance_command, store_error, successor,
};
use crate::{
    Call, ClusterTime, Failure, Limits, StoreError,
    data::{
        import::Scope,
        index::{
            ChangeKind, DOCUMENT, DUE_LIST, Definition, DocumentRecord, IndexId, REMOVED, STATE, Status,
            chunks_of,
        },
        overlay::Overlay,
        reaper::{self, Orphan},
        record::Head,
        usage::{BYTES_PER_ELEMENT, STEP_WEIGHT},
    },
    exec::call::Budget,
    redis::slot::ScanPosition,
    store::layout::{DROPPED_INDEX, head_key, position_key, user_key},
};

/// Maximum weight of one round of work, apart from the document with which it ends.
pub(super) const WEIGHT_MAX: u64 = reaper::ENTRY_STEPS_MAX * STEP_WEIGHT;
/// Weight that an empty entry may spend for each chunk that the reaper may free.
const WEIGHT_PER_CHUNK: u64 = 16 * STEP_WEIGHT;
/// Maximum memory for indexing one document, if `write-memory-max` allows as much.
const DOCUMENT_MEMORY_MAX: u64 = 128 << 20;
/// A scan stops at this many records, or at [`SCANNED_BYTES_MAX`].
const SCANNED_RECORDS_MAX: usize = 128;
const SCANNED_BYTES_MAX: usize = 1 << 20;
/// Steps by which a document may overrun its turn without causing a pause.
const TOLERATED_STEPS: u64 = 1024;
/// Excess steps that cost a millisecond of pause, which is about eight times their duration.
const STEPS_PER_PAUSE_MS: u64 = 128;

/// Who pays for a round of work.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Payer {
    /// The work counts as part of the request that owes it, so only a backfill waits for a pause.
    Request,
    Entry,
}

/// The weight that an entry may spend, `elapsed_ms` after the previous one. An entry with writes
/// gets less, and no minimum, because its clients are waiting.
pub(crate) fn share(elapsed_ms: u64, is_empty: bool, limits: &Limits) -> u64 {
    let weight = (reaper::share(elapsed_ms, limits) * WEIGHT_PER_CHUNK).min(WEIGHT_MAX);
    if is_empty { weight } else { weight / 4 * elapsed_ms.min(2) }
}

/// Does the work that the last request owes.
#[inline(never)]
pub(crate) fn after_request(state: &mut Overlay<'_>, limits: &Limits) -> Result<(), StoreError> {
    let debts = mem::take(&mut state.indexes.debts);
    without_limits(state, limits, &mut |call| {
        take_turns(
            call,
            debts.iter().map(|(id, weight)| (*id, *weight)).collect(),
            WEIGHT_MAX,
            Payer::Request,
        )
    })
}

/// Removes the keys that the reaper has just expired from their indexes, and then does up to
/// `weight` of other work.
pub(crate) fn after_entry(state: &mut Overlay<'_>, weight: u64, limits: &Limits) -> Result<(), StoreError> {
    let now_ms = state.entry.now().0;
    if state.indexes.changes.is_empty() && state.indexes.next_work_ms() > now_ms {
        return Ok(());
    }
    // The reaper's other changes remove expired fields, which the due lists already cover.
    state.indexes.changes.retain(|change| change.kind == ChangeKind::Removal);
    let mut busy = Vec::new();
    without_limits(state, limits, &mut |call| {
        call.update_indexes(0)?;
        let hinted =
            call.log().indexes.agenda.iter().filter(|(_, time_ms)| weight > 0 && **time_ms <= now_ms);
        for id in hinted.map(|(id, _)| *id).collect::<Vec<_>>() {
            if reschedule(call, id)? {
                busy.push((id, weight));
            }
        }
        Ok(())
    })?;
    // Checking the hints differs between replicas, so the prices start afresh in a second call.
    without_limits(state, limits, &mut |call| take_turns(call, mem::take(&mut busy), weight, Payer::Entry))
}

fn without_limits(
    state: &mut Overlay<'_>,
    limits: &Limits,
    work: &mut dyn FnMut(&mut Call) -> Result<(), Failure>,
) -> Result<(), StoreError> {
    let command = maintenance_command();
    let mut budget = Budget::new(0, true);
    let mut call = Call::in_log(&command, limits, &mut budget, state);
    call.budget.steps_end = u64::MAX;
    call.budget.memory_end = u64::MAX;
    let result = work(&mut call);
    state.indexes.debts.clear();
    result.map_err(store_error)
}

/// Gives each index up to its own weight, until `weight_max` is spent. The first turn rotates.
fn take_turns(
    call: &mut Call,
    mut turns: Vec<(IndexId, u64)>,
    weight_max: u64,
    payer: Payer,
) -> Result<(), Failure> {
    let first = call.log().entry.index().0.checked_rem(turns.len() as u64).unwrap_or(0);
    turns.rotate_left(first as usize);
    let round_end = call.log().usage.weight() + weight_max;
    for (id, weight) in turns {
        if !may_continue(call, round_end) {
            break;
        }
        let end = round_end.min(call.log().usage.weight() + weight);
        match call.log().indexes.get(id) {
            Some(index) if index.retired_until.is_some_and(|until| until <= call.now()) => {
                call.log().define_index(id, None);
            }
            Some(index) => {
                StoredIndex::open(call, index)?.maintain(call, |index, call| index.work(call, end, payer))?
            }
            None => while free_records(call, id)? && may_continue(call, end) {},
        }
        reschedule(call, id)?;
    }
    Ok(())
}

/// Whether there is weight left, and enough value ids for any document.
fn may_continue(call: &mut Call, weight_end: u64) -> bool {
    call.log().usage.weight() < weight_end && call.log().entry.used_id_quarters() < 2
}

/// Makes an index's hint in the agenda exact, and returns whether it has work now.
fn reschedule(call: &mut Call, id: IndexId) -> Result<bool, Failure> {
    let next_ms = match call.log().indexes.get(id) {
        Some(definition) => next_work_ms(call, definition)?,
        None => call.reader().get(&id.system_key(DROPPED_INDEX))?.map(|_| 0),
    };
    let agenda = &mut call.log().indexes.agenda;
    agenda.remove(&id);
    agenda.extend(next_ms.map(|next_ms| (id, next_ms)));
    Ok(next_ms.is_some_and(|next_ms| next_ms <= call.now().0))
}

fn next_work_ms(call: &mut Call, definition: Arc<Definition>) -> Result<Option<u64>, Failure> {
    let index = StoredIndex::open(call, definition)?;
    let next_ms = if index.state.is_corrupt {
        None
    } else if index.state.totals.removed > 0 {
        Some(0)
    } else if index.may_backfill(call) {
        Some(index.state.pause_end.0)
    } else {
        match index.first_due(call) {
            // Replicas get here at different times, so this must not disable the index.
            Err(Failure::Store(StoreError::Corrupt(_))) => None,
            first => first?.map(|due| due.order.max(index.state.pause_end.0)),
        }
    };
    Ok(next_ms.into_iter().chain(index.definition.retired_until.map(|until| until.0)).min())
}

/// Deletes some records of a dropped index, and returns whether there may be more.
fn free_records(call: &mut Call, id: IndexId) -> Result<bool, Failure> {
    let Some(next) = call.reader().get(&id.system_key(DROPPED_INDEX))? else { return Ok(false) };
    let records = scan_some(call, &next.max(id.key(STATE, b"")), &id.key(u8::MAX, b""))?;
    let state = call.log();
    state.put(id.system_key(DROPPED_INDEX), records.last().map(|(key, _)| successor(key)));
    for (key, record) in &records {
        for (id, numbers) in chunks_of(key, record.clone()) {
            state.cleanup.add_orphan(Orphan { id, next: numbers.start, end: numbers.end });
        }
        state.put(Bytes::copy_from_slice(key), None);
    }
    Ok(!records.is_empty())
}

/// Returns the first few records of a range, or none at its end.
fn scan_some(call: &mut Call, from: &[u8], to: &[u8]) -> Result<Vec<(Bytes, Bytes)>, Failure> {
    let mut records = Vec::new();
    let mut bytes = 0;
    call.reader().scan(from.min(to), to, &mut |key, record| {
        bytes += record.len();
        records.push((key, record));
        records.len() < SCANNED_RECORDS_MAX && bytes < SCANNED_BYTES_MAX
    })?;
    call.spend_on_elements(bytes as u64 / BYTES_PER_ELEMENT)?;
    call.spend(RESUMED_SCAN_STEPS + RECORD_STEPS * records.len() as u64)?;
    Ok(records)
}

impl StoredIndex {
    /// Works until `weight_end`. Unless the index is paused, the due list and the backfill both
    /// advance, even without weight.
    fn work(&mut self, call: &mut Call, weight_end: u64, payer: Payer) -> Result<(), Failure> {
        // Deciding this first keeps costly documents in the due list from starving the backfill.
        let is_awake = self.state.pause_end <= call.now();
        let may_analyze = is_awake || payer == Payer::Request;
        while self.process_due(call, weight_end, may_analyze)? && may_continue(call, weight_end) {}
        while is_awake && self.may_backfill(call) && self.backfill(call, weight_end)? {}
        Ok(())
    }

    /// A retired index continues its backfill only if it's revived.
    fn may_backfill(&self, call: &mut Call) -> bool {
        self.state.is_backfilling() && self.definition.is_live() && !call.log().indexes.is_paused
    }

    /// Makes up for the part of a document's `steps` that came after `weight_end`.
    ///
    /// The pause grows with the number of paused indexes, which bounds their total share. A common
    /// pause would do that too, but then one costly index would hold up all others.
    fn pause(&mut self, call: &mut Call, steps: u64, weight_end: u64) -> Result<(), Failure> {
        let excess = steps.min(call.log().usage.weight().saturating_sub(weight_end) / STEP_WEIGHT);
        // During an import of the whole cluster, there are no other writers to protect.
        if excess <= TOLERATED_STEPS || call.log().import == Some(Scope::Cluster) {
            return Ok(());
        }
        let others: Vec<_> =
            call.log().indexes.iter().filter(|other| other.id != self.id()).cloned().collect();
        let mut paused = 1;
        for other in others {
            paused += u64::from(StoredIndex::open(call, other)?.state.pause_end > call.now());
        }
        let end = ClusterTime(call.now().0.saturating_add(paused * excess / STEPS_PER_PAUSE_MS));
        self.state.pause_end = self.state.pause_end.max(end);
        Ok(())
    }

    /// Whether the backfill visits all keys, because the index may not know all of its documents.
    fn backfills_database(&self) -> bool {
        self.state.complete_fields == 0 || self.definition.schema.skip_initial_scan
    }

    /// The number of keys that the whole backfill visits, in a database with this many.
    pub(super) fn backfill_keys(&self, database_keys: u64) -> u64 {
        let totals = self.state.totals;
        if self.backfills_database() { database_keys } else { totals.documents + totals.failures }
    }

    fn first_due(&self, call: &mut Call) -> Result<Option<ListEntry>, Failure> {
        Ok(self.postings(call, DUE_LIST, (0, 0), 1)?.pop())
    }

    /// Works on the first document of the due list. Returns false if there is nothing to do yet.
    fn process_due(&mut self, call: &mut Call, weight_end: u64, may_analyze: bool) -> Result<bool, Failure> {
        match self.first_due(call)? {
            Some(due) if due.order == REMOVED => self.purge(call, due.id, due.value)?,
            _ if self.state.totals.removed > 0 => return Err(inconsistent()),
            Some(due) if may_analyze && due.order <= call.now().0 => {
                let row = self.row_record(call, due.id)?;
                let store_key = head_key(self.definition.database, row.key());
                let old = self.document_record(call, &store_key)?;
                if old.and_then(|old| old.due()) != Some(due) {
                    return Err(inconsistent());
                }
                self.update_within_limits(call, &store_key, row.key(), old, weight_end)?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Visits the next few keys, and returns whether there is weight left.
    fn backfill(&mut self, call: &mut Call, weight_end: u64) -> Result<bool, Failure> {
        let from = mem::take(&mut self.state.backfill);
        for (store_key, record) in self.next_heads(call, &from)? {
            self.state.backfill = successor(&store_key);
            self.state.visited += 1;
            if let Some((key, old)) = self.needs_backfill(call, &store_key, record)? {
                self.update_within_limits(call, &store_key, &key, old, weight_end)?;
                if !may_continue(call, weight_end) {
                    break;
                }
            }
        }
        Ok(may_continue(call, weight_end))
    }

    /// Returns the next few head records that the backfill must visit, from a store key on.
    pub(super) fn next_heads(&self, call: &mut Call, from: &[u8]) -> Result<Vec<(Bytes, Bytes)>, Failure> {
        let [start, end] =
            [ScanPosition(0), ScanPosition::END].map(|at| position_key(self.definition.database, at));
        let from = from.max(&start);
        if self.backfills_database() {
            return scan_some(call, from, &end);
        }
        let database = &start[..2];
        let mut heads = Vec::new();
        let mut bytes = 0;
        let from = self.id().key(DOCUMENT, from.strip_prefix(database).ok_or_else(inconsistent)?);
        for (key, _) in scan_some(call, &from, &self.id().key(DOCUMENT + 1, b""))? {
            let (.., name) = IndexId::parse_key(&key).ok_or_else(inconsistent)?;
            let store_key = Bytes::from([database, name].concat());
            let head = call.reader().get(&store_key)?.ok_or_else(inconsistent)?;
            call.spend(RECORD_STEPS + head.len() as u64 / STEP_WEIGHT)?;
            bytes += head.len();
            heads.push((store_key, head));
            if bytes >= SCANNED_BYTES_MAX {
                break;
            }
        }
        Ok(heads)
    }

    /// If a head record is a document that the current schema hasn't analyzed, returns its key and
    /// its record in the index.
    pub(super) fn needs_backfill(
        &self,
        call: &mut Call,
        store_key: &Bytes,
        record: Bytes,
    ) -> Result<Option<(Bytes, Option<DocumentRecord>)>, Failure> {
        let (head, tail) = Head::of_scan(store_key, record);
        let key = user_key(store_key, &tail);
        let schema = &self.definition.schema;
        call.spend_on_elements(schema.prefixes.len() as u64)?;
        if !self.is_document(call, &head) || !schema.covers(&key) {
            return Ok(None);
        }
        let old = self.document_record(call, store_key)?;
        Ok(old.is_none_or(|old| old.fields < schema.fields.len() as u64).then_some((key, old)))
    }

    /// Updates a document within the limits of a write. There is no client to refuse, so exceeding
    /// them is an indexing failure.
    fn update_within_limits(
        &mut self,
        call: &mut Call,
        store_key: &[u8],
        key: &[u8],
        old: Option<DocumentRecord>,
        weight_end: u64,
    ) -> Result<(), Failure> {
        let steps_before = call.log().usage.steps;
        let limits = Limits {
            write_memory_max: call.limits.write_memory_max.min(DOCUMENT_MEMORY_MAX),
            ..*call.limits
        };
        let command = call.command;
        let mut budget = Budget::new(0, true);
        let before = self.state.clone();
        let savepoint = call.log().open_savepoint();
        let limited = &mut Call::in_log(command, &limits, &mut budget, call.log());
        match self.update(limited, store_key, key, old) {
            Err(Failure::Command(error)) => {
                call.log().undo(savepoint);
                self.state = before;
                let failed = self.write_failure(call, key, Status::OverBudget, error.to_string());
                self.replace_document(call, store_key, old, Some(failed))?;
            }
            result => {
                call.log().close_savepoint();
                result?;
            }
        }
        // Work is counted before it's done, so a failure can count more than the budget.
        let steps = (call.log().usage.steps - steps_before).min(limits.write_steps_max.into());
        self.pause(call, steps, weight_end)
    }
}
