//! `MONITOR`: shows the requests of this server's clients, as they arrive.

use std::{
    collections::BTreeSet,
    fmt::Write,
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Waker,
    time::UNIX_EPOCH,
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::state::ConnectionState;
use crate::diagnosis::slow_log::{REDACTED, secrets};

/// Maximum size of the lines that a monitor hasn't read, in bytes. A monitor with more is
/// disconnected.
pub(crate) const MONITOR_BYTES_MAX: usize = 32 << 20;

/// Arguments are truncated to this length, because quoting runs on the monitored client's thread.
const WORD_BYTES_MAX: usize = 64 << 10;

/// The clients of a server that have sent `MONITOR`.
#[derive(Default)]
pub(crate) struct Monitors {
    feeds: Mutex<Vec<Arc<Mutex<Feed>>>>,
    /// Whether there are any feeds. Otherwise, requests don't take the lock.
    exist: AtomicBool,
}

/// Output waiting to be sent to one monitor.
#[derive(Default)]
struct Feed {
    /// Encoded as status replies, which are the same in RESP2 and RESP3.
    lines: String,
    has_overflowed: bool,
    waker: Option<Waker>,
}

/// One client's `MONITOR`. Dropping this ends it.
pub(crate) struct Monitor {
    monitors: Arc<Monitors>,
    feed: Arc<Mutex<Feed>>,
}

impl Monitors {
    pub(crate) fn exist(&self) -> bool {
        self.exist.load(Ordering::Relaxed)
    }

    pub(crate) fn add(self: &Arc<Monitors>) -> Monitor {
        let mut feeds = self.feeds.lock();
        let feed = Arc::default();
        feeds.push(Arc::clone(&feed));
        self.exist.store(true, Ordering::Relaxed);
        Monitor { monitors: self.clone(), feed }
    }

    /// Shows a client's request to all monitors.
    pub(crate) fn show(&self, words: &[Bytes], state: &ConnectionState) {
        let time = UNIX_EPOCH.elapsed().unwrap_or_default();
        let seconds = time.as_secs();
        let micros = time.subsec_micros();
        let mut line = format!("+{seconds}.{micros:06} [{} {}]", state.database, state.client.address);
        let secrets = BTreeSet::from_iter(secrets(words));
        for (at, word) in words.iter().enumerate() {
            quote(if secrets.contains(&at) { REDACTED } else { word }, &mut line);
        }
        line.push_str("\r\n");
        let feeds = self.feeds.lock();
        for feed in &*feeds {
            let mut feed = feed.lock();
            // These copies count as a client's memory only once its connection has taken them.
            feed.has_overflowed |= feed.lines.len() + line.len() > MONITOR_BYTES_MAX / feeds.len();
            if !feed.has_overflowed {
                feed.lines.push_str(&line);
            }
            feed.waker.take().into_iter().for_each(Waker::wake);
        }
    }
}

impl Monitor {
    /// Takes the encoded lines. `waker` is called when there are more. `None`: lines were lost.
    pub(crate) fn take(&self, waker: &Waker) -> Option<String> {
        let mut feed = self.feed.lock();
        feed.waker.get_or_insert_with(|| waker.clone());
        (!feed.has_overflowed).then(|| mem::take(&mut feed.lines))
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        let mut feeds = self.monitors.feeds.lock();
        feeds.retain(|feed| !Arc::ptr_eq(feed, &self.feed));
        self.monitors.exist.store(!feeds.is_empty(), Ordering::Relaxed);
    }
}

/// Appends a space and a word in quotes, with the escapes of Redis.
fn quote(word: &[u8], line: &mut String) {
    line.push_str(" \"");
    for byte in word.iter().take(WORD_BYTES_MAX) {
        match byte {
            b'\'' => line.push('\''),
            7 => line.push_str("\\a"),
            8 => line.push_str("\\b"),
            _ => line.extend(byte.escape_ascii().map(char::from)),
        }
    }
    if word.len() > WORD_BYTES_MAX {
        write!(line, "... ({} more bytes)", word.len() - WORD_BYTES_MAX).expect("a string takes all");
    }
    line.push('"');
}
