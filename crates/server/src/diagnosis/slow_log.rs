//! Slow requests, for `SLOWLOG`.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    sync::atomic::{AtomicI64, AtomicU64, Ordering},
    time::{Duration, Instant, UNIX_EPOCH},
};

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_connection::RequestTimer;
use pontoon_kv::{
    Database, Principal,
    registry::{BATCH, READONLY, WRITE},
};

use super::history::HISTORY_TIME;
use crate::stats::trace::{Stage, Stages, Trace};

/// Maximum number of words in an entry, as in Redis.
const WORDS_MAX: usize = 32;
/// Maximum length of a word, as in Redis. The rest is left out.
const WORD_BYTES_MAX: usize = 128;
/// Maximum size of all entries together.
const BYTES_MAX: usize = 1 << 20;
/// Number of the slowest requests that stay for [`HISTORY_TIME`], however many newer ones follow.
const SLOWEST_MAX: usize = 50;
/// Approximate memory of an entry and of each of its words, besides their text.
const OVERHEAD_BYTES: usize = 64;
/// Number of requests that the [`Quota`] admits in each interval, however slow they are.
const QUOTA_ENTRIES: u64 = 128;
const QUOTA_INTERVAL_MS: u64 = 100;

pub(crate) const REDACTED: &[u8] = b"(redacted)";

/// The latest slow requests of this server's clients.
#[derive(Debug)]
pub(crate) struct SlowLog {
    /// Requests that take at least this long are slow. If this is -1, no request is slow.
    slower_than_us: AtomicI64,
    len_max: AtomicI64,
    quota: Quota,
    entries: Mutex<Entries>,
}

/// Rate limiter for new entries. On an overloaded server every request is slow, and logging them
/// all would take a quarter of the network threads' time.
///
/// The limiter is lock-free, so racing threads may admit a few extra requests.
#[derive(Debug)]
struct Quota {
    started: Instant,
    /// Number of the present interval, counted from `started`.
    interval: AtomicU64,
    /// Number of the requests that this interval has admitted, and the longest time among them.
    entries: AtomicU64,
    longest_us: AtomicU64,
}

#[derive(Debug, Default)]
struct Entries {
    next_id: u64,
    newest_first: VecDeque<Entry>,
    /// The size of `newest_first`.
    bytes: usize,
    slowest_first: Vec<Entry>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) id: u64,
    /// Unix time in seconds.
    pub(crate) at: u64,
    pub(crate) ended: Instant,
    pub(crate) time: Duration,
    pub(crate) stages: Stages,
    /// Whether the request went through the log.
    pub(crate) is_write: bool,
    /// The command and its arguments, shortened, without passwords.
    pub(crate) words: Vec<Bytes>,
    pub(crate) user: Principal,
    pub(crate) database: Database,
    pub(crate) address: SocketAddr,
    pub(crate) name: Bytes,
}

impl SlowLog {
    /// Sets `slowlog-log-slower-than` and `slowlog-max-len`.
    pub(crate) fn configure(&self, slower_than_us: i64, len_max: i64) {
        self.slower_than_us.store(slower_than_us, Ordering::Relaxed);
        self.len_max.store(len_max, Ordering::Relaxed);
    }

    /// Whether a request that has just ended after this time must be [added](Self::add).
    pub(crate) fn admits(&self, time: Duration) -> bool {
        let time_us = time.as_micros() as u64;
        match self.slower_than_us.load(Ordering::Relaxed) {
            ..0 => false,
            // The operator asks for all requests, whatever that costs.
            0 => true,
            slow_us => time_us >= slow_us.cast_unsigned() && self.quota.admits(time_us, Instant::now()),
        }
    }

    /// Adds a request, and removes the oldest requests if the log exceeds its limits.
    pub(crate) fn add(
        &self,
        request: &RequestTimer,
        time: Duration,
        trace: &Trace,
        address: SocketAddr,
        name: Bytes,
    ) {
        let RequestTimer { command, user, database, .. } = *request;
        let ended = Instant::now();
        // Only commands on data have a number.
        let is_write = !command.has(READONLY) && (command.number != 0 || command.has(WRITE | BATCH));
        let stages = match () {
            () if is_write => trace.of_write(time, ended),
            () if command.has(READONLY) => trace.of_read(time, ended),
            () => Stages::only(Stage::Execution, time),
        };
        let at = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs());
        let words = shown(&request.words);
        let mut entries = self.entries.lock();
        let entry = Entry {
            id: entries.next_id,
            at,
            ended,
            time,
            stages,
            is_write,
            words,
            user,
            database,
            address,
            name,
        };
        entries.next_id += 1;
        entries.bytes += entry.bytes();
        let len_max = self.len_max.load(Ordering::Relaxed) as usize;
        entries.rank(&entry, len_max.min(SLOWEST_MAX));
        entries.newest_first.push_front(entry);
        while entries.newest_first.len() > len_max || entries.bytes > BYTES_MAX {
            let oldest = entries.newest_first.pop_back().expect("there are some");
            entries.bytes -= oldest.bytes();
        }
    }

    pub(crate) fn newest(&self, count: usize) -> Vec<Entry> {
        self.entries.lock().newest_first.iter().take(count).cloned().collect()
    }

    /// The slowest requests of the last 15 minutes, the slowest first.
    pub(crate) fn slowest(&self, now: Instant) -> Vec<Entry> {
        self.entries.lock().slowest_first.iter().filter(|entry| entry.is_recent(now)).cloned().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.lock().newest_first.len()
    }

    /// Removes all entries. New entries don't reuse their ids.
    pub(crate) fn reset(&self) {
        let mut entries = self.entries.lock();
        *entries = Entries { next_id: entries.next_id, ..Entries::default() };
    }
}

