//! Spawns worker threads and waits for them to exit.

use std::{fmt::Display, io, thread, time::Duration};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::{Fatal, Worker, perform_all};

pub(crate) struct Threads {
    /// Disconnected when all threads have ended.
    ended: Receiver<()>,
}

/// Starts threads. Drop the spawner after starting the last thread, because it counts as a running
/// thread.
pub(crate) struct Spawner {
    /// Each thread holds a clone.
    running: Sender<()>,
    fatal: Fatal,
}

impl Threads {
    /// Creates a spawner, and a handle to wait for its threads. If a worker fails, the failure is
    /// reported to `fatal`.
    pub(crate) fn new(fatal: Fatal) -> (Threads, Spawner) {
        let (running, ended) = bounded(0);
        (Threads { ended }, Spawner { running, fatal })
    }

    /// Waits until all threads have ended, at most for `timeout`. Returns whether they have.
    pub(crate) fn have_ended_within(&self, timeout: Duration) -> bool {
        self.ended.recv_timeout(timeout) == Err(RecvTimeoutError::Disconnected)
    }
}

impl Spawner {
    /// Starts a thread that performs jobs until all senders of its queue are dropped. Returns the
    /// queue's first sender.
    pub(crate) fn spawn_worker<W>(&self, name: &str, worker: W) -> io::Result<UnboundedSender<W::Job>>
    where
        W: Worker<Job: Send, Error: Display> + Send + 'static,
    {
        let fatal = self.fatal.clone();
        let (sender, jobs) = unbounded_channel();
        self.spawn(name, move || perform_all(worker, jobs, &fatal))?;
        Ok(sender)
    }

    pub(crate) fn spawn(&self, name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let running = self.running.clone();
        let run = move || {
            run();
            drop(running);
        };
        thread::Builder::new().name(name.to_string()).spawn(run)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn the_wait_for_a_hung_thread_is_bounded() {
        let (fatal, _failed) = bounded(1);
        let (threads, spawner) = Threads::new(Fatal(fatal));
        let (release, released) = mpsc::channel::<()>();
        let hang = move || {
            let _ = released.recv();
        };
        spawner.spawn("hanging", hang).expect("a thread");
        drop(spawner);
        assert!(!threads.have_ended_within(Duration::from_millis(10)));
        drop(release);
        assert!(threads.have_ended_within(Duration::from_secs(20)));
    }
}
