//! Verifies the log files before raft-engine opens them.
//!
//! raft-engine treats everything after the first invalid byte of its newest file as a torn tail, so
//! a flipped bit in the middle of that file would silently drop acknowledged entries. The engine is
//! therefore opened in its strictest mode, and this module tells torn tails from corruption:
//!
//! - Older files were synced when they were closed, so any invalid batch in them is corruption.
//! - A [`Queue`]'s newest file is valid up to its first invalid batch. If a [`Mark`] shows that
//!   later bytes had been synced, the file is **corrupt** and the log isn't opened. Otherwise the
//!   remainder is a **torn tail**, preallocated space, or stale data in a recycled file.
//!
//! The append files hold the marks for both queues. Marks include the log's secret, so clients
//! can't forge them, and the valid part of an append file ends at the first batch without one. A
//! client's value can therefore never be mistaken for a batch.
//!
//! Corruption in the very last batch is indistinguishable from a torn tail. A clean shutdown
//! appends an extra mark, so that only corruption of that mark can go undetected.

use std::{
    fs::{self, File},
    io::{self, Write},
    iter,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use super::{
    options::COMPRESSED_BYTES_MIN,
    record::{FilePosition, MARK_GROUP, MARK_KEY, Mark},
    secret::LogSecret,
};
use crate::{disk, log::OpenError};

/// Checks all files of the log in `directory`, then truncates torn tails and removes purged files.
/// If a check fails, nothing on disk is changed. Returns the newest mark.
pub(super) fn check_and_truncate(directory: &Path, secret: LogSecret) -> Result<Mark, OpenError> {
    let append = files_of(directory, Queue::Append)?;
    let rewrite = files_of(directory, Queue::Rewrite)?;
    // The name of an append file is durable before the first rewrite file exists, so the append
    // files have been lost.
    if append.is_empty() && !rewrite.is_empty() {
        return Err(OpenError::Missing { path: directory.join("*.raftlog") });
    }
    let mark = newest_mark(&append, secret)?;
    let mut torn = Vec::new();
    let mut leftovers = Vec::new();
    for (queue, files, first, durable) in [
        (Queue::Append, append, mark.first_append, mark.durable),
        (Queue::Rewrite, rewrite, mark.first_rewrite, mark.rewritten),
    ] {
        let (purged, needed) = split_purged(files, first);
        check_complete(directory, queue, first, durable.file, &needed)?;
        let own = (queue == Queue::Append).then_some(secret);
        for (position, (number, path)) in needed.iter().enumerate() {
            let may_be_torn = position + 1 == needed.len();
            torn.extend(
                check_file(path, *number, own, may_be_torn.then_some(durable))?
                    .map(|keep_bytes| (path.clone(), keep_bytes)),
            );
        }
        leftovers.extend(purged.into_iter().map(|(_, path)| path));
    }
    for (path, keep_bytes) in &torn {
        truncate(path, *keep_bytes).map_err(OpenError::io(path))?;
    }
    for path in &leftovers {
        fs::remove_file(path).map_err(OpenError::io(path))?;
    }
    if !leftovers.is_empty() {
        disk::sync_directory(directory).map_err(OpenError::io(directory))?;
    }
    Ok(mark)
}

/// Makes the queue's newest file durable, and returns its end. Writes the file's data after
/// `durable` again, because the last sync may have failed. After a failed sync, Linux keeps the
/// data in memory, but never writes it to the disk.
pub(super) fn rewrite_tail(
    directory: &Path,
    queue: Queue,
    durable: FilePosition,
) -> Result<FilePosition, OpenError> {
    let Some((number, path)) = files_of(directory, queue)?.pop() else { return Ok(FilePosition::default()) };
    let start = if durable.file == number { durable.offset } else { 0 };
    let rewrite = || {
        let file = File::options().read(true).write(true).open(&path)?;
        let end = file.metadata()?.len();
        let mut tail = vec![0; end.saturating_sub(start) as usize];
        file.read_exact_at(&mut tail, start)?;
        file.write_all_at(&tail, start)?;
        file.sync_all()?;
        Ok(end)
    };
    Ok(FilePosition { file: number, offset: rewrite().map_err(OpenError::io(&path))? })
}

type Files = Vec<(u64, PathBuf)>;

/// Returns the mark of the newest valid batch, but with the highest `durable` and `rewritten` of
/// all marks, even of intact batches that follow a torn or corrupt one.
fn newest_mark(append: &Files, secret: LogSecret) -> Result<Mark, OpenError> {
    let mut newest = Mark::default();
    for (number, path) in append.iter().rev() {
        let bytes = fs::read(path).map_err(OpenError::io(path))?;
        let (end, last_valid) = match check_header(&bytes) {
            Ok(()) => {
                let valid = valid_part(&bytes, *number, Some(secret));
                (valid.end, valid.last_mark)
            }
            Err(_) => (0, None),
        };
        let later = possible_batches(&bytes, end + 1).filter_map(|offset| {
            let rest = &bytes[offset..];
            mark_of(rest, secret).filter(|_| batch_at(rest, *number).is_ok())
        });
        for mark in later.chain(last_valid) {
            newest.durable = newest.durable.max(mark.durable);
            newest.rewritten = newest.rewritten.max(mark.rewritten);
        }
        if let Some(Mark { first_append, first_rewrite, .. }) = last_valid {
            return Ok(Mark { first_append, first_rewrite, ..newest });
        }
    }
    Ok(newest)
}

/// Returns the offsets at which a batch may begin. Skips pages of zeros (most of a preallocated
/// file), because a batch begins with its length, which is never 0.
fn possible_batches(bytes: &[u8], from: usize) -> impl Iterator<Item = usize> {
    const PAGE_BYTES: usize = 4096;
    const ZEROS: [u8; PAGE_BYTES + 7] = [0; PAGE_BYTES + 7];
    let pages = (from..bytes.len()).step_by(PAGE_BYTES).filter(|page| {
        // A length that begins at a page's last byte has seven more bytes on the next page.
        let page = &bytes[*page..bytes.len().min(page + ZEROS.len())];
        *page != ZEROS[..page.len()]
    });
    pages.flat_map(|page| page..bytes.len().min(page + PAGE_BYTES))
}

/// Separates purged files from needed ones. Purged files have numbers below `first`. If `first` is
/// unknown (0), they are the files before the last gap in the numbers. (The engine deletes some
/// purged files, and keeps others under their old names for recycling.)
fn split_purged(mut files: Files, first: u64) -> (Files, Files) {
    let position = if first > 0 {
        files.partition_point(|(number, _)| *number < first)
    } else {
        files.windows(2).rposition(|pair| pair[1].0 != pair[0].0 + 1).map_or(0, |gap| gap + 1)
    };
    let needed = files.split_off(position);
    (files, needed)
}

/// Checks that no file is missing between `first`, if it's known, and the newest durable file.
fn check_complete(
    directory: &Path,
    queue: Queue,
    first: u64,
    durable: u64,
    files: &Files,
) -> Result<(), OpenError> {
    let newest = files.last().map_or(0, |(number, _)| *number).max(first).max(durable);
    if newest == 0 {
        return Ok(());
    }
    let first = if first > 0 { first } else { files.first().map_or(newest, |(number, _)| *number) };
    let numbers = files.iter().map(|(number, _)| Some(*number)).chain(iter::repeat(None));
    match (first..=newest).zip(numbers).find(|(expected, number)| *number != Some(*expected)) {
        Some((missing, _)) => Err(OpenError::Missing { path: directory.join(queue.file_name(missing)) }),
        None => Ok(()),
    }
}

/// A sequence of raft-engine's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Queue {
    /// Batches in the order of the writes.
    Append,
    /// Entries and records that a purge copied from append files.
    Rewrite,
}

