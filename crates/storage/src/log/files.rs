//! Preallocates the next log file by filling it with zeros in the background.
//!
//! Syncing a growing file also commits its size and new blocks to the file system journal, whereas
//! syncing an overwritten file writes only the data.
//!
//! raft-engine recycles purged files for the same reason, but a new log has none to recycle. The
//! engine's own preallocation fills every file at startup, which takes too long.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Arc,
    thread::{self, JoinHandle},
};

use parking_lot::Mutex;
use raft_engine::env::{DefaultFileSystem, FileSystem, Permission};

use super::purge::PurgeLock;
use crate::disk;

/// Name of the preallocated file, before the engine gives it a number.
const SPARE: &str = "spare";
/// One page of zeros. Files are filled page by page, because larger writes would create large
/// folios in the page cache. Linux would then count a whole folio as written whenever one of its
/// bytes changes (`write_bytes` in `/proc/PID/io`).
const ZEROS: [u8; 4096] = [0; 4096];

/// The file system implementation that raft-engine runs on.
pub(super) struct PreallocatedFiles {
    directory: PathBuf,
    file_bytes: u64,
    /// Thread that writes the spare file. The file is ready once the thread has ended.
    preallocation: Mutex<Option<JoinHandle<io::Result<()>>>>,
    purge_lock: Arc<PurgeLock>,
}

impl PreallocatedFiles {
    pub(super) fn new(directory: &Path, file_bytes: u64, purge_lock: Arc<PurgeLock>) -> PreallocatedFiles {
        let preallocation = Mutex::default();
        let files =
            PreallocatedFiles { directory: directory.to_owned(), file_bytes, preallocation, purge_lock };
        files.preallocate();
        files
    }

    fn preallocate(&self) {
        let path = self.directory.join(SPARE);
        let bytes = self.file_bytes;
        let preallocation = thread::Builder::new().name("log-spare".into()).spawn(move || {
            // After a failure, an incomplete file would only take space that the log may need.
            write_zeros(&path, bytes).inspect_err(|_| drop(fs::remove_file(&path)))
        });
        *self.preallocation.lock() = preallocation.ok();
    }

    /// Renames the spare file to `path`.
    fn take_spare(&self, path: &Path) -> io::Result<()> {
        let preallocation = self.preallocation.lock().take();
        let written = preallocation.ok_or(io::ErrorKind::NotFound)?.join();
        written.unwrap_or_else(|_| Err(io::ErrorKind::Other.into()))?;
        fs::rename(self.directory.join(SPARE), path)
    }
}

impl Drop for PreallocatedFiles {
    fn drop(&mut self) {
        let preallocation = self.preallocation.get_mut().take();
        drop(preallocation.map(JoinHandle::join));
    }
}

/// Writes a durable file of zeros. Overwrites the file if a crash has left an old one.
fn write_zeros(path: &Path, bytes: u64) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(true).open(path)?;
    let mut left = bytes;
    while left > 0 {
        let now = left.min(ZEROS.len() as u64);
        file.write_all(&ZEROS[..now as usize])?;
        left -= now;
    }
    file.sync_data()
}

impl FileSystem for PreallocatedFiles {
    type Handle = <DefaultFileSystem as FileSystem>::Handle;
    type Reader = <DefaultFileSystem as FileSystem>::Reader;
    type Writer = <DefaultFileSystem as FileSystem>::Writer;

    /// Creates a file of the log. For the append queue, renames the spare file, or creates an empty
    /// file if preallocation has failed. (Files of the rewrite queue are few and rarely written, so
    /// they aren't preallocated.)
    fn create<P: AsRef<Path>>(&self, path: P) -> io::Result<Self::Handle> {
        let path = path.as_ref();
        if path.extension().is_none_or(|extension| extension != "raftlog") {
            // Without an append file, the next startup would treat the rewrite file as the rest of
            // a lost log. So the name of the first append file must be durable before a rewrite
            // file exists.
            disk::sync_directory(&self.directory)?;
            return DefaultFileSystem.create(path);
        }
        let taken = self.take_spare(path);
        self.preallocate();
        match taken {
            Ok(()) => DefaultFileSystem.open(path, Permission::ReadWrite),
            Err(error) => {
                tracing::debug!(%error, "no preallocated log file is available");
                DefaultFileSystem.create(path)
            }
        }
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> io::Result<Self::Handle> {
        DefaultFileSystem.open(path, permission)
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> io::Result<()> {
        DefaultFileSystem.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> io::Result<()> {
        DefaultFileSystem.rename(from, to)
    }

    fn new_reader(&self, handle: Arc<Self::Handle>) -> io::Result<Self::Reader> {
        self.purge_lock.check_interrupt()?;
        DefaultFileSystem.new_reader(handle)
    }

    fn new_writer(&self, handle: Arc<Self::Handle>) -> io::Result<Self::Writer> {
        DefaultFileSystem.new_writer(handle)
    }
}
