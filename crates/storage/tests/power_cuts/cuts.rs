//! Cuts the power after each step, and checks the recovery.

use std::{
    collections::HashSet,
    fmt,
    hash::{Hash, Hasher},
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use pontoon_replica::{HardState, Persist};
use pontoon_watchdog::Watchdog;
use tempfile::TempDir;

use crate::{
    common::{
        Rng, contents,
        server::{Server, entry_at},
    },
    disk::{Disk, Image, Luck, Step, restore},
    history::{Expected, History},
    recorder::record,
};

/// Interval at which a recovery is recorded, and interrupted by another power cut after each of its
/// steps.
const RECORDED: usize = 80;
/// Interval at which a recovered server continues to work, is closed and opened again.
const CONTINUED: usize = 8;

/// Progress and failures of the test.
#[derive(Default)]
pub struct Cuts {
    steps: usize,
    images: usize,
    recorded: usize,
    /// Error messages, with the directories that caused them.
    pub failures: Vec<(String, Image)>,
    seen: HashSet<u64>,
}

/// Number of failures after which the test stops.
const FAILURES_MAX: usize = 10;

impl Cuts {
    /// Cuts the power after each step. With `again`, also cuts it during some recoveries.
    pub fn enumerate(
        &mut self,
        context: &str,
        mut disk: Disk,
        steps: &[Step],
        history: &History,
        mut expected: Expected,
        again: bool,
    ) {
        for (number, step) in std::iter::once(None).chain(steps.iter().map(Some)).enumerate() {
            if self.failures.len() >= FAILURES_MAX {
                return;
            }
            if let Some(step) = step {
                disk.step(step);
                expected.step(step, history);
            }
            let plain = [Luck::Nothing, Luck::Everything, Luck::Names, Luck::Contents, Luck::Hole];
            let random = Luck::Random(Rng::new(self.steps as u64 + 1));
            for mut luck in plain.into_iter().chain([random]) {
                let image = disk.image(&mut luck);
                if self.is_new(&image, &expected) {
                    let context = format!(
                        "{context}, step {number} ({}), {luck:?}",
                        step.map_or("start".to_owned(), Step::to_string)
                    );
                    self.recover(&context, &image, history, &expected, again);
                }
            }
            self.steps += 1;
        }
    }

    /// Kills the server, which leaves its unsynced changes in the disk's cache, and starts it again.
    /// Cuts the power after each step of that start.
    pub fn enumerate_restart(&mut self, context: &str, disk: &Disk, history: &History, expected: &Expected) {
        let directory = fast_directory();
        restore(&disk.image(&mut Luck::Everything), directory.path());
        let data = directory.path().join("data");
        let (copy, steps, outcome) = record(directory.path(), || recover(&data, history, expected, false));
        outcome.unwrap_or_else(|reason| panic!("{context}: {reason}"));
        let steps = disk.renumber(&copy, &steps);
        self.enumerate(context, disk.clone(), &steps, history, expected.clone(), false);
    }

    fn is_new(&mut self, image: &Image, expected: &Expected) -> bool {
        let mut hasher = xxhash_rust::xxh3::Xxh3Default::new();
        (image, expected).hash(&mut hasher);
        self.seen.insert(hasher.finish())
    }

    fn recover(&mut self, context: &str, image: &Image, history: &History, expected: &Expected, again: bool) {
        let _watchdog = Watchdog::start();
        self.images += 1;
        let directory = fast_directory();
        restore(image, directory.path());
        let data = directory.path().join("data");
        let continued = self.images.is_multiple_of(CONTINUED);
        let outcome = if again && self.images.is_multiple_of(RECORDED) {
            self.recorded += 1;
            let (before, steps, outcome) =
                record(directory.path(), || recover(&data, history, expected, false));
            self.enumerate(
                &format!("{context}, recovered"),
                before,
                &steps,
                history,
                expected.clone(),
                false,
            );
            outcome
        } else {
            recover(&data, history, expected, continued)
        };
        if let Err(reason) = outcome {
            self.failures.push((format!("{context}: {reason}"), image.clone()));
        }
    }

    /// Shows the failures, and keeps the directories that caused them.
    pub fn assert_no_failure(&self) {
        let show = |(reason, image): &(String, Image)| {
            let directory = fast_directory().keep();
            restore(image, &directory);
            format!("{reason}; see {}\n", directory.display())
        };
        assert!(self.failures.is_empty(), "{}", self.failures.iter().map(show).collect::<String>());
    }
}

impl fmt::Display for Cuts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} steps, {} images, {} recorded recoveries", self.steps, self.images, self.recorded)
    }
}

/// Starts the server. With `go_on`, also lets it continue working.
fn recover(data: &Path, history: &History, expected: &Expected, go_on: bool) -> Result<(), String> {
    catch_unwind(AssertUnwindSafe(|| try_recover(data, history, expected, go_on)))
        .unwrap_or_else(|_panic| Err("it panicked".to_owned()))
}

fn try_recover(data: &Path, history: &History, expected: &Expected, go_on: bool) -> Result<(), String> {
    let mut server = Server::open(data, history.file_bytes)?;
    let state = contents(&server.store);
    history.check(expected, &server.restored, server.store.applied(), &state)?;
    server.fit();
    if !go_on {
        return Ok(());
    }
    let last = server.replay();
    let next = entry_at(last.0.max(server.restored.last().0.0) + 1);
    let hard_state = Some(HardState { term: next.term, ..server.restored.hard_state });
    server.write(Persist { sync: true, hard_state, entries: vec![next.clone()], ..Persist::default() });
    let state = contents(&server.store);
    drop(server);
    let mut server =
        Server::open(data, history.file_bytes).map_err(|error| format!("opened once more: {error}"))?;
    if server.restored.entries.last() != Some(&next) {
        return Err(format!("entry {} is missing", next.index));
    }
    server.restored.entries.pop();
    if server.replay() != last || contents(&server.store) != state {
        return Err(format!("the state of {last} has changed"));
    }
    Ok(())
}

/// A temporary directory, in memory if possible. The test doesn't depend on this machine's disk.
fn fast_directory() -> TempDir {
    tempfile::tempdir_in(pontoon_watchdog::fast_temp_dir(32 << 20)).expect("a directory")
}