impl Queue {
    fn file_name(self, number: u64) -> String {
        match self {
            Queue::Append => format!("{number:016}.raftlog"),
            Queue::Rewrite => format!("{number:016}.rewrite"),
        }
    }
}

fn files_of(directory: &Path, queue: Queue) -> Result<Files, OpenError> {
    let mut files = Vec::new();
    for file in fs::read_dir(directory).map_err(OpenError::io(directory))? {
        let file = file.map_err(OpenError::io(directory))?;
        let name = file.file_name();
        let number = name.to_str().and_then(|name| name.get(..16)).and_then(|digits| digits.parse().ok());
        if let Some(number) = number.filter(|number| name.to_str() == Some(&queue.file_name(*number))) {
            files.push((number, file.path()));
        }
    }
    files.sort_unstable();
    Ok(files)
}

/// Checks a file. Returns `Some(n)` if it has a torn tail and must be truncated to `n` bytes.
///
/// Only the newest file of a queue may have a torn tail, after the position `durable`. For other
/// files, `durable` is `None`.
fn check_file(
    path: &Path,
    number: u64,
    secret: Option<LogSecret>,
    durable: Option<FilePosition>,
) -> Result<Option<u64>, OpenError> {
    let bytes = fs::read(path).map_err(OpenError::io(path))?;
    let (end, invalid) = match check_header(&bytes) {
        Err(HeaderError::Newer(found)) => {
            let version = crate::UnsupportedVersion { found, supported: VERSION };
            return Err(OpenError::Unsupported { path: path.to_owned(), version });
        }
        Err(HeaderError::Corrupt) => (0, Some("its header is corrupt")),
        Ok(()) => {
            let valid = valid_part(&bytes, number, secret);
            (valid.end, valid.invalid)
        }
    };
    let offset = end as u64;
    match (durable, invalid) {
        (Some(durable), _) if FilePosition { file: number, offset } < durable => {
            let reason = invalid.unwrap_or("the rest of it is missing");
            Err(OpenError::Corrupt { path: path.to_owned(), offset, reason })
        }
        (None, Some(reason)) => Err(OpenError::Corrupt { path: path.to_owned(), offset, reason }),
        (_, invalid) => Ok(invalid.map(|_| offset)),
    }
}

