//! The spool, which buffers the source's snapshot and replication stream on local disk.
//!
//! Redis disconnects slow replicas and by default keeps only a 1 MB backlog for them, so the link
//! writes to the spool instead of waiting for the cluster.
//!
//! The stream is stored in segment files named after their first offset. A segment is a sequence of
//! chunks, each consisting of a CRC-64 of the rest of the chunk, the data length, the arrival time
//! (all little-endian u64), the replication id, and the data. Segments aren't synced: after a power
//! failure, the stream is truncated at the first corrupt chunk and the source resends the rest.

use std::{
    fs::{self, File},
    io::{self, BufReader, Read, Write},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use pontoon_cli_support::terminal::failure::Failure;
use pontoon_kv::rdb::CRC64;

use super::{load::unix_ms, position::ReplicationId};

/// Segments are rotated at this size so that applied data can be deleted.
const SEGMENT_BYTES: u64 = 4 << 20;
const SEGMENT_PREFIX: &str = "stream-";
const HEADER_BYTES: usize = 3 * 8 + size_of::<ReplicationId>();
pub(crate) const CHUNK_BYTES_MAX: usize = 256 << 10;

/// `--finish` returns just before the importer exits, and a script may start the next one at once.
const LOCK_ATTEMPTS: u32 = 20;
const LOCK_PAUSE: Duration = Duration::from_millis(100);

/// A locked spool directory. Unrelated files in it are never deleted.
#[derive(Debug)]
pub(crate) struct Spool {
    directory: PathBuf,
    _lock: File,
}

/// A place in the replication stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) id: ReplicationId,
    /// The replication offset, in bytes from the start of the stream.
    pub(crate) offset: u64,
}

/// Bytes of the stream that have arrived together.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) id: ReplicationId,
    pub(crate) arrival_ms: u64,
    pub(crate) data: Vec<u8>,
}

impl Spool {
    pub(crate) const SNAPSHOT: &str = "snapshot.rdb";
    pub(crate) const SCAN: &str = "scan.aof";
    /// An empty file that exists until the source's users and settings have been copied.
    pub(crate) const METADATA_PENDING: &str = "metadata-pending";

    /// Creates the directory if it's missing, and waits briefly for an importer that is exiting.
    pub(crate) fn open(directory: &Path) -> Result<Spool, Failure> {
        for _ in 0..LOCK_ATTEMPTS {
            // The other importer may have removed the directory, so open it anew.
            let lock = fs::create_dir_all(directory)
                .and_then(|()| File::open(directory))
                .map_err(|error| failure(directory, error))?;
            if lock.try_lock().is_ok() {
                return Ok(Spool { directory: directory.into(), _lock: lock });
            }
            thread::sleep(LOCK_PAUSE);
        }
        Err(Failure::new(format_args!("another importer is using {}: stop it first", directory.display())))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    pub(crate) fn create(&self, name: &str) -> Result<File, Failure> {
        File::create(self.path(name)).map_err(|error| self.failure(error))
    }

    pub(crate) fn failure(&self, error: io::Error) -> Failure {
        failure(&self.directory, error)
    }

    /// Deletes a file, if it exists.
    pub(crate) fn delete(&self, name: &str) -> Result<(), Failure> {
        match fs::remove_file(self.path(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.failure(error)),
            _ => Ok(()),
        }
    }

    pub(crate) fn clear(&self) -> Result<(), Failure> {
        let segments = self.segments()?.into_iter().map(segment_name);
        segments
            .chain([Spool::SNAPSHOT, Spool::SCAN, Spool::METADATA_PENDING].map(String::from))
            .try_for_each(|name| self.delete(&name))
    }

    /// Deletes the spool's files, and then the directory if it is empty.
    pub(crate) fn remove(&self) -> Result<(), Failure> {
        self.clear().map(|()| drop(fs::remove_dir(&self.directory)))
    }

    pub(crate) fn has_stream(&self) -> bool {
        self.segments().is_ok_and(|segments| !segments.is_empty())
    }

    /// Deletes the segments that end at or before this offset.
    pub(crate) fn trim(&self, offset: u64) -> Result<(), Failure> {
        let segments = self.segments()?;
        segments
            .windows(2)
            .filter(|pair| pair[1] <= offset)
            .try_for_each(|pair| self.delete(&segment_name(pair[0])))
    }

    /// Truncates any corrupt tail and returns the end of the stream, or `None` if the stream
    /// doesn't contain `wanted`.
    pub(crate) fn recover(&self, wanted: Cursor) -> Result<Option<Cursor>, Failure> {
        let mut end = None::<Cursor>;
        let mut is_found = false;
        for start in self.segments()? {
            let name = segment_name(start);
            if end.is_some_and(|end| end.offset != start) {
                self.delete(&name)?;
                continue;
            }
            let file = File::options()
                .read(true)
                .write(true)
                .open(self.path(&name))
                .map_err(|error| self.failure(error))?;
            let mut input = BufReader::new(&file);
            let mut offset = start;
            let mut len = 0;
            while let Ok(Chunk { id, data, .. }) = read_chunk(&mut input) {
                let after = offset + data.len() as u64;
                is_found |= id == wanted.id && (offset..=after).contains(&wanted.offset);
                offset = after;
                len += HEADER_BYTES + data.len();
                end = Some(Cursor { id, offset });
            }
            file.set_len(len as u64).map_err(|error| self.failure(error))?;
            if len == 0 {
                self.delete(&name)?;
            }
        }
        Ok(end.filter(|_| is_found))
    }

    /// The first offsets of the segments, in order.
    fn segments(&self) -> Result<Vec<u64>, Failure> {
        let entries = fs::read_dir(&self.directory).map_err(|error| self.failure(error))?;
        let start =
            |entry: fs::DirEntry| entry.file_name().to_str()?.strip_prefix(SEGMENT_PREFIX)?.parse().ok();
        let mut starts: Vec<u64> = entries.flatten().filter_map(start).collect();
        starts.sort_unstable();
        Ok(starts)
    }
}

/// Appends to the stream.
pub(crate) struct SpoolWriter<'a> {
    spool: &'a Spool,
    pub(crate) end: Cursor,
    file: File,
    /// First offset of the file.
    start: u64,
}

