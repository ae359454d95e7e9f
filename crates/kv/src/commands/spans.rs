//! Working copies of the scattered parts of a string that a command reads and changes.

use std::ops::Range;

use bytes::Bytes;

use crate::{Call, Failure, data::record::Stored, store::layout::CHUNK_BYTES};

const CHUNK: u64 = CHUNK_BYTES as u64;

/// Parts of a string, in order. No two share a chunk, so that none is read or written repeatedly.
pub(super) struct Spans(Vec<Span>);

pub(super) struct Span {
    /// Position of the first byte in the string.
    pub(super) start: u64,
    pub(super) text: Vec<u8>,
    /// Whether `text` differs from the stored string, or extends it.
    pub(super) has_changed: bool,
}

impl Spans {
    /// Reads spans that cover `parts`. The string is zero-padded to `min_len` bytes, and spans are
    /// clipped at its end. `is_sparse` says whether it's sparse, or about to become so.
    pub(super) fn read(
        call: &mut Call,
        value: Option<&Stored>,
        mut parts: Vec<Range<u64>>,
        min_len: u64,
        is_sparse: bool,
    ) -> Result<Spans, Failure> {
        let is_whole = !call.prices().accesses_parts_of_strings;
        parts.sort_unstable_by_key(|part| part.start);
        parts.dedup_by(|later, earlier| {
            let joins = match is_sparse {
                true => later.start <= earlier.end,
                false => later.start < earlier.end.next_multiple_of(CHUNK) || is_whole,
            };
            if joins {
                earlier.end = earlier.end.max(later.end);
            }
            joins
        });
        let len = value.map_or(0, Stored::len);
        let mut spans = Vec::with_capacity(parts.len());
        for Range { start, end } in parts {
            let mut text = match value {
                Some(value) if start < len => call.read(value, start..len.min(end))?.to_vec(),
                _ => Vec::new(),
            };
            let extended = min_len.min(end).saturating_sub(start);
            call.spend(extended / CHUNK)?;
            let has_changed = extended as usize > text.len();
            if has_changed {
                text.resize(extended as usize, 0);
            }
            spans.push(Span { start, text, has_changed });
        }
        Ok(Spans(spans))
    }

    /// The span for a position in one of the parts that were read.
    pub(super) fn at(&mut self, position: u64) -> &mut Span {
        let after = self.0.partition_point(|span| span.start <= position);
        &mut self.0[after - 1]
    }

    pub(super) fn has_changed(&self) -> bool {
        self.0.iter().any(|span| span.has_changed)
    }

    /// The offsets and bytes to write back.
    pub(super) fn into_patches(self, call: &Call) -> Vec<(u64, Bytes)> {
        let is_whole = !call.prices().accesses_parts_of_strings;
        let is_written = |span: &Span| span.has_changed || is_whole && !span.text.is_empty();
        self.0.into_iter().filter(is_written).map(|span| (span.start, span.text.into())).collect()
    }
}
