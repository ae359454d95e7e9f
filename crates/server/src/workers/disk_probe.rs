//! Probes a disk to detect that it's slow or unresponsive before a request depends on it.

use std::{
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use pontoon_storage::DiskWatch;

/// Minimum age at which an operation counts as stuck rather than merely large.
const HANGS_AFTER: Duration = Duration::from_secs(1);

/// Writes, syncs and reads one block of a file. The file has no name, so no crash leaves it behind.
pub(crate) struct DiskProbe {
    directory: PathBuf,
    file: Option<File>,
}

/// A probe failed with an I/O error that real work would hit too.
#[derive(Debug, thiserror::Error)]
#[error("can't write and read a block in {}: {source}", directory.display())]
pub(crate) struct ProbeError {
    directory: PathBuf,
    source: io::Error,
}

/// The speed of the state disk, for [`Input::StateDisk`](pontoon_replica::Input).
pub(crate) struct DiskDelay {
    watch: Arc<DiskWatch>,
    probe_us: AtomicU64,
}

impl DiskProbe {
    /// Opens the file now if it can, because the process may run out of file descriptors later.
    pub(crate) fn new(directory: PathBuf) -> DiskProbe {
        DiskProbe { file: tempfile::tempfile_in(&directory).ok(), directory }
    }

    /// Runs one probe. A full disk passes, because its server must go on to free space.
    pub(crate) fn run(&mut self) -> Result<(), ProbeError> {
        match self.write_and_read() {
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Ok(()),
            done => done.map_err(|source| ProbeError { directory: self.directory.clone(), source }),
        }
    }

    fn write_and_read(&mut self) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(tempfile::tempfile_in(&self.directory)?),
        };
        let mut block = [1; 4096];
        file.write_all_at(&block, 0)?;
        file.sync_data()?;
        pontoon_os::evict_from_page_cache(file);
        file.read_exact_at(&mut block, 0)
    }
}

impl DiskDelay {
    pub(crate) fn new(watch: Arc<DiskWatch>) -> DiskDelay {
        DiskDelay { watch, probe_us: AtomicU64::new(0) }
    }

    /// Runs a probe, and records its duration.
    pub(crate) fn measure(&self, probe: &mut DiskProbe) -> Result<(), ProbeError> {
        let began = Instant::now();
        self.watch.run_io(|| probe.run())?;
        self.probe_us.store(began.elapsed().as_micros() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// The duration of the latest probe, or the age of a hanging operation if that's longer.
    pub(crate) fn micros(&self) -> u64 {
        let stalled = self.watch.stalled_for();
        let hanging_us = if stalled >= HANGS_AFTER { stalled.as_micros() as u64 } else { 0 };
        hanging_us.max(self.probe_us.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_leaves_no_file_and_fails_without_its_directory() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut probe = DiskProbe::new(directory.path().into());
        probe.run().expect("the disk works");
        assert_eq!(directory.path().read_dir().expect("it exists").count(), 0);
        DiskProbe::new(directory.path().join("missing")).run().expect_err("there's no such directory");
    }
}