impl<'a> SpoolWriter<'a> {
    /// Begins a segment at the end of the stream.
    pub(crate) fn new(spool: &'a Spool, end: Cursor) -> Result<SpoolWriter<'a>, Failure> {
        let path = spool.path(&segment_name(end.offset));
        let file =
            File::options().append(true).create(true).open(path).map_err(|error| spool.failure(error))?;
        let mut writer = SpoolWriter { spool, end, file, start: end.offset };
        // An empty chunk records the id.
        writer.append(&[]).map(|()| writer)
    }

    pub(crate) fn append(&mut self, data: &[u8]) -> Result<(), Failure> {
        if self.end.offset - self.start >= SEGMENT_BYTES {
            *self = SpoolWriter::new(self.spool, self.end)?;
        }
        let mut chunk =
            [[0, data.len() as u64, unix_ms()].map(u64::to_le_bytes).as_flattened(), &self.end.id, data]
                .concat();
        let checksum = CRC64.checksum(&chunk[8..]);
        chunk[..8].copy_from_slice(&checksum.to_le_bytes());
        self.file.write_all(&chunk).map_err(|error| self.spool.failure(error))?;
        self.end.offset += data.len() as u64;
        Ok(())
    }
}

/// Reads the stream while it grows.
pub(crate) struct SpoolReader<'a> {
    spool: &'a Spool,
    file: BufReader<File>,
    /// Offset of the next chunk.
    next: u64,
    /// Offset of the first byte that the caller wants.
    from: u64,
}

impl<'a> SpoolReader<'a> {
    pub(crate) fn new(spool: &'a Spool, from: u64) -> Result<SpoolReader<'a>, Failure> {
        let next = spool.segments()?.into_iter().rfind(|start| *start <= from).unwrap_or(from);
        Ok(SpoolReader { spool, file: open_segment(spool, next)?, next, from })
    }

    /// Returns the next chunk, or `None` once the reader has reached `end`, which must already have
    /// been written.
    pub(crate) fn read(&mut self, end: u64) -> Result<Option<Chunk>, Failure> {
        while self.next < end {
            let is_at_end = io::BufRead::fill_buf(&mut self.file).is_ok_and(<[u8]>::is_empty);
            if is_at_end {
                self.file = open_segment(self.spool, self.next)?;
            }
            let mut chunk = read_chunk(&mut self.file).map_err(|error| self.spool.failure(error))?;
            let len = chunk.data.len() as u64;
            let unwanted = self.from.saturating_sub(self.next);
            self.next += len;
            if len > unwanted {
                chunk.data.drain(..unwanted as usize);
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }
}

fn open_segment(spool: &Spool, start: u64) -> Result<BufReader<File>, Failure> {
    File::open(spool.path(&segment_name(start))).map(BufReader::new).map_err(|error| spool.failure(error))
}

fn segment_name(start: u64) -> String {
    format!("{SEGMENT_PREFIX}{start:020}")
}

fn read_chunk(input: &mut impl Read) -> io::Result<Chunk> {
    let mut bytes = vec![0; HEADER_BYTES];
    input.read_exact(&mut bytes)?;
    let [checksum, len, arrival_ms] = [0, 1, 2].map(|at| u64::from_le_bytes(bytes.as_chunks().0[at]));
    input.take(len.min(CHUNK_BYTES_MAX as u64)).read_to_end(&mut bytes)?;
    if CRC64.checksum(&bytes[8..]) != checksum {
        return Err(io::Error::other("a file is corrupt"));
    }
    let data = bytes.split_off(HEADER_BYTES);
    Ok(Chunk { id: *bytes.last_chunk().expect("the header ends with the id"), arrival_ms, data })
}

fn failure(directory: &Path, error: io::Error) -> Failure {
    Failure::new(format_args!(
        "cannot use the spool {}: {error}. Free up space or choose another --spool, then run the same \
         command again",
        directory.display()
    ))
}
