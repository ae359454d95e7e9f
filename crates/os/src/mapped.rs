//! A file that is mapped into memory.

use std::{
    fs::File,
    io,
    os::{fd::AsRawFd, unix::fs::FileExt},
    ptr, slice,
    sync::atomic::{AtomicPtr, AtomicU64, Ordering},
};

const WORD_BYTES: usize = size_of::<AtomicU64>();

/// A file as an array of words. A store is in the page cache at once, so it survives a crash of the
/// process without any system call. It doesn't survive a crash of the machine.
///
/// Nobody else may truncate the file, because the next access would then raise `SIGBUS`.
#[derive(Debug)]
pub struct MappedFile {
    file: File,
    /// Never changes. Unlike a plain pointer, this type may move to another thread.
    start: AtomicPtr<AtomicU64>,
    /// Number of words that the file backs.
    len: usize,
    /// Number of words in the mapping.
    len_max: usize,
}

impl MappedFile {
    /// Maps a file that is open for reading and writing, and that may grow to `len_max` words.
    ///
    /// # Errors
    ///
    /// Fails if the file can't be mapped.
    pub fn new(file: File, len_max: usize) -> io::Result<MappedFile> {
        let len = (file.metadata()?.len() / WORD_BYTES as u64).min(len_max as u64) as usize;
        let bytes = len_max.checked_mul(WORD_BYTES).ok_or(io::ErrorKind::InvalidInput)?;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        #[expect(unsafe_code, reason = "the kernel chooses an unused range of addresses")]
        let start =
            unsafe { libc::mmap(ptr::null_mut(), bytes, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(MappedFile { file, start: AtomicPtr::new(start.cast()), len, len_max })
    }

    /// Returns the file's contents.
    #[inline]
    pub fn words(&self) -> &[AtomicU64] {
        #[expect(
            unsafe_code,
            reason = "the mapping is aligned, outlives the slice, and is only used atomically"
        )]
        unsafe {
            slice::from_raw_parts(self.start.load(Ordering::Relaxed), self.len)
        }
    }

    /// Appends zeros. They are written, because a store into a hole raises `SIGBUS` on a full disk.
    ///
    /// # Errors
    ///
    /// Fails if the disk is full, or the file would outgrow its mapping.
    pub fn grow(&mut self, words: usize) -> io::Result<()> {
        if words > self.len_max - self.len {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.file.write_all_at(&vec![0; words * WORD_BYTES], (self.len * WORD_BYTES) as u64)?;
        self.len += words;
        Ok(())
    }
}

impl Drop for MappedFile {
    fn drop(&mut self) {
        #[expect(unsafe_code, reason = "this value owns the mapping, and no slice outlives it")]
        unsafe {
            libc::munmap(self.start.get_mut().cast(), self.len_max * WORD_BYTES);
        }
    }
}