impl Default for SlowLog {
    fn default() -> SlowLog {
        SlowLog {
            slower_than_us: AtomicI64::new(10_000),
            len_max: AtomicI64::new(128),
            quota: Quota::new(Instant::now()),
            entries: Mutex::default(),
        }
    }
}

impl Quota {
    fn new(started: Instant) -> Quota {
        Quota { started, interval: 0.into(), entries: 0.into(), longest_us: 0.into() }
    }

    /// Admits the first requests of each interval, and after that only requests that are an eighth
    /// slower than any so far. The slowest logged request is thus within an eighth of the true
    /// maximum.
    fn admits(&self, time_us: u64, now: Instant) -> bool {
        let interval = now.duration_since(self.started).as_millis() as u64 / QUOTA_INTERVAL_MS;
        if self.interval.load(Ordering::Relaxed) < interval {
            self.interval.store(interval, Ordering::Relaxed);
            self.entries.store(0, Ordering::Relaxed);
            self.longest_us.store(0, Ordering::Relaxed);
        }
        let longest_us = self.longest_us.load(Ordering::Relaxed);
        if self.entries.load(Ordering::Relaxed) >= QUOTA_ENTRIES && time_us <= longest_us + longest_us / 8 {
            return false;
        }
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.longest_us.fetch_max(time_us, Ordering::Relaxed);
        true
    }
}

impl Entries {
    /// Adds a request to the slowest ones, if it's one of them.
    fn rank(&mut self, entry: &Entry, len_max: usize) {
        self.slowest_first.retain(|other| other.is_recent(entry.ended));
        let place = self.slowest_first.partition_point(|other| other.time >= entry.time);
        if place < len_max {
            self.slowest_first.insert(place, entry.clone());
        }
        self.slowest_first.truncate(len_max);
    }
}

impl Entry {
    fn is_recent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.ended) <= HISTORY_TIME
    }

    fn bytes(&self) -> usize {
        let words = self.words.iter().map(|word| word.len() + OVERHEAD_BYTES);
        OVERHEAD_BYTES + self.name.len() + words.sum::<usize>()
    }
}

/// The first words of a request, for [`SlowLog::add`]. If some are left out, the last word tells
/// how many.
pub(crate) fn first_words(mut words: Vec<Bytes>) -> Vec<Bytes> {
    if words.len() <= WORDS_MAX {
        return words;
    }
    let left_out = words.len() - (WORDS_MAX - 1);
    words.truncate(WORDS_MAX - 1);
    words.push(format!("... ({left_out} more arguments)").into());
    words.shrink_to_fit();
    words
}

fn shown(words: &[Bytes]) -> Vec<Bytes> {
    let secrets = secrets(words);
    let shown = words.iter().enumerate().map(|(at, word)| match word.len() {
        _ if secrets.contains(&at) => Bytes::from_static(REDACTED),
        0..=WORD_BYTES_MAX => Bytes::copy_from_slice(word),
        bytes => {
            let end = format!("... ({} more bytes)", bytes - WORD_BYTES_MAX);
            [&word[..WORD_BYTES_MAX], end.as_bytes()].concat().into()
        }
    });
    shown.collect()
}

