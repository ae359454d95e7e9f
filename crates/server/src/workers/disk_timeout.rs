//! Stops the server when a disk hangs or a thread is stuck in a loop. The operating system reports
//! no error for either.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use pontoon_storage::DiskWatch;

use super::{ApplyWatch, Fatal};

/// CPU time without reported progress that counts as an endless loop, unless the disk timeout is
/// longer. Commands report progress as they spend their budget, so this only has to outlast a
/// single phase, such as sorting the largest batch.
const LOOP_CPU_MIN: Duration = Duration::from_secs(300);

/// The disk of the log and the disk of the state, which may be the same one.
pub(crate) struct Disks {
    pub(crate) log: Disk,
    pub(crate) state: Disk,
}

/// A disk, and a directory on it.
pub(crate) struct Disk {
    pub(crate) directory: PathBuf,
    pub(crate) watch: Arc<DiskWatch>,
}

/// Stops the server when a disk has made no progress for `timeout`.
pub(crate) struct DiskTimeout {
    disks: Disks,
    timeout: Duration,
    loop_cpu: Duration,
    apply_watch: Arc<ApplyWatch>,
    /// `None` after a hang was reported.
    fatal: Option<Fatal>,
    running_since: Instant,
    last_check: Instant,
}

impl DiskTimeout {
    pub(crate) fn new(
        disks: Disks,
        timeout: Duration,
        apply_watch: Arc<ApplyWatch>,
        fatal: Fatal,
    ) -> DiskTimeout {
        let now = Instant::now();
        DiskTimeout {
            disks,
            timeout,
            loop_cpu: timeout.max(LOOP_CPU_MIN),
            apply_watch,
            fatal: Some(fatal),
            running_since: now,
            last_check: now,
        }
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
        if let Some(disk) = hanging {
            self.stop(&format!(
                "the disk holding {} is not responding: it has made no progress for {} s. Restart this \
                 server once the disk is fixed",
                disk.directory.display(),
                self.timeout.as_secs()
            ));
        } else if self.disks.state.watch.unreported_cpu() >= self.loop_cpu {
            self.stop(&format!(
                "a thread appears to be in an endless loop: it has used {} s of CPU time without making progress. \
                 Report this bug, or raise --disk-timeout above that time to wait longer",
                self.loop_cpu.as_secs()
            ));
        }
    }

    fn stop(&mut self, reason: &str) {
        let Some(fatal) = self.fatal.take() else { return };
        match self.apply_watch.describe() {
            Some(entry) => fatal.report(format_args!("{reason}; stopped in {entry}")),
            None => fatal.report(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use pontoon_watchdog::Watchdog;

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(100);

    fn start(timeout: Duration) -> (DiskTimeout, crossbeam_channel::Receiver<String>) {
        let disk = |directory: &str| Disk { directory: directory.into(), watch: Arc::default() };
        let disks = Disks { log: disk("data/log"), state: disk("data/state/1") };
        let apply_watch = Arc::new(ApplyWatch::new(disks.state.watch.clone()));
        let (fatal, failed) = crossbeam_channel::unbounded();
        (DiskTimeout::new(disks, timeout, apply_watch, Fatal(fatal)), failed)
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn an_endless_loop_stops_the_server_and_names_its_entry() {
        let _watchdog = Watchdog::start();
        let (mut disk_timeout, failed) = start(Duration::from_secs(60));
        disk_timeout.loop_cpu = TIMEOUT;
        disk_timeout.apply_watch.clone().run(pontoon_kv::Index(7), || {
            while failed.is_empty() {
                disk_timeout.check();
            }
        });
        let report = failed.recv().expect("there's a report");
        assert!(report.contains("endless loop") && report.contains("log entry 7"), "{report}");
    }

    #[test]
    fn a_hung_disk_stops_the_server_once() {
        let _watchdog = Watchdog::start();
        let (mut disk_timeout, failed) = start(TIMEOUT);
        let watch = disk_timeout.disks.state.watch.clone();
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