/// Truncates a file. Writes a new header if nothing remains: the engine refuses a file without one.
/// The file can't be removed instead, because after another crash the next start would report it as
/// missing.
fn truncate(path: &Path, keep_bytes: u64) -> io::Result<()> {
    tracing::debug!(file = %path.display(), keep_bytes, "truncating a torn tail of the log");
    let mut file = File::options().write(true).open(path)?;
    file.set_len(keep_bytes)?;
    if keep_bytes == 0 {
        file.write_all(&header())?;
    }
    file.sync_all()
}

const MAGIC: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5";
/// Length of magic string, version and alignment.
pub(super) const HEADER_BYTES: usize = MAGIC.len() + 16;
const VERSION: u64 = 2;

pub(super) fn header() -> Vec<u8> {
    [MAGIC, &VERSION.to_be_bytes(), &[0; 8]].concat()
}

enum HeaderError {
    Corrupt,
    Newer(u64),
}

fn check_header(bytes: &[u8]) -> Result<(), HeaderError> {
    if bytes.len() < HEADER_BYTES || !bytes.starts_with(MAGIC) {
        return Err(HeaderError::Corrupt);
    }
    match (u64_be(&bytes[MAGIC.len()..]), u64_be(&bytes[MAGIC.len() + 8..])) {
        (VERSION, 0) => Ok(()),
        (VERSION, _) | (0..VERSION, _) => Err(HeaderError::Corrupt),
        (version, _) => Err(HeaderError::Newer(version)),
    }
}

/// The valid batches at the start of a file.
struct ValidPart {
    end: usize,
    last_mark: Option<Mark>,
    /// Reason why the batch at `end` is invalid. `None`: the file ends there.
    invalid: Option<&'static str>,
}

/// Finds the valid part of a file with an intact header. If `secret` is given, each valid batch
/// must begin with a mark that contains it.
fn valid_part(bytes: &[u8], number: u64, secret: Option<LogSecret>) -> ValidPart {
    let mut part = ValidPart { end: HEADER_BYTES, last_mark: None, invalid: None };
    while part.end < bytes.len() && part.invalid.is_none() {
        let rest = &bytes[part.end..];
        let mark = secret.and_then(|secret| mark_of(rest, secret));
        match batch_at(rest, number) {
            Ok(_) if secret.is_some() && mark.is_none() => {
                part.invalid = Some("a batch doesn't belong to this log");
            }
            Ok(length) => {
                part.end += length;
                part.last_mark = mark;
            }
            Err(reason) => part.invalid = Some(reason),
        }
    }
    part
}

pub(super) const BATCH_HEADER_BYTES: usize = 16;
/// Offset of the byte in a batch's header that is 1 for LZ4, and otherwise 0.
const COMPRESSION_AT: usize = 7;
const CHECKSUM_BYTES: usize = 4;

