//! The file that holds a [journal](crate::journal).
//!
//! The words are kept in memory, and each change is written to the file without a sync. A mapping
//! would save that system call, but it reports a full disk or a truncated file with `SIGBUS`.

use std::{
    io, mem,
    os::unix::fs::FileExt,
    sync::atomic::{AtomicU64, Ordering},
};

use tracing::warn;

use super::journal_directory::{JournalDirectory, LockedFile};
use crate::{JournalMemory, Router};

const WORD_BYTES: usize = size_of::<u64>();

/// The file grows by a page at a time, until it has room for over a million sessions.
const GROWTH_WORDS: usize = 512;
const WORDS_MAX: usize = 4 << 20;

/// Invariant: unless something else has changed it, the file consists of the first `saved` words.
/// It's deleted as soon as one of them can't be changed.
#[derive(Debug)]
struct JournalFile {
    directory: JournalDirectory,
    words: Vec<AtomicU64>,
    locked: Option<LockedFile>,
    saved: usize,
    /// Whether a file has resisted deletion.
    has_outdated: bool,
}

/// Gives a new router its journal, which continues the newest orphan, and all other orphans.
pub(super) fn attach(directory: &JournalDirectory, router: &mut Router) {
    let mut orphans = load_orphans(directory);
    let own = orphans.pop().unwrap_or_else(|| JournalFile::new(directory));
    router.keep_journal(Box::new(own), &directory.boot_id);
    for orphan in orphans {
        router.inherit_journal(Box::new(orphan), &directory.boot_id);
    }
    router.journal.repair();
}

/// Gives the router the journals of the proxies that have ended.
pub(super) fn inherit_orphans(directory: &JournalDirectory, router: &mut Router) {
    for orphan in load_orphans(directory) {
        router.inherit_journal(Box::new(orphan), &directory.boot_id);
    }
}

/// Skips the files that can't be read, which the next call tries again.
fn load_orphans(directory: &JournalDirectory) -> Vec<JournalFile> {
    let load = |locked: LockedFile| {
        let words: Vec<_> = read(&locked).ok()?.into_iter().map(AtomicU64::new).collect();
        Some(JournalFile { saved: words.len(), words, locked: Some(locked), ..JournalFile::new(directory) })
    };
    directory.orphans().into_iter().flatten().filter_map(load).collect()
}

impl JournalFile {
    fn new(directory: &JournalDirectory) -> JournalFile {
        JournalFile {
            directory: directory.clone(),
            words: Vec::new(),
            locked: None,
            saved: 0,
            has_outdated: false,
        }
    }

    fn is_intact(&self, locked: &LockedFile) -> bool {
        let expected = self.words[..self.saved].iter().map(|word| word.load(Ordering::Relaxed));
        self.directory.contains(locked) && read(locked).is_ok_and(|found| found.into_iter().eq(expected))
    }

    /// Appends the words that the file lacks, if there is a file.
    fn append(&mut self) -> io::Result<()> {
        let Some(LockedFile { file, .. }) = &self.locked else { return Ok(()) };
        for page in self.words[self.saved..].chunks(GROWTH_WORDS) {
            let bytes: Vec<u8> =
                page.iter().flat_map(|word| word.load(Ordering::Relaxed).to_ne_bytes()).collect();
            let end = (self.saved * WORD_BYTES) as u64;
            if let Err(error) = file.write_all_at(&bytes, end) {
                // A part of the page would get no further changes.
                if file.set_len(end).is_err() {
                    self.discard();
                }
                return Err(error);
            }
            self.saved += page.len();
        }
        Ok(())
    }
}

impl JournalMemory for JournalFile {
    fn words(&self) -> &[AtomicU64] {
        &self.words
    }

    fn store(&mut self, at: usize, word: u64) {
        *self.words[at].get_mut() = word;
        if let Some(LockedFile { file, .. }) = &self.locked
            && at < self.saved
            && file.write_all_at(&word.to_ne_bytes(), (at * WORD_BYTES) as u64).is_err()
        {
            self.discard();
        }
    }

    fn grow(&mut self) -> io::Result<()> {
        if self.words.len() >= WORDS_MAX {
            return Err(self.directory.explain(&io::ErrorKind::FileTooLarge.into()));
        }
        self.words.resize_with(self.words.len() + GROWTH_WORDS, AtomicU64::default);
        // The next repair tries again, and reports the error.
        drop(self.append());
        Ok(())
    }

    fn repair(&mut self) -> io::Result<()> {
        if self.locked.as_ref().is_some_and(|locked| !self.is_intact(locked)) {
            warn!("the journal was deleted or changed, writing it again");
            self.discard();
        }
        if self.locked.is_none() {
            self.locked = Some(self.directory.create().map_err(|error| self.directory.explain(&error))?);
        }
        self.append().map_err(|error| self.directory.explain(&error))
    }

    fn discard(&mut self) {
        self.saved = 0;
        if let Some(Err(error)) = self.locked.take().map(LockedFile::delete) {
            warn!(error = %self.directory.explain(&error), "cannot delete the journal");
            self.has_outdated = true;
        }
    }

    fn take_outdated(&mut self) -> bool {
        mem::take(&mut self.has_outdated)
    }

    fn leave(&mut self) {
        (self.locked, self.saved) = (None, 0);
    }
}

fn read(locked: &LockedFile) -> io::Result<Vec<u64>> {
    let words = (locked.file.metadata()?.len() / WORD_BYTES as u64).min(WORDS_MAX as u64);
    let mut bytes = vec![0; words as usize * WORD_BYTES];
    locked.file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes.as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word)).collect())
}
