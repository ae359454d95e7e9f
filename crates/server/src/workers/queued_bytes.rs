//! Back-pressure between the threads of the core.

use parking_lot::{Condvar, Mutex};

/// Limits the bytes that are queued between two threads. While too many bytes are queued,
/// [`QueuedBytes::wait`] blocks. The core counts two queues:
///
/// - The entries that aren't applied yet. While they exceed their limit, the log thread waits. So a
///   follower that applies slowly also acknowledges slowly, instead of filling its memory.
/// - The outcomes that the core hasn't taken yet. While they exceed their limit, the apply thread
///   waits. They have their own limit, because an entry of a few bytes may have a reply of many
///   MiB.
pub(crate) struct QueuedBytes {
    count: Mutex<Count>,
    drained: Condvar,
}

struct Count {
    bytes: u64,
    bytes_max: u64,
}

impl QueuedBytes {
    /// Starts at 0 bytes. Threads wait while more than `bytes_max` bytes are queued.
    pub(crate) fn new(bytes_max: u64) -> QueuedBytes {
        QueuedBytes { count: Mutex::new(Count { bytes: 0, bytes_max }), drained: Condvar::new() }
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
mod tests;
