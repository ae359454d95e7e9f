//! Reads the vectors of search indexes, which are stored in chunks under their own value ids.

pub use pontoon_search::{Sketch, VectorFormat};

use super::layout::{CHUNK_BYTES, ValueId, chunk_key, corrupt};
use crate::StoreError;

/// Receives the sketch of a vector.
pub type VisitSketch<'a> = &'a mut dyn FnMut(&Sketch);

/// Joins the chunks of a vector that is `bytes` long. `get` looks up a record by its store key.
///
/// # Errors
///
/// Returns the error of `get`, or [`StoreError::Corrupt`] if a chunk is missing or has the wrong
/// length.
pub fn read_vector<R: AsRef<[u8]>>(
    id: ValueId,
    bytes: usize,
    mut get: impl FnMut(&[u8]) -> Result<Option<R>, StoreError>,
) -> Result<Box<[u8]>, StoreError> {
    let mut vector = Vec::with_capacity(bytes);
    for number in 0..bytes.div_ceil(CHUNK_BYTES) {
        let expected_bytes = CHUNK_BYTES.min(bytes - vector.len());
        match get(&chunk_key(id, number as u32))? {
            Some(chunk) if chunk.as_ref().len() == expected_bytes => vector.extend_from_slice(chunk.as_ref()),
            _ => return Err(corrupt("an indexed vector", "a chunk is missing or has the wrong length")),
        }
    }
    Ok(vector.into())
}