/// The parts of a batch. Entries and items end with their checksums.
pub(super) struct Batch<'a> {
    pub(super) length: usize,
    entries: &'a [u8],
    pub(super) items: &'a [u8],
}

/// Parses the header of the batch at the start of `bytes`. Doesn't verify checksums.
pub(super) fn parts_at(bytes: &[u8]) -> Option<Batch<'_>> {
    if bytes.len() < BATCH_HEADER_BYTES {
        return None;
    }
    let length = usize::try_from(u64_be(bytes) >> 8).ok()?;
    let compression = bytes[COMPRESSION_AT];
    let footer = usize::try_from(u64_be(&bytes[8..])).ok()?;
    let fits = BATCH_HEADER_BYTES <= footer && footer < length && length <= bytes.len() && compression <= 1;
    fits.then(|| Batch { length, entries: &bytes[BATCH_HEADER_BYTES..footer], items: &bytes[footer..length] })
}

/// Checks the batch at the start of `bytes`. Returns its length, or the reason why it's invalid. A
/// batch's checksum includes the file's number, so the old contents of a recycled file aren't
/// valid.
fn batch_at(bytes: &[u8], number: u64) -> Result<usize, &'static str> {
    let batch = parts_at(bytes).ok_or("a batch's header is corrupt")?;
    let signature = number as u32;
    if !checksum_holds(batch.items, signature) {
        return Err("a batch's items do not match their checksum");
    }
    if !batch.entries.is_empty() && !checksum_holds(batch.entries, 0) {
        return Err("a batch's entries do not match their checksum");
    }
    if bytes[COMPRESSION_AT] != u8::from(are_compressed(batch.entries)) {
        return Err("a batch's header has the wrong compression type");
    }
    Ok(batch.length)
}

/// Infers whether a batch's entries are compressed, to cross-check the header, which has no
/// checksum.
///
/// Compressed entries start with their original length. Uncompressed entries are short and never
/// have a zero fourth byte, so their apparent length is more than LZ4 could have packed into them.
fn are_compressed(entries: &[u8]) -> bool {
    const RATIO_MAX: usize = 255;
    const _: () = assert!((COMPRESSED_BYTES_MIN as usize + CHECKSUM_BYTES) * RATIO_MAX < 1 << 24);
    entries.first_chunk().is_some_and(|len| u32::from_le_bytes(*len) as usize <= entries.len() * RATIO_MAX)
}

/// Whether the last four bytes are the CRC of the bytes before them, XORed with `signature`.
fn checksum_holds(bytes: &[u8], signature: u32) -> bool {
    let Some(split) = bytes.len().checked_sub(CHECKSUM_BYTES).filter(|split| *split > 0) else {
        return false;
    };
    let (content, checksum) = bytes.split_at(split);
    (crc32fast::hash(content) ^ signature).to_le_bytes() == checksum
}

/// Parses the mark at the start of a batch. Returns `None` if the batch has no mark with this
/// secret.
fn mark_of(bytes: &[u8], secret: LogSecret) -> Option<Mark> {
    let mut items = parts_at(bytes)?.items;
    let _count = varint(&mut items)?;
    let kv = 3;
    let put = 1;
    let head = [MARK_GROUP.0 as u8, kv, put, MARK_KEY.len() as u8];
    let value = items.strip_prefix(&head)?.strip_prefix(MARK_KEY)?.strip_prefix(&[Mark::BYTES as u8])?;
    Mark::from_bytes(value.get(..Mark::BYTES)?, secret)
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Some(number);
        }
    }
    None
}

fn u64_be(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes[..8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_needed_file_without_a_header_gets_one() {
        let directory = tempfile::tempdir().expect("a directory");
        for queue in [Queue::Append, Queue::Rewrite] {
            for torn in [&b""[..], &MAGIC[..20], &[0; 5000]] {
                let path = directory.path().join(queue.file_name(1));
                fs::write(&path, torn).expect("writable");
                check_and_truncate(directory.path(), LogSecret([7; LogSecret::BYTES]))
                    .expect("nothing durable is missing");
                let bytes = fs::read(&path).expect("it is there");
                assert_eq!(bytes, header(), "{queue:?}, {torn:?}");
            }
        }
    }
}
