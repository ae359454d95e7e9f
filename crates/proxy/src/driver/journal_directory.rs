//! The directory with the [journals](crate::journal) of the proxies on one address.
//!
//! The runtime directory may be shared with other users, and a journal contains a secret. So it
//! lives in a private subdirectory, which is verified and then only used through its handle.
//! A proxy locks its file, so an unlocked one is an **orphan**, whose proxy has ended.

use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
};

use nix::{
    fcntl::{AtFlags, OFlag, open, openat},
    sys::stat::{FileStat, Mode, fstat, fstatat, lstat},
    unistd::{UnlinkatFlags, unlinkat},
};
use pontoon_os::{boot_id, effective_user_id};
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of proxies on one address that have a journal.
const FILES_MAX: usize = 256;

/// The location of an address's journals. The directory may be deleted at any time.
#[derive(Debug, Clone)]
pub(super) struct JournalDirectory {
    path: PathBuf,
    /// The start of each file's name, which a number follows.
    prefix: String,
    pub(super) boot_id: Vec<u8>,
}

/// A file that this process has locked. Dropping it leaves the file for another proxy.
#[derive(Debug)]
pub(super) struct LockedFile {
    pub(super) file: File,
    directory: File,
    name: String,
}

impl JournalDirectory {
    /// Returns the directory for the proxies that listen on `location`.
    pub(super) fn new(runtime_dir: &Path, location: &str) -> io::Result<JournalDirectory> {
        Ok(JournalDirectory {
            path: runtime_dir.join(format!("pontoon-proxy-{}", effective_user_id())),
            prefix: format!("{:016x}.", xxh3_64(location.as_bytes())),
            boot_id: boot_id().map_err(|error| io::Error::other(format!("no boot id: {error}")))?,
        })
    }

    /// Adds the directory's path to an error.
    pub(super) fn explain(&self, error: &io::Error) -> io::Error {
        io::Error::other(format!("{}: {error}", self.path.display()))
    }

    /// Locks all orphans, and returns them with the newest last.
    pub(super) fn orphans(&self) -> io::Result<Vec<LockedFile>> {
        let directory = self.open()?;
        let is_journal = |name: &String| {
            name.strip_prefix(&self.prefix).is_some_and(|number| number.parse::<usize>().is_ok())
        };
        let names = fs::read_dir(&self.path)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let lock = |name| LockedFile::open(&directory, name, OFlag::empty()).ok()?;
        let mut orphans: Vec<_> = names.filter(is_journal).filter_map(lock).collect();
        orphans.sort_by_cached_key(|orphan| orphan.file.metadata().and_then(|own| own.modified()).ok());
        Ok(orphans)
    }

    /// Creates an empty file.
    pub(super) fn create(&self) -> io::Result<LockedFile> {
        let directory = self.open()?;
        for number in 0..FILES_MAX {
            let name = format!("{}{number}", self.prefix);
            match LockedFile::open(&directory, name, OFlag::O_CREAT | OFlag::O_EXCL) {
                Ok(Some(locked)) => return Ok(locked),
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
        // Nothing else deletes the journals of clusters that are gone. The next call gets the name.
        self.orphans()?.into_iter().next().map(LockedFile::delete).transpose()?;
        Err(io::Error::other(format!("{FILES_MAX} proxies are already listening on this address")))
    }

    /// Opens an owner's [generations](super::generations) for appending, and returns their path too.
    pub(super) fn open_generations(&self, owner: &str, creates: bool) -> io::Result<(File, PathBuf)> {
        let name = format!("{}{:016x}.generations", self.prefix, xxh3_64(owner.as_bytes()));
        let flags = if creates { OFlag::O_APPEND | OFlag::O_CREAT } else { OFlag::O_APPEND };
        Ok((open_file(&self.open()?, &name, flags)?, self.path.join(name)))
    }

    /// Whether the file is still at its path. This opens nothing, because a proxy that has run out
    /// of file descriptors must keep its journal.
    pub(super) fn contains(&self, locked: &LockedFile) -> bool {
        locked.is(lstat(&self.path.join(&locked.name)))
    }

    fn open(&self) -> io::Result<File> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        private(open(&self.path, flags, Mode::empty())?.into())
    }
}

impl LockedFile {
    /// Empties and deletes the file, either of which keeps it from being recovered. It may have
    /// been moved, or its name may belong to another proxy's file by now.
    pub(super) fn delete(self) -> io::Result<()> {
        let emptied = self.file.set_len(0);
        if !self.is(fstatat(&self.directory, self.name.as_str(), AtFlags::AT_SYMLINK_NOFOLLOW)) {
            return emptied;
        }
        unlinkat(&self.directory, self.name.as_str(), UnlinkatFlags::NoRemoveDir).or(emptied)
    }

    /// Returns `None` if another proxy has the file.
    fn open(directory: &File, name: String, flags: OFlag) -> io::Result<Option<LockedFile>> {
        let file = open_file(directory, &name, flags)?;
        match file.try_lock() {
            Ok(()) => {
                // Another proxy may have deleted the file since it was opened.
                let is_linked = file.metadata()?.nlink() > 0;
                Ok(is_linked.then_some(LockedFile { file, directory: directory.try_clone()?, name }))
            }
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn is(&self, found: nix::Result<FileStat>) -> bool {
        let identity = |stat: FileStat| (stat.st_dev, stat.st_ino);
        found.is_ok_and(|found| fstat(&self.file).map(identity) == Ok(identity(found)))
    }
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
