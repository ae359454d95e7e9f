//! Stops the server when a disk hangs. The operating system reports no error for a hanging disk.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use pontoon_storage::DiskWatch;

use super::Fatal;

/// The disk of the log and the disk of the state, which may be the same one.
pub(crate) struct Disks {
    pub(crate) log: Disk,
    pub(crate) state: Disk,
}

/// A disk, and a folder on it.
pub(crate) struct Disk {
    pub(crate) folder: PathBuf,
    pub(crate) watch: Arc<DiskWatch>,
}

/// Stops the server when a disk has made no progress for `timeout`.
pub(crate) struct DiskTimeout {
    disks: Disks,
    timeout: Duration,
    /// `None` after a hang was reported.
    fatal: Option<Fatal>,
    running_since: Instant,
    last_check: Instant,
}

impl DiskTimeout {
    pub(crate) fn new(disks: Disks, timeout: Duration, fatal: Fatal) -> DiskTimeout {
        let now = Instant::now();
        DiskTimeout { disks, timeout, fatal: Some(fatal), running_since: now, last_check: now }
    }

    /// Checks both disks. Call this several times per timeout.
    pub(crate) fn check(&mut self) {
        if self.last_check.elapsed() > self.timeout / 2 {
            // The process was paused, so no disk could show any progress.
            self.running_since = Instant::now();
        }
        self.last_check = Instant::now();
        let running_for = self.running_since.elapsed();
        let hangs = |disk: &&Disk| running_for.min(disk.watch.stalled_for()) >= self.timeout;
        let hanging = [&self.disks.log, &self.disks.state].into_iter().find(hangs);
        if let Some(disk) = hanging
            && let Some(fatal) = self.fatal.take()
        {
            fatal.report(format_args!(
                "the disk with {} hangs: it has made no progress for {} s. Start this server again when the disk works",
                disk.folder.display(),
                self.timeout.as_secs()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use pontoon_watchdog::Watchdog;

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(100);

    #[test]
    fn a_hanging_disk_stops_the_server_once() {
        let _watchdog = Watchdog::start();
        let disk = |folder: &str| Disk { folder: folder.into(), watch: Arc::default() };
        let disks = Disks { log: disk("data/log"), state: disk("data/state/1") };
        let watch = disks.state.watch.clone();
        let (fatal, failed) = crossbeam_channel::unbounded();
        let mut disk_timeout = DiskTimeout::new(disks, TIMEOUT, Fatal(fatal));
        let (end, until_end) = mpsc::channel::<()>();
        thread::scope(|scope| {
            let hanging = &watch;
            scope.spawn(move || hanging.run(|| until_end.recv()));
            while watch.stalled_for() < TIMEOUT {
                thread::yield_now();
            }
            disk_timeout.check();
            assert!(failed.is_empty(), "the process may have been paused");
            while failed.is_empty() {
                disk_timeout.check();
            }
            disk_timeout.check();
            drop(end);
        });
        let reports: Vec<String> = failed.try_iter().collect();
        assert_eq!(reports.len(), 1);
        assert!(reports[0].contains("data/state/1"), "{reports:?}");
    }
}
