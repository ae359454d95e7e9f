//! Chooses the layout in which a command stores JSON, so that splitting never causes a refusal.
//!
//! Splitting takes extra space, so it's skipped if the disks or the database are short of room.
//! *Converting* a value that was stored unsplit is work that the client hasn't asked for, so it has
//! an allowance of its own, on top of the request's budget, and stops far below the size limit.

use std::mem;

use bytes::Bytes;

use super::Call;
use crate::{
    Failure,
    data::{
        collection::{Collection, Document, Kind, Layout, Style},
        counts::Counts,
    },
    store::layout::CHUNK_BYTES,
};

/// A split value takes up to this many times the length of its text, if its members are tiny.
pub(crate) const GROWTH_MAX: u64 = 4;
/// A request may spend one part in this many of `write-memory-max` on conversions. By default, that
/// covers an entry of `value-bytes-max`.
const ALLOWANCE_PARTS: u64 = 8;
/// Conversions may fill a database up to one part in this many of its size limit. The rest belongs
/// to the user's data, so a conversion never starts an eviction.
const QUOTA_PARTS: u64 = 2;
/// Memory for indexing a member: its share of the index, and its entry in a leaf of level 1.
const INDEX_BYTES: u64 = 48;
const ENTRY_BYTES: u64 = 260;

/// Whether a text includes values that were stored unsplit, although they are large.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Usual,
    Unsplit,
}

#[cfg(feature = "fuzz")]
thread_local! {
    /// See `fuzz::with_split_threshold`.
    pub(crate) static SPLIT_THRESHOLD: std::cell::Cell<Option<(crate::Database, usize)>> =
        const { std::cell::Cell::new(None) };
}

impl Call<'_, '_> {
    /// Looks up a document, to read it.
    pub(crate) fn document(&mut self, key: &[u8]) -> Result<Document, Failure> {
        let collection = self.collection(key, Kind::Json)?;
        self.open_document(&collection)
    }

    pub(crate) fn open_document(&self, collection: &Collection) -> Result<Document, Failure> {
        Document::open(collection, self.layout())
    }

    /// Stores a new document, which the caller must save.
    pub(crate) fn build_document(&mut self, text: Bytes, origin: Origin) -> Result<Collection, Failure> {
        self.store_json(text.len(), origin, |call, layout| Ok(Document::build(call, text, layout)?.close()))
    }

    /// Calls `store` with the layout for texts of this total length.
    pub(crate) fn store_json<T>(
        &mut self,
        text_bytes: usize,
        origin: Origin,
        store: impl FnOnce(&mut Self, Layout) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.log().usage.features.stores_json = true;
        let layout = self.layout();
        let bytes = text_bytes as u64 * GROWTH_MAX;
        match origin {
            _ if layout.style == Style::Narrow => store(self, layout),
            Origin::Usual if self.has_room_for(bytes)? => store(self, layout),
            Origin::Unsplit if self.may_convert(bytes)? => self.convert(bytes, |call| store(call, layout)),
            _ => store(self, Layout { style: Style::Flat, ..layout }),
        }
    }

    /// Finishes the changes to a document, which the caller must save.
    pub(crate) fn close_document(&mut self, mut document: Document) -> Result<Collection, Failure> {
        self.log().usage.features.stores_json = true;
        while document.depth() > 0 {
            document.leave(self)?;
        }
        if document.lacks_index() && document.layout().style != Style::Narrow {
            let members = document.len() as u64;
            let bytes = members * INDEX_BYTES + document.bytes().min(members * ENTRY_BYTES);
            if self.may_convert(bytes)? {
                self.convert(bytes, |call| document.add_index(call))?;
            }
        }
        Ok(document.close())
    }

    fn layout(&self) -> Layout {
        let style = if self.rules().nested_json { Style::Nested } else { Style::Narrow };
        #[cfg(feature = "fuzz")]
        if let Some((database, text_bytes_max)) = SPLIT_THRESHOLD.get()
            && database == self.database()
        {
            return Layout { text_bytes_max, style };
        }
        Layout { text_bytes_max: CHUNK_BYTES, style }
    }

    /// Whether the database can grow by this much without becoming full. A cache usually can,
    /// because it's expected to evict keys for new data.
    fn has_room_for(&mut self, bytes: u64) -> Result<bool, Failure> {
        let database = self.database();
        let limits = self.limits;
        self.has_room(|mut counts| {
            counts.bytes = counts.bytes.saturating_add(bytes);
            counts.persistent_bytes = counts.persistent_bytes.saturating_add(bytes);
            !counts.is_full(database, limits, false)
        })
    }

    /// Whether the disks have room, and the database `fits` if it has a size limit. Room that the
    /// request has made doesn't count, because one that began in a full database must not grow it.
    fn has_room(&mut self, fits: impl Fn(Counts) -> bool) -> Result<bool, Failure> {
        let database = self.database();
        let limits = self.limits;
        let state = self.log();
        if state.entry.disks_full() || limits.quotas.of(database).bytes_max == 0 {
            return Ok(!state.entry.disks_full());
        }
        Ok(fits(state.counts_before_request(database)?) && fits(state.counts(database)?))
    }

    /// A request with a reduced step limit converts nothing, because that limit can't be extended.
    fn may_convert(&mut self, bytes: u64) -> Result<bool, Failure> {
        // The database's size lacks the earlier conversions in a document that isn't saved yet.
        let total_bytes = self.budget.converted_bytes + bytes;
        if self.budget.step_limit.is_some() || total_bytes > self.limits.write_memory_max / ALLOWANCE_PARTS {
            return Ok(false);
        }
        let bytes_max = self.limits.quotas.of(self.database()).bytes_max / QUOTA_PARTS;
        self.has_room(|counts| counts.bytes.saturating_add(total_bytes) <= bytes_max)
    }

    /// Runs `work`, and extends the request's budget by the steps and the memory that it takes.
    fn convert<T>(
        &mut self,
        bytes: u64,
        work: impl FnOnce(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.budget.converted_bytes += bytes;
        let steps_end = mem::replace(&mut self.budget.steps_end, u64::MAX);
        let memory_end = mem::replace(&mut self.budget.memory_end, u64::MAX);
        let steps = self.log().usage.steps;
        let kept_bytes = self.log().usage.kept_bytes;
        let result = self.with_temporary_memory(work);
        self.budget.steps_end = steps_end.saturating_add(self.log().usage.steps - steps);
        self.budget.memory_end = memory_end.saturating_add(self.log().usage.kept_bytes - kept_bytes);
        result
    }
}
