//! Segments are stored as LZ4 frames. The log repeats command names, keys and often whole values.

use std::io::{self, ErrorKind, Read, Write};

use lz4::{BlockMode, ContentChecksum, Decoder, EncoderBuilder, liblz4::BlockChecksum};

/// Returns one LZ4 frame. It has no checksums, because the object's name has one.
pub fn compress(bytes: &[u8]) -> Vec<u8> {
    let compress = || {
        let mut encoder = EncoderBuilder::new()
            .block_mode(BlockMode::Independent)
            .block_checksum(BlockChecksum::NoBlockChecksum)
            .checksum(ContentChecksum::NoChecksum)
            .build(Vec::new())?;
        encoder.write_all(bytes)?;
        let (frame, finished) = encoder.finish();
        finished.map(|()| frame)
    };
    compress().expect("a write to memory succeeds")
}

/// Returns the contents of an LZ4 frame.
///
/// # Errors
///
/// The bytes aren't exactly one frame.
pub fn decompress(frame: &[u8]) -> io::Result<Vec<u8>> {
    let (mut decoder, mut bytes) = (Decoder::new(frame)?, Vec::with_capacity(frame.len()));
    let is_readable = decoder.read_to_end(&mut bytes).is_ok();
    match decoder.finish() {
        ([], Ok(())) if is_readable => Ok(bytes),
        _ => Err(io::Error::new(ErrorKind::InvalidData, "it isn't a compressed segment of a log")),
    }
}