/// Returns the positions of a request's words that may be passwords or other secrets.
pub fn secrets(words: &[Bytes]) -> Vec<usize> {
    let is =
        |at: usize, name: &str| words.get(at).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    let places = 1..words.len();
    match () {
        () if is(0, "auth") => places.collect(),
        () if is(0, "acl") && is(1, "setuser") => places.skip(1).collect(),
        () if is(0, "session") || is(0, "once") => vec![1 + usize::from(is(0, "session"))],
        () if is(0, "hello") => {
            places.filter(|at| is(*at, "auth")).flat_map(|auth| [auth + 1, auth + 2]).collect()
        }
        () if is(0, "config") => {
            // These settings don't exist here, but a script for Redis may set them.
            let names =
                ["masterauth", "masteruser", "requirepass", "tls-client-key-file-pass", "tls-key-file-pass"];
            places.filter(|at| names.iter().any(|name| is(at - 1, name))).collect()
        }
        () => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<Bytes> {
        line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
    }

    fn add(log: &SlowLog, words: &[Bytes]) {
        let set = pontoon_kv::registry::find(b"set").expect("a command");
        log.add(
            &RequestTimer::new(set, words.to_vec()),
            Duration::from_millis(20),
            &Trace::default(),
            ([127, 0, 0, 1], 1).into(),
            Bytes::new(),
        );
    }

    #[test]
    fn passwords_never_appear_in_the_slow_log() {
        for (request, entry) in [
            ("SESSION KEEPALIVE 77", "SESSION KEEPALIVE (redacted)"),
            ("once 77 2 1 INCR n", "once (redacted) 2 1 INCR n"),
            ("AUTH secret", "AUTH (redacted)"),
            ("auth me secret", "auth (redacted) (redacted)"),
            ("HELLO 3 AUTH me secret SETNAME x", "HELLO 3 AUTH (redacted) (redacted) SETNAME x"),
            ("ACL SETUSER me >secret", "ACL SETUSER (redacted) (redacted)"),
            ("CONFIG SET requirepass secret", "CONFIG SET requirepass (redacted)"),
            ("CONFIG SET port 1 masterauth secret", "CONFIG SET port 1 masterauth (redacted)"),
            ("SET auth secret", "SET auth secret"),
        ] {
            assert_eq!(shown(&words(request)), words(entry));
        }
    }

    #[test]
    fn long_requests_are_truncated() {
        let long = Bytes::from(vec![b'x'; WORD_BYTES_MAX + 7]);
        let request: Vec<Bytes> = std::iter::repeat_n(long, 40).collect();
        let entry = shown(&first_words(request));
        assert_eq!(entry.len(), WORDS_MAX);
        assert!(entry[0].ends_with(b"x... (7 more bytes)") && entry[0].len() < WORD_BYTES_MAX + 32);
        assert_eq!(entry[31], "... (9 more arguments)");
    }

    #[test]
    fn the_slowest_requests_outlast_newer_ones() {
        let log = SlowLog::default();
        let get = pontoon_kv::registry::find(b"get").expect("a command");
        let pause = Duration::from_secs(1);
        let address = ([127, 0, 0, 1], 1).into();
        log.add(&RequestTimer::new(get, words("GET k")), pause, &Trace::default(), address, Bytes::new());
        (0..200).for_each(|_| add(&log, &words("SET k v")));
        let slowest = log.slowest(Instant::now());
        assert_eq!((slowest.len(), slowest[0].time), (SLOWEST_MAX, pause));
        assert_eq!(log.slowest(Instant::now() + HISTORY_TIME + pause), []);
    }

    #[test]
    fn an_overload_adds_few_entries_but_keeps_the_slowest() {
        let now = Instant::now();
        let quota = Quota::new(now);
        // In a growing queue, each request is slower than all before it.
        let admitted: Vec<u64> = (10_000..100_000).filter(|us| quota.admits(*us, now)).collect();
        assert!((128..150).contains(&admitted.len()), "{} entries", admitted.len());
        assert!(admitted.last() > Some(&88_000));
        assert!(!quota.admits(10_000, now + Duration::from_millis(QUOTA_INTERVAL_MS - 1)));
        assert!(quota.admits(10_000, now + Duration::from_millis(QUOTA_INTERVAL_MS)));
    }

    #[test]
    fn only_a_threshold_of_zero_has_no_quota() {
        // This quota stays in its first interval.
        let log = SlowLog { quota: Quota::new(Instant::now() + HISTORY_TIME), ..SlowLog::default() };
        let admitted = |ms| (0..1_000).filter(|_| log.admits(Duration::from_millis(ms))).count();
        assert_eq!((admitted(9), admitted(10)), (0, 128));
        log.configure(0, 128);
        assert_eq!(admitted(0), 1_000);
    }

    #[test]
    fn the_slow_log_is_bounded_in_entries_and_bytes() {
        let log = SlowLog::default();
        (0..200).for_each(|_| add(&log, &words("SET k v")));
        assert_eq!((log.len(), log.newest(1)[0].id), (128, 199));
        log.configure(0, i64::MAX);
        let long = vec![Bytes::from(vec![b'x'; WORD_BYTES_MAX]); WORDS_MAX];
        (0..1_000).for_each(|_| add(&log, &long));
        let entries = log.newest(usize::MAX);
        let bytes: usize = entries.iter().map(Entry::bytes).sum();
        assert!(bytes <= BYTES_MAX && bytes > BYTES_MAX / 2, "{bytes} bytes");
        log.reset();
        assert_eq!((log.len(), log.entries.lock().bytes), (0, 0));
    }
}
