//! Buffers that are subject to the script's memory limits.

#![expect(clippy::disallowed_methods, reason = "these types admit their memory first")]

use super::run::{Run, Stop, Stopping};
use crate::Bound;

/// A library function's output buffer, which counts toward the script's memory.
pub(crate) struct Output<'a> {
    run: &'a Run,
    bytes: Vec<u8>,
    /// Memory that the run has granted. It's never less than the length of `bytes`.
    admitted: usize,
}

impl<'a> Output<'a> {
    pub(crate) fn new(run: &'a Run) -> Output<'a> {
        Output { run, bytes: Vec::new(), admitted: 0 }
    }

    pub(crate) fn push(&mut self, byte: u8) -> Result<(), Stopping> {
        self.admit(1)?;
        self.bytes.push(byte);
        Ok(())
    }

    pub(crate) fn extend(&mut self, bytes: &[u8]) -> Result<(), Stopping> {
        self.admit(bytes.len())?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    pub(crate) fn extend_with(&mut self, bytes: impl ExactSizeIterator<Item = u8>) -> Result<(), Stopping> {
        self.admit(bytes.len())?;
        self.bytes.extend(bytes);
        Ok(())
    }

    pub(crate) fn repeat(&mut self, bytes: &[u8], times: usize) -> Result<(), Stopping> {
        self.admit(bytes.len().saturating_mul(times))?;
        if let [byte] = bytes {
            self.bytes.resize(self.bytes.len() + times, *byte);
        } else if !bytes.is_empty() {
            (0..times).for_each(|_| self.bytes.extend_from_slice(bytes));
        }
        Ok(())
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
    }

    /// Makes room for more bytes. The room at least doubles, so it rarely has to grow.
    fn admit(&mut self, more: usize) -> Result<(), Stopping> {
        let needed = self.bytes.len().saturating_add(more);
        if needed <= self.admitted {
            return Ok(());
        }
        if needed > self.run.block_bytes_max() {
            self.run.stop(Stop::Bound(Bound::Block));
            return Err(Stopping);
        }
        let admitted = needed.max(2 * self.admitted).max(64).min(self.run.block_bytes_max());
        self.run.admit(admitted)?;
        self.run.buffer_resized(self.admitted, admitted);
        self.admitted = admitted;
        self.bytes.reserve_exact(admitted - self.bytes.len());
        Ok(())
    }
}

impl Drop for Output<'_> {
    fn drop(&mut self) {
        self.run.buffer_resized(self.admitted, 0);
    }
}

/// A temporary concatenation, which [holds](Run::hold) its memory until it's dropped.
pub(crate) struct Joined<'a> {
    run: &'a Run,
    bytes: Vec<u8>,
}

impl<'a> Joined<'a> {
    pub(crate) fn new(run: &'a Run, parts: &[&[u8]]) -> Result<Joined<'a>, Stopping> {
        run.hold(parts.iter().map(|part| part.len()).sum())?;
        Ok(Joined { run, bytes: parts.concat() })
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Joined<'_> {
    fn drop(&mut self) {
        self.run.release(self.bytes.len());
    }
}

/// Appends an element that has already been counted, and [holds](Run::hold) the list's spare
/// capacity for the rest of the script.
#[inline]
pub(crate) fn append<T>(
    run: &Run,
    list: &mut Vec<T>,
    element_bytes: usize,
    element: T,
) -> Result<(), Stopping> {
    // The length decides, because replicas can't rely on having the same capacity.
    if list.is_empty() || (list.len() >= 4 && list.len().is_power_of_two()) {
        let more = list.len().max(4);
        run.hold(more * element_bytes)?;
        list.reserve_exact(more);
    }
    run.release(element_bytes);
    list.push(element);
    Ok(())
}
