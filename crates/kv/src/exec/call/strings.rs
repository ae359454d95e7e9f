//! Builds replies from whole string values.

use bytes::Bytes;

use super::{Call, State};
use crate::{
    Failure, Reply, StoreError,
    data::record::{Chunked, Stored},
    exec::spec::READONLY,
    store::layout::CHUNK_BYTES,
};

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
                self.spend(value.len() / CHUNK_BYTES as u64)?;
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
