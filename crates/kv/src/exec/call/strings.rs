//! The prices and caches of string reads, and replies with whole strings.

use std::ops::Range;

use bytes::Bytes;

use super::{Call, State};
use crate::{
    Failure, Reply, StoreError,
    data::record::{Chunked, Stored},
    exec::spec::READONLY,
    store::layout::CHUNK_BYTES,
};

/// Work of copying a whole chunk, in addition to one step for its lookup. It includes the page
/// faults of a long buffer.
const COPY_STEPS_PER_CHUNK: u64 = 3;

impl Call<'_, '_> {
    /// Replies with a string, or nil.
    pub(crate) fn value(&mut self, value: Option<Stored>) -> Result<Reply, Failure> {
        let Some(value) = value else { return Ok(Reply::Nil) };
        self.budget.take(value.len(), 1)?;
        self.whole(value)
    }

    /// Replies with several strings. Checks their total length before reading any of them.
    pub(crate) fn values(&mut self, values: Vec<Option<Stored>>) -> Result<Reply, Failure> {
        self.budget.take(values.iter().flatten().map(Stored::len).sum(), values.len())?;
        let mut replies = Vec::with_capacity(values.len());
        for value in values {
            replies.push(value.map_or(Ok(Reply::Nil), |value| self.whole(value))?);
        }
        Ok(Reply::Array(replies))
    }

    /// Counts the work of reading a part of a string: looking up its chunks, and copying them.
    pub(super) fn spend_on_string(&mut self, value: &Stored, part: &Range<u64>) -> Result<(), Failure> {
        const CHUNK: u64 = CHUNK_BYTES as u64;
        let bytes = part.end - part.start;
        let copying = COPY_STEPS_PER_CHUNK * bytes / CHUNK;
        self.spend(match value {
            _ if !self.prices().charges_chunk_lookups => bytes / CHUNK,
            Stored::Inline(_) => bytes / CHUNK,
            Stored::Chunked(_) => copying + part.end.div_ceil(CHUNK) - part.start / CHUNK,
            // Its pages are counted as they are read.
            Stored::Sparse(_) => copying,
        })
    }

    /// Returns the estimate of a HyperLogLog. Only a read outside the log may take it from the
    /// cache instead of calling `compute`, because that saves steps.
    pub(crate) fn estimate(
        &mut self,
        value: &Stored,
        compute: fn(&mut Call, &Stored) -> Result<u64, Failure>,
    ) -> Result<u64, Failure> {
        let version = if let Stored::Chunked(chunked) = value { chunked.long_string() } else { None };
        let (&State::View(view, _), Some(version)) = (&self.state, version) else {
            return compute(self, value);
        };
        if let Some(estimate) = view.cached_estimate(version) {
            return Ok(estimate);
        }
        let estimate = compute(self, value)?;
        view.cache_estimate(version, estimate);
        Ok(estimate)
    }

    fn whole(&mut self, value: Stored) -> Result<Reply, Failure> {
        if let Stored::Chunked(chunked) = &value
            && let Some(bytes) = self.cached(chunked)?
        {
            self.spend(chunked.len / CHUNK_BYTES as u64)?;
            return Ok(Reply::Bytes(bytes));
        }
        match value {
            Stored::Inline(bytes) => Ok(Reply::Bytes(bytes)),
            // All replicas must count the steps for its pages.
            Stored::Sparse(_) => self.read(&value, 0..value.len()).map(Reply::Bytes),
            // All replicas read the value of a write such as `GETDEL`, because all must undo the
            // write if the value is corrupt.
            Stored::Chunked(_) if !self.spec().has(READONLY) => {
                self.read(&value, 0..value.len()).map(Reply::Bytes)
            }
            Stored::Chunked(_) if self.budget.wanted => match self.read(&value, 0..value.len()) {
                Err(Failure::Store(StoreError::Corrupt(reason))) => {
                    self.reply_corruption.get_or_insert(reason);
                    Ok(Reply::Nil)
                }
                result => result.map(Reply::Bytes),
            },
            Stored::Chunked(_) => {
                // No client of this server needs the value, but all replicas must count the same
                // steps.
                self.spend_on_string(&value, &(0..value.len()))?;
                Ok(Reply::Nil)
            }
        }
    }

    fn cached(&self, chunked: &Chunked) -> Result<Option<Bytes>, StoreError> {
        let Some(string) = chunked.long_string() else { return Ok(None) };
        match &self.state {
            // The store lacks the chunks that the batch has changed.
            State::Log(_) => Ok(None),
            State::View(view, _) => view.long_string(string),
            State::Record(record, _) => Ok((record.strings)(string)),
        }
    }
}
