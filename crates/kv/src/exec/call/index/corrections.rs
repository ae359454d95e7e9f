//! Keeps queries exact while background work is pending, by hiding outdated rows and analyzing
//! their documents on the fly.
//!
//! A large document that has exceeded the budget stays an indexing failure until the background
//! work has tried it again. Otherwise, every query would repeat an analysis that is likely to fail.
//! A new index makes its queries wait for that attempt.

use pontoon_resp::ErrorCode;
use pontoon_search::{Analyzed, Corrections, Error, FieldId, Unindexed, printable};

use super::{SCAN_STEPS, StoredIndex, inconsistent, successor, update::LARGE_BYTES};
use crate::{
    Call, Failure, FixedLimit, Limit,
    data::index::{DUE_LIST, DocumentRecord, KEY_EXPIRES, REMOVED, Status, document_bytes},
    store::layout::head_key,
};

/// Maximum number of keys that a query visits in place of the backfill.
const UNVISITED_KEYS_MAX: u64 = 100_000;
/// Maximum memory of the documents that a query analyzes.
const ANALYZED_BYTES_MAX: usize = 16 << 20;

struct Collector<'i> {
    index: &'i StoredIndex,
    corrections: Corrections,
    analyzed_bytes: usize,
}

impl StoredIndex {
    /// Returns the differences between the index and its documents, for a query that uses no field
    /// after `last_field`. Fails with `INDEXING` if there are too many.
    pub(crate) fn corrections(
        &self,
        call: &mut Call,
        last_field: Option<FieldId>,
    ) -> Result<Corrections, Failure> {
        self.check_intact()?;
        if call.is_in_log() {
            call.log().usage.features.queries = true;
        }
        if let Some(times) = call.undecided_times()
            && self.count(call, DUE_LIST, times)? > 0
        {
            return Err(Failure::Undecided);
        }
        self.check_oversized(call)?;
        let mut collector = Collector { index: self, corrections: Corrections::default(), analyzed_bytes: 0 };
        collector.add_due(call)?;
        if self.state.is_backfilling() && last_field.unwrap_or(0) as u64 >= self.state.complete_fields {
            collector.add_unvisited(call)?;
        }
        Ok(collector.corrections)
    }

    pub(super) fn check_intact(&self) -> Result<(), Failure> {
        if self.state.is_corrupt { Err(inconsistent()) } else { Ok(()) }
    }
}

impl Collector<'_> {
    fn add_due(&mut self, call: &mut Call) -> Result<(), Failure> {
        let now_ms = call.expired_until().0;
        let mut changed = Vec::new();
        let hidden = &mut self.corrections.hidden;
        let ids_max = call.buffer_bytes_max() as usize / 16;
        self.index.list(call, DUE_LIST)?.visit(call, (0, 0), &mut |due| {
            if due.order > now_ms {
                return false;
            }
            let is_gone = due.order == REMOVED || due.value == KEY_EXPIRES;
            if is_gone {
                hidden.push(due.id)
            } else {
                changed.push(due.id)
            }
            hidden.len() + changed.len() <= ids_max
        })?;
        if hidden.len() + changed.len() > ids_max {
            call.report_lack_of_room();
            return self.give_up(call);
        }
        for id in changed {
            let row = self.index.row_record(call, id)?;
            let store_key = head_key(self.index.definition.database, row.key());
            let old = self.index.document_record(call, &store_key)?;
            self.add(call, &store_key, row.key(), old)?;
        }
        Ok(())
    }

    fn add_unvisited(&mut self, call: &mut Call) -> Result<(), Failure> {
        let index = self.index;
        let now_ms = call.expired_until().0;
        let keys = index.backfill_keys(call.counts(index.definition.database)?.keys);
        if keys > index.state.visited + UNVISITED_KEYS_MAX {
            return self.give_up(call);
        }
        call.spend(SCAN_STEPS)?;
        let mut from = index.state.backfill.clone();
        let mut visited = 0;
        while visited <= UNVISITED_KEYS_MAX {
            let heads = index.next_heads(call, &from)?;
            let Some((last, _)) = heads.last() else { return Ok(()) };
            from = successor(last);
            visited += heads.len() as u64;
            for (store_key, record) in heads {
                let Some((key, old)) = index.needs_backfill(call, &store_key, record)? else { continue };
                // `add_due` has covered the others.
                if old.and_then(|old| old.due()).is_none_or(|due| due.order > now_ms) {
                    self.add(call, &store_key, &key, old)?;
                }
            }
        }
        self.give_up(call)
    }

    /// Analyzes the current value of a key, in place of the row that its `old` record may have.
    fn add(
        &mut self,
        call: &mut Call,
        store_key: &[u8],
        key: &[u8],
        old: Option<DocumentRecord>,
    ) -> Result<(), Failure> {
        let id = old.filter(|old| old.status == Status::Indexed).map(|old| old.id);
        self.corrections.hidden.extend(id);
        let Some(head) = self.index.document(call, store_key, key)? else { return Ok(()) };
        // This fails if the key may have just expired. The due list lacks unvisited documents.
        call.exists(self.index.definition.database, &head)?;
        if old.is_some_and(|old| old.has_exceeded_budget()) && document_bytes(&head) >= LARGE_BYTES {
            return if self.index.state.is_new { self.give_up(call) } else { Ok(()) };
        }
        let analysis = match self.index.analyze(call, key, &head, None) {
            // The document may still fit the larger budget of the background work.
            Err(Failure::Command(error)) => {
                call.check_budget()?;
                if error.limit() == Some(Limit::ReplyBytes) {
                    call.report_lack_of_room();
                }
                return self.give_up(call);
            }
            analysis => analysis?,
        };
        if self.index.state.is_new && matches!(analysis.result, Err(Error::TooLarge(_))) {
            return Err(self.index.oversized_error(key));
        }
        if let Ok(Analyzed { row, vectors }) = analysis.result {
            let documents = &mut self.corrections.documents;
            let id = id.unwrap_or(self.index.state.last_id + 1 + documents.len() as u64);
            let document = Unindexed { id, row, vectors };
            self.analyzed_bytes += document.bytes();
            documents.push(document);
        }
        // The query itself needs the other half of the memory.
        if call.check_memory(2 * self.analyzed_bytes).is_err() {
            call.report_lack_of_room();
            return self.give_up(call);
        }
        if self.analyzed_bytes > ANALYZED_BYTES_MAX { self.give_up(call) } else { Ok(()) }
    }

    fn give_up(&self, call: &mut Call) -> Result<(), Failure> {
        let activity = match self.index.summary(call)?.progress {
            Some(progress) => format!("being built ({}% done)", (100.0 * progress) as u8),
            None => "catching up with changed, deleted or expired data".to_owned(),
        };
        let code = call.waiting_code(ErrorCode::Indexing);
        let name = printable(&self.index.definition.name);
        let text = format!("{code} not executed: index '{name}' is {activity}; try again later");
        Err(FixedLimit::IndexBacklog.error_from(text).into())
    }
}
