//! Metered access to a script's strings.

use std::slice::SliceIndex;

use super::run::{Run, Stopping};

/// Bytes that a search reads between two charges.
const CHUNK_BYTES: usize = 4096;
/// Number of bytes that `memcmp` compares in the time that a loop takes to read one.
const COMPARISON_SPEEDUP: usize = 16;

/// A script's string, or a part of one. Its length is free, but every method that looks at its
/// bytes charges for them, and fails when the budget ends.
///
/// An `effort` is the work that the caller spends on each byte, as a multiple of just reading it.
#[derive(Clone, Copy)]
pub(crate) struct Text<'a> {
    run: &'a Run,
    bytes: &'a [u8],
}

impl<'a> Text<'a> {
    pub(super) fn new(run: &'a Run, bytes: &'a [u8]) -> Text<'a> {
        Text { run, bytes }
    }

    pub(crate) fn len(self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn is_empty(self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns a part of the text, or `None` if the range is out of bounds.
    pub(crate) fn get(self, range: impl SliceIndex<[u8], Output = [u8]>) -> Option<Text<'a>> {
        Some(Text { bytes: self.bytes.get(range)?, ..self })
    }

    /// Returns a part of the text, which is empty if the range is out of bounds.
    pub(crate) fn part(self, range: impl SliceIndex<[u8], Output = [u8]>) -> Text<'a> {
        Text { bytes: self.bytes.get(range).unwrap_or_default(), ..self }
    }

    /// Pays for one pass over all bytes, and returns them. Call this again for each further pass.
    #[inline]
    pub(crate) fn read(self) -> Result<&'a [u8], Stopping> {
        self.run.charge_read(self.bytes.len())?;
        Ok(self.bytes)
    }

    /// Reads one byte. Returns `None` at the end of the text.
    #[inline]
    pub(crate) fn byte(self, offset: usize, effort: usize) -> Result<Option<u8>, Stopping> {
        self.run.charge_read(effort)?;
        Ok(self.bytes.get(offset).copied())
    }

    /// Returns the offset of the first wanted byte, and pays only for the bytes up to there.
    #[inline]
    pub(crate) fn position(
        self,
        effort: usize,
        mut is_wanted: impl FnMut(u8) -> bool,
    ) -> Result<Option<usize>, Stopping> {
        let mut start = 0;
        for chunk in self.bytes.chunks(1 + CHUNK_BYTES / effort.max(1)) {
            if let Some(offset) = chunk.iter().position(|byte| is_wanted(*byte)) {
                self.run.charge_read((offset + 1) * effort)?;
                return Ok(Some(start + offset));
            }
            self.run.charge_read(chunk.len() * effort)?;
            start += chunk.len();
        }
        Ok(None)
    }

    pub(crate) fn starts_with(self, prefix: Text<'_>) -> Result<bool, Stopping> {
        self.run.charge_read(1 + prefix.len() / COMPARISON_SPEEDUP)?;
        Ok(self.bytes.starts_with(prefix.bytes))
    }
}
