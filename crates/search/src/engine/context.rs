//! A query's access to its index, and its memory account.

use std::{collections::BTreeMap, mem};

use super::selection::Keys;
use crate::{Corrections, FieldId, Index, Meter, Pattern, Result, Row, Schema, Strategy, Unindexed};

/// Number of bytes that can be copied for the price of an element.
const BYTES_PER_ELEMENT: usize = 16;
/// Number of list names that are read at once.
const NAMES_PER_BATCH: usize = 1024;
/// Number of elements that a planned query reports at once. A report takes as long as an element.
const ELEMENTS_PER_REPORT: u64 = 256;

pub(super) struct Context<'a> {
    pub(super) index: &'a mut dyn Index,
    pub(super) schema: &'a Schema,
    /// Ids whose postings don't count, in ascending order.
    pub(super) hidden: Vec<u64>,
    pub(super) unindexed: BTreeMap<u64, Unindexed>,
    /// The lists that the plan has found for each pattern of the query, unless there are too many.
    pub(super) expansions: BTreeMap<*const Pattern, Vec<Vec<u8>>>,
    /// Matching, scoring and loading all need the same row in turn.
    last_row: Option<(u64, Row)>,
    held_bytes: usize,
    temporary_bytes: usize,
    /// `None` if each element must be reported right away, because its price is frozen.
    unreported_elements: Option<u64>,
}

impl<'a> Context<'a> {
    pub(super) fn new(index: &'a mut dyn Index, schema: &'a Schema) -> Self {
        let (hidden, unindexed, expansions) = Default::default();
        Context {
            unreported_elements: (index.strategy() != Strategy::Fixed).then_some(0),
            index,
            schema,
            hidden,
            unindexed,
            expansions,
            last_row: None,
            held_bytes: 0,
            temporary_bytes: 0,
        }
    }

    /// Loads the [corrections](Index::corrections), which must precede any use of postings.
    pub(super) fn correct(&mut self, last_field: Option<FieldId>) -> Result<()> {
        let Corrections { hidden, documents } = self.index.corrections(last_field)?;
        self.held_bytes += 8 * hidden.len() + documents.iter().map(Unindexed::bytes).sum::<usize>();
        self.hidden = hidden;
        self.hidden.sort_unstable();
        self.unindexed = documents.into_iter().map(|document| (document.id, document)).collect();
        Ok(())
    }

    pub(super) fn is_hidden(&self, id: u64) -> bool {
        self.hidden.binary_search(&id).is_ok()
    }

    /// Whether a document is hidden, and has no newer row.
    pub(super) fn is_removed(&self, id: u64) -> bool {
        self.is_hidden(id) && !self.unindexed.contains_key(&id)
    }

    pub(super) fn has_corrections(&self) -> bool {
        !self.hidden.is_empty() || !self.unindexed.is_empty()
    }

    pub(super) fn row(&mut self, id: u64) -> Result<Row> {
        match (self.unindexed.get(&id), &self.last_row) {
            (Some(document), _) => Ok(document.row.clone()),
            (None, Some((last, row))) if *last == id => Ok(row.clone()),
            (None, _) => {
                let row = self.index.row(id)?;
                self.last_row = Some((id, row.clone()));
                Ok(row)
            }
        }
    }

    /// Returns the stored ids of those keys that have one.
    pub(super) fn ids_of(&mut self, keys: &Keys) -> Result<Vec<u64>> {
        keys.iter().filter_map(|key| self.index.id_of(key).transpose()).collect()
    }

    /// Returns the number of postings that a plan may read to avoid reading this many rows.
    pub(super) fn postings_worth(&self, rows: u64) -> u64 {
        match self.index.strategy() {
            Strategy::Fixed => 0,
            Strategy::Planned { row_cost } => rows.saturating_mul(row_cost),
        }
    }

    pub(super) fn list_len(&mut self, list: &[u8]) -> Result<u64> {
        self.index.count(list, 0..=u64::MAX)
    }

    /// Visits the name of each list that starts with `prefix`.
    pub(super) fn for_each_list(
        &mut self,
        prefix: &[u8],
        mut visit: impl FnMut(&mut Self, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let mut names = self.index.list_names(prefix, prefix, NAMES_PER_BATCH)?;
        loop {
            names.iter().try_for_each(|name| visit(self, name))?;
            let Some(last) = names.get(NAMES_PER_BATCH - 1) else { return Ok(()) };
            names = self.index.list_names(prefix, &[last, &[0][..]].concat(), NAMES_PER_BATCH)?;
        }
    }

    /// Charges for copying or comparing this many bytes.
    pub(super) fn spend_on_bytes(&mut self, bytes: usize) -> Result<()> {
        self.spend(1 + (bytes / BYTES_PER_ELEMENT) as u64)
    }

    /// Gives back memory that was [held](Meter::hold).
    pub(super) fn release(&mut self, bytes: usize) {
        self.held_bytes = self.held_bytes.saturating_sub(bytes);
    }

    /// Counts memory that is needed only for the current record.
    pub(super) fn hold_temporary(&mut self, bytes: usize) -> Result<()> {
        self.temporary_bytes += bytes;
        self.spend_on_bytes(bytes)?;
        self.index.check_memory(self.held_bytes + self.temporary_bytes)
    }

    /// Gives back the temporary memory of the previous record.
    pub(super) fn start_record(&mut self) {
        self.temporary_bytes = 0;
    }
}

impl Meter for Context<'_> {
    #[inline]
    fn spend(&mut self, elements: u64) -> Result<()> {
        let Some(unreported) = &mut self.unreported_elements else { return self.index.spend(elements) };
        *unreported += elements;
        if *unreported < ELEMENTS_PER_REPORT { Ok(()) } else { self.index.spend(mem::take(unreported)) }
    }

    fn hold(&mut self, bytes: usize) -> Result<()> {
        self.held_bytes += bytes;
        self.spend_on_bytes(bytes)?;
        // Temporary values are left out, because they're what the caller is about to keep.
        self.index.check_memory(self.held_bytes)
    }
}
