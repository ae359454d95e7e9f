//! Access to strings that may be sparse.

use std::ops::Range;

use bytes::Bytes;

use super::{Call, OpenKey};
use crate::{
    ClusterTime, CommandError, Failure,
    data::{
        collection::{Bitmap, VisitPart},
        record::{Stored, Value},
    },
    store::layout::CHUNK_BYTES,
};

const CHUNK: u64 = CHUNK_BYTES as u64;
/// Maximum length of a visited piece, which fits into the CPU's cache.
const PIECE_BYTES_MAX: u64 = 64 * CHUNK;

impl Call<'_, '_> {
    /// Visits a part of a string, in one or more pieces. The bytes between the pieces are zeros.
    pub(crate) fn visit_stored(
        &mut self,
        value: &Stored,
        part: Range<u64>,
        visit: VisitPart<Self>,
    ) -> Result<(), Failure> {
        if let Stored::Sparse(bitmap) = value {
            return bitmap.visit(self, part, visit);
        }
        // The pieces grow, so that a search which ends early reads little.
        let mut piece_bytes = if self.prices().accesses_parts_of_strings { CHUNK } else { value.len() };
        let mut start = part.start;
        loop {
            let end = part.end.min(start / CHUNK * CHUNK + piece_bytes);
            let piece = self.read(value, start..end)?;
            if !visit(self, start, piece)? || end == part.end {
                return Ok(());
            }
            start = end;
            piece_bytes = PIECE_BYTES_MAX.min(4 * piece_bytes);
        }
    }

    /// Whether a bitmap must be sparse once it has at least `len` bytes.
    pub(crate) fn needs_sparse(&self, value: Option<&Stored>, len: u64) -> bool {
        let len = value.map_or(0, Stored::len).max(len);
        matches!(value, Some(Stored::Sparse(_))) || self.check_length(len).is_err()
    }

    /// Writes bytes into a string at several offsets, and makes the string sparse. Returns its new
    /// length.
    pub(crate) fn patch_sparse(
        &mut self,
        opened: OpenKey<'_>,
        parts: &[(u64, Bytes)],
    ) -> Result<u64, Failure> {
        let mut bitmap = match opened.string()? {
            Some(Stored::Sparse(bitmap)) => bitmap.clone(),
            old => {
                let text = old.map(|old| self.read(old, 0..old.len())).transpose()?.unwrap_or_default();
                self.log().discard(opened.head.as_ref());
                Bitmap::of_text(self, &text)?
            }
        };
        for (offset, bytes) in parts {
            if offset.saturating_add(bytes.len() as u64) > Bitmap::BYTES_MAX {
                return Err(CommandError::new("ERR string exceeds maximum allowed size (512 MiB)").into());
            }
            bitmap.put(self, *offset, bytes)?;
        }
        let len = bitmap.len;
        let expiry = opened.expiry();
        self.save_sparse(opened, bitmap, expiry).map(|()| len)
    }

    /// Sets a key to a new sparse string without an expiry.
    pub(crate) fn write_sparse(&mut self, opened: OpenKey<'_>, bitmap: Bitmap) -> Result<(), Failure> {
        self.log().discard(opened.head.as_ref());
        self.save_sparse(opened, bitmap, None)
    }

    fn save_sparse(
        &mut self,
        mut opened: OpenKey<'_>,
        mut bitmap: Bitmap,
        expiry: Option<ClusterTime>,
    ) -> Result<(), Failure> {
        self.check_limits(opened.key, 0)?;
        self.prepare_save(&mut bitmap)?;
        self.notify_new(&mut opened);
        let value = Value::String(Stored::Sparse(bitmap));
        self.log().put_value(opened.store_key, opened.key, opened.head.as_ref(), value, expiry)?;
        self.notify(opened.key);
        self.check_budget()
    }
}
