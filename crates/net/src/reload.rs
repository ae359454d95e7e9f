//! Values that follow their files, such as certificates and passwords.
//!
//! The files are polled by content. Notifications and modification times would miss a Kubernetes
//! Secret, which changes by swapping a symbolic link in a parent directory.

use std::{
    fmt::{self, Display},
    io::{self, Write},
    path::PathBuf,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use nix::sys::signal::{SigSet, SigmaskHow};
use tokio::sync::watch;
use tracing::{dispatcher, subscriber::NoSubscriber};

use crate::input;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Number of live [`Failure`]s.
static FAILURES: AtomicUsize = AtomicUsize::new(0);

/// Whether any [`Reloaded`] value in this process has unusable files, so that a restart may fail.
pub fn has_failed_reload() -> bool {
    FAILURES.load(Ordering::Relaxed) > 0
}

/// A value that is loaded again within a second after one of its files changes. Clones share the
/// value, and `From` creates one that never changes.
#[derive(Clone)]
pub struct Reloaded<T>(watch::Receiver<T>);

/// Why a value is being loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    /// The process is starting, so an error stops it.
    First,
    /// The files have changed, and an error keeps the previous value.
    Replacement,
}

impl<T: Clone + Send + Sync + 'static> Reloaded<T> {
    /// Calls `load` now, and on a background thread after every change to `files`. If a new file is
    /// empty or invalid, the previous value stays in use. `subject` names the value in the log.
    ///
    /// Nothing is reloaded if one of the files is a pipe, which can be read only once.
    ///
    /// # Errors
    ///
    /// Returns the error of the first call to `load`.
    pub fn follow<E: Display>(
        subject: &'static str,
        files: Vec<PathBuf>,
        load: impl Fn(Load) -> Result<T, E> + Send + 'static,
    ) -> Result<Reloaded<T>, E> {
        if files.is_empty() || !files.iter().all(|file| file.is_file()) {
            return load(Load::First).map(Reloaded::from);
        }
        // The files are read before each load, so a change during the load causes another one.
        let watch = Watch { seen: contents(&files), failure: None, files, load };
        let (value, receiver) = watch::channel((watch.load)(Load::First)?);
        if let Err(error) = spawn_without_signals(move || watch.run(subject, &value)) {
            warn(subject, &error.to_string());
        }
        Ok(Reloaded(receiver))
    }

    /// Returns the current value, without waiting for a disk.
    pub fn get(&self) -> T {
        self.0.borrow().clone()
    }

    /// Whether a change to its files can still replace the value.
    pub fn follows_files(&self) -> bool {
        self.0.has_changed().is_ok()
    }

    /// Waits for a reload, and returns the new value. Returns `None` if the value never changes.
    pub async fn changed(&mut self) -> Option<T> {
        self.0.changed().await.ok()?;
        Some(self.get())
    }
}

/// Compares the current values.
impl<T: Clone + PartialEq> PartialEq for Reloaded<T> {
    fn eq(&self, other: &Reloaded<T>) -> bool {
        let own = self.0.borrow().clone();
        own == *other.0.borrow()
    }
}

impl<T: Clone + Eq> Eq for Reloaded<T> {}

impl<T> From<T> for Reloaded<T> {
    fn from(value: T) -> Reloaded<T> {
        Reloaded(watch::channel(value).1)
    }
}

/// Leaves out the value, which may be a password.
impl<T> fmt::Debug for Reloaded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reloaded").finish_non_exhaustive()
    }
}

/// Makes [`has_failed_reload`] true until it's dropped.
struct Failure;

impl Failure {
    fn new() -> Failure {
        FAILURES.fetch_add(1, Ordering::Relaxed);
        Failure
    }
}

impl Drop for Failure {
    fn drop(&mut self) {
        FAILURES.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Watch<F> {
    files: Vec<PathBuf>,
    seen: Vec<Option<Vec<u8>>>,
    /// Set if loading `seen` has failed.
    failure: Option<Failure>,
    load: F,
}

impl<T, E: Display, F: Fn(Load) -> Result<T, E>> Watch<F> {
    fn run(mut self, subject: &str, value: &watch::Sender<T>) {
        loop {
            thread::sleep(POLL_INTERVAL);
            if value.is_closed() {
                return;
            }
            match self.poll() {
                None => {}
                Some(Err(error)) => warn(subject, &error),
                Some(Ok(new)) => {
                    value.send_replace(new);
                    tracing::info!("reloaded the {subject}");
                }
            }
        }
    }

    /// Loads the value if the files have changed since the previous call. A failure is reported
    /// once, but retried, because its cause may pass, as for a certificate that isn't valid yet.
    fn poll(&mut self) -> Option<Result<T, String>> {
        let current = contents(&self.files);
        let has_changed = current != self.seen;
        if !has_changed && self.failure.is_none() {
            return None;
        }
        self.seen = current;
        // A file is empty while it's being overwritten, and blank after `echo $UNSET`. Both would
        // pass for a password.
        let is_blank = |bytes: &Vec<u8>| bytes.trim_ascii().is_empty();
        let loaded = match self.seen.iter().position(|bytes| bytes.as_ref().is_some_and(is_blank)) {
            Some(at) => Err(format!("{} is empty", self.files[at].display())),
            None => (self.load)(Load::Replacement).map_err(|error| error.to_string()),
        };
        self.failure = loaded.is_err().then(Failure::new);
        (has_changed || loaded.is_ok()).then_some(loaded)
    }
}

/// Returns the contents of each file, or `None` for one that is unreadable.
fn contents(files: &[PathBuf]) -> Vec<Option<Vec<u8>>> {
    files.iter().map(|file| input::read_file(file).ok()).collect()
}

fn warn(subject: &str, error: &str) {
    let text = format!("cannot reload the {subject}, so the previous one stays in use");
    // Tools such as `pontoon import` run for a long time, but have no log.
    if dispatcher::get_default(|log| log.is::<NoSubscriber>()) {
        let _ = writeln!(io::stderr(), "warning: {text}: {error}");
    } else {
        tracing::warn!(error, "{text}");
    }
}

/// Files are loaded before the process has set up its signal handling. If this thread could receive
/// SIGTERM, the process would die without draining.
fn spawn_without_signals(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let previous = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let spawned = thread::Builder::new().name("pontoon-reload".into()).spawn(work);
    previous.thread_set_mask()?;
    spawned.map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn each_change_is_loaded_or_reported_once() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("password");
        let files = vec![file.clone()];
        let mut watch =
            Watch { seen: contents(&files), failure: None, files, load: |_| fs::read_to_string(&file) };
        for (bytes, loaded) in
            [(&b"a"[..], Some("a")), (b"", None), (b"\n", None), (b"\xff", None), (b"b", Some("b"))]
        {
            fs::write(&file, bytes).unwrap();
            assert_eq!(watch.poll().expect("a change").ok().as_deref(), loaded);
            assert_eq!(watch.poll(), None);
        }
        fs::remove_file(&file).unwrap();
        assert!(matches!(watch.poll(), Some(Err(_))));
    }
}
