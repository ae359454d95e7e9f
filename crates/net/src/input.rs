//! Bounded readers for stdin and for the files that people write.
//!
//! All such text goes through [`decode`]. Errors never quote the input, which may be a secret.

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    path::{Path, PathBuf},
};

use encoding_rs_io::DecodeReaderBytesBuilder;

/// Maximum size of a text file. A bundle of all public CAs takes less than a quarter of it.
pub const FILE_BYTES_MAX: usize = 4 << 20;

/// Drops a byte order mark, and converts the text to UTF-8 if the mark says that it's UTF-16. All
/// other bytes pass through unchanged, even if they aren't valid UTF-8.
pub fn decode(text: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(text)
}

/// Reads a text file that may contain invalid UTF-8.
///
/// # Errors
///
/// Fails if the file is unreadable, or exceeds [`FILE_BYTES_MAX`].
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    read_bytes(decode(File::open(path)?), FILE_BYTES_MAX)
}

/// Reads a text file into a string.
///
/// # Errors
///
/// Fails like [`read_file`], and if the text isn't valid UTF-8.
pub fn read_text(path: &Path) -> io::Result<String> {
    utf8(read_file(path)?)
}

/// Reads all of the input, unchanged. `bytes_max` is a whole number of MiB.
///
/// # Errors
///
/// Fails if the input is unreadable, or as soon as it exceeds `bytes_max`.
pub fn read_bytes(input: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut input = input.take(bytes_max as u64);
    input.read_to_end(&mut bytes)?;
    // One more byte in the vector could double its allocation.
    if input.limit() == 0 && io::copy(&mut input.into_inner().take(1), &mut io::sink())? > 0 {
        return Err(too_large(bytes_max));
    }
    Ok(bytes)
}

/// Returns the error for input that exceeds a limit of whole MiB.
pub fn too_large(bytes_max: usize) -> io::Error {
    io::Error::new(ErrorKind::FileTooLarge, format!("it exceeds the limit of {} MiB", bytes_max >> 20))
}

/// Converts [decoded](decode) text to a string.
///
/// # Errors
///
/// Fails if the text isn't valid UTF-8.
pub fn utf8(text: Vec<u8>) -> io::Result<String> {
    String::from_utf8(text).map_err(|_| io::Error::new(ErrorKind::InvalidData, "it isn't UTF-8 text"))
}

/// Returns the path of a key or password file for an error message. The part that doesn't exist is
/// replaced with `***`, because people also give the secret itself instead of its file.
pub fn redacted_path(path: &Path) -> PathBuf {
    match path.ancestors().find(|part| part.symlink_metadata().is_ok()) {
        Some(existing) if existing == path => path.to_owned(),
        existing => existing.unwrap_or(Path::new("")).join("***"),
    }
}
