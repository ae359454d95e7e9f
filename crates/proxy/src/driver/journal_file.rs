//! The file that holds the [journal](crate::journal).
//!
//! The runtime directory may be shared with other users, and the journal contains a secret. So it
//! lives in a private subdirectory, which is verified once and then only used through its handle.
//! A proxy locks its file, because several may listen on one address.

use std::{
    fs::{DirBuilder, File, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::Path,
    sync::atomic::AtomicU64,
};

use nix::{
    fcntl::{OFlag, open, openat},
    sys::stat::Mode,
    unistd::{UnlinkatFlags, unlinkat},
};
use pontoon_os::{MappedFile, boot_id, effective_user_id};
use xxhash_rust::xxh3::xxh3_64;

use crate::{JournalMemory, Router};

/// Maximum number of proxies on one address that have a journal.
const FILES_MAX: usize = 256;

/// The file grows by a page at a time, until it has room for over a million sessions.
const GROWTH_WORDS: usize = 512;
const WORDS_MAX: usize = 4 << 20;

/// A locked journal file. Dropping it leaves the file for the next proxy.
pub(super) struct JournalFile {
    directory: File,
    name: String,
    file: File,
}

impl JournalFile {
    /// Gives the router the journal of a proxy that listens on `location`. An error names the path.
    pub(super) fn attach(runtime_dir: &Path, location: &str, router: &mut Router) -> io::Result<JournalFile> {
        let path = runtime_dir.join(format!("pontoon-proxy-{}", effective_user_id()));
        let mut attach = || -> io::Result<JournalFile> {
            let boot_id = boot_id().map_err(|error| io::Error::other(format!("no boot id: {error}")))?;
            let own = JournalFile::claim(open_directory(&path)?, location)?;
            router.keep_journal(Box::new(MappedFile::new(own.file.try_clone()?, WORDS_MAX)?), &boot_id);
            Ok(own)
        };
        attach().map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
    }

    /// Deletes the file while it's still locked.
    pub(super) fn remove(self) -> io::Result<()> {
        Ok(unlinkat(&self.directory, self.name.as_str(), UnlinkatFlags::NoRemoveDir)?)
    }

    /// Locks the newest file that no running proxy has, or else a new one.
    fn claim(directory: File, location: &str) -> io::Result<JournalFile> {
        let names = (0..FILES_MAX).map(|number| format!("{:016x}.{number}", xxh3_64(location.as_bytes())));
        let exists = |name: String| {
            let modified =
                open_file(&directory, &name, OFlag::empty()).ok()?.metadata().ok()?.modified().ok()?;
            Some((modified, name))
        };
        let mut existing: Vec<_> = names.clone().filter_map(exists).collect();
        existing.sort();
        for name in existing.into_iter().rev().map(|(_, name)| name).chain(names) {
            let file = open_file(&directory, &name, OFlag::O_CREAT)?;
            match file.try_lock() {
                // A proxy that is stopping may have deleted the file since it was opened.
                Ok(()) if file.metadata()?.nlink() == 1 => return Ok(JournalFile { directory, name, file }),
                Ok(()) | Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(io::Error::other(format!("{FILES_MAX} proxies are already listening on this address")))
    }
}

impl JournalMemory for MappedFile {
    fn words(&self) -> &[AtomicU64] {
        MappedFile::words(self)
    }

    fn grow(&mut self) -> io::Result<()> {
        MappedFile::grow(self, GROWTH_WORDS)
    }
}

fn open_directory(path: &Path) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    private(open(path, flags, Mode::empty())?.into())
}

fn open_file(directory: &File, name: &str, flags: OFlag) -> io::Result<File> {
    let flags = flags | OFlag::O_RDWR | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    private(openat(directory, name, flags, Mode::S_IRUSR | Mode::S_IWUSR)?.into())
}

fn private(file: File) -> io::Result<File> {
    let metadata = file.metadata()?;
    if metadata.uid() != effective_user_id() || metadata.mode() & 0o077 != 0 {
        return Err(io::Error::other("other users have access to it"));
    }
    Ok(file)
}
