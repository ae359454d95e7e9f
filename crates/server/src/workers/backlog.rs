//! Back-pressure between the threads of the core.

use parking_lot::{Condvar, Mutex};

/// Limits the bytes that are queued between two threads. While too many bytes are queued,
/// [`Backlog::wait`] blocks. The core has two backlogs:
///
/// - The *entry backlog* counts the entries that aren't applied yet. While it's full, the log
///   thread waits. So a follower that applies slowly also acknowledges slowly, instead of filling
///   its memory.
/// - The *outcome backlog* counts the outcomes that the core hasn't taken yet. While it's full, the
///   apply thread waits. This backlog has its own limit, because an entry of a few bytes may have a
///   reply of many MiB.
pub(crate) struct Backlog {
    count: Mutex<Count>,
    drained: Condvar,
}

struct Count {
    bytes: u64,
    bytes_max: u64,
}

impl Backlog {
    /// Creates an empty backlog. Threads wait while more than `bytes_max` bytes are queued.
    pub(crate) fn new(bytes_max: u64) -> Backlog {
        Backlog { count: Mutex::new(Count { bytes: 0, bytes_max }), drained: Condvar::new() }
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.count.lock().bytes += bytes;
    }

    pub(crate) fn remove(&self, bytes: u64) {
        let mut count = self.count.lock();
        let was_full = count.is_full();
        count.bytes -= bytes;
        if was_full && !count.is_full() {
            self.drained.notify_all();
        }
    }

    pub(crate) fn wait(&self) {
        self.drained.wait_while(&mut self.count.lock(), |count| count.is_full());
    }

    /// Ends all current waits, and prevents later ones. Call this when the thread that takes the
    /// queued data ends.
    pub(crate) fn close(&self) {
        self.count.lock().bytes_max = u64::MAX;
        self.drained.notify_all();
    }
}

impl Count {
    fn is_full(&self) -> bool {
        self.bytes > self.bytes_max
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, thread};

    use pontoon_watchdog::Watchdog;

    use super::*;

    #[test]
    fn a_wait_ends_when_the_backlog_is_short_or_closed() {
        let _watchdog = Watchdog::start();
        let backlog = Arc::new(Backlog::new(100));
        backlog.add(100);
        backlog.wait();
        let ends: [fn(&Backlog); 2] = [|backlog| backlog.remove(1), Backlog::close];
        for end in ends {
            backlog.add(1);
            let waiting = backlog.clone();
            let waiting = thread::spawn(move || waiting.wait());
            end(&backlog);
            waiting.join().expect("no panic");
        }
    }
}
