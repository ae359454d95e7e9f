//! Reusable output buffers.

use bytes::BytesMut;

/// Frees the memory of an empty buffer that has grown beyond `kept_bytes_max`.
pub(crate) fn release(buffer: &mut BytesMut, kept_bytes_max: usize) {
    // `BytesMut::capacity` is too low here: it leaves out the bytes that the buffer has advanced
    // over.
    if buffer.is_empty() && buffer.try_reclaim(kept_bytes_max + 1) {
        *buffer = BytesMut::new();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf;

    use super::*;

    const KEPT_BYTES_MAX: usize = 1000;

    fn filled(bytes: usize) -> BytesMut {
        let mut buffer = BytesMut::with_capacity(bytes);
        buffer.resize(bytes, 0);
        buffer
    }

    #[test]
    fn a_large_buffer_is_freed_once_it_is_empty() {
        let mut buffer = filled(5000);
        buffer.advance(4999);
        release(&mut buffer, KEPT_BYTES_MAX);
        assert_eq!(buffer.len(), 1);
        buffer.advance(1);
        release(&mut buffer, KEPT_BYTES_MAX);
        assert!(!buffer.try_reclaim(1), "all of its memory is gone");
    }

    #[test]
    fn a_small_buffer_is_kept() {
        let mut buffer = filled(KEPT_BYTES_MAX);
        buffer.advance(KEPT_BYTES_MAX);
        release(&mut buffer, KEPT_BYTES_MAX);
        assert!(buffer.try_reclaim(KEPT_BYTES_MAX));
    }
}
