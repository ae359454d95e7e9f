//! Blocking calls: how a server waits for data on behalf of a client.
//!
//! A command such as `BLPOP` never blocks in the log. A log entry holds a single attempt, which
//! returns nil if all keys are empty, and the client's server does the waiting as described by a
//! [`BlockingCall`]. For lists, sorted sets and consumer groups, the server retries only after a
//! read has found elements or a [`Push`] is on its way, so waiting costs no log entries.

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128};

pub use super::turn::{Miss, Waiter};
use super::{
    command::Sender,
    read::sole_key,
    spec::{Effect, PUSHES, READONLY, RUNS_SCRIPT},
};
use crate::{
    Command, CommandError, LimitExceeded, Limits, Reply, redis::numbers::parse_double,
    store::layout::head_key,
};

/// How long an element is reserved for a client that has [claimed](Command::claim) it, in
/// milliseconds. If that client has disconnected, the element is delayed by this much.
pub const GRACE_MS: u64 = 500;

/// Describes how a server waits for data on behalf of a blocking command.
#[derive(Debug, Clone)]
pub struct BlockingCall {
    /// Milliseconds after which the reply is a null array. `None`: the client waits forever.
    pub timeout_ms: Option<u64>,
    /// Places where data can appear, in the order in which they are tried.
    pub sources: Vec<Source>,
    /// The command that resolves each `$` in an `XREAD` to an id, if needed. Pass its reply to
    /// [`BlockingCall::set_last_ids`] before the first attempt.
    pub last_ids: Option<Command>,
}

/// Keys where data may appear, and the commands that count and take it.
#[derive(Debug, Clone)]
pub struct Source {
    /// Store keys of the head records of all keys. Whenever one of these records is written, there
    /// may be data.
    pub store_keys: Vec<Bytes>,
    /// Name of the queue in which clients wait for their turn. All clients of a queue can take the
    /// same elements. `None`: the client doesn't compete with others, and needs no turn.
    pub queue: Option<Bytes>,
    /// The command that counts available elements. If there are none yet but one will become
    /// available over time, the reply carries a [`delay_ms`]. `None` means attempt without
    /// counting.
    pub available: Option<Command>,
    /// Command that takes or reads the data. Its reply is nil if another client was faster.
    pub attempt: Command,
    /// Number of elements that the attempt takes if there are enough. 1 for streams.
    pub takes: usize,
    /// Whether the client reads through a consumer group. If so, the first attempt precedes any
    /// count, because the group registers the consumer even without data, and a failed count ends
    /// the wait.
    pub is_group: bool,
}

/// A write to a key that may give a blocked client an element.
#[derive(Debug)]
pub struct Push<'a> {
    /// The key, in the form of [`Source::store_keys`].
    pub store_key: Bytes,
    /// Whether the command exists to add an element. A script or a move often adds none.
    pub is_certain: bool,
    command: &'a Command,
}

impl Command {
    /// Returns the declared keys to which the command or its parts may add elements.
    #[inline]
    pub fn pushes(&self) -> impl Iterator<Item = Push<'_>> {
        let parts = self.parts().iter().filter_map(|part| match part.spec() {
            spec if spec.has(PUSHES) => Some((part, 0, true)),
            spec if spec.has(RUNS_SCRIPT) && !spec.has(READONLY) => Some((part, 0, false)),
            spec => matches!(spec.effect, Effect::Moves(_)).then_some((part, 1, false)),
        });
        parts.flat_map(|(command, sources, is_certain)| {
            let keys = command.spec().named_keys(command.args()).skip(sources);
            keys.map(move |key| Push { store_key: head_key(command.database(), key), is_certain, command })
        })
    }
}

impl Push<'_> {
    /// Returns a hash that is the same for the pushes to a [queue](Source::queue) that probably have
    /// the same effect: those with the same command and first argument, such as a script's digest.
    pub fn origin(&self, queue: &[u8]) -> u64 {
        const HASHED_BYTES_MAX: usize = 4096;
        let first =
            self.command.args().first().map_or(&[][..], |arg| &arg[..arg.len().min(HASHED_BYTES_MAX)]);
        xxh3_64_with_seed(first, xxh3_64(queue) ^ u64::from(self.command.spec().number))
    }
}

impl BlockingCall {
    /// Replaces each `$` with a concrete id, so that no entry is missed between attempts.
    pub fn set_last_ids(&mut self, ids: &Reply) {
        for source in &mut self.sources {
            source.attempt = source.attempt.with_last_ids(ids);
        }
    }

    /// Memory that a waiting call uses, in bytes: its arguments and its places in the server's
    /// queues.
    pub fn bytes(&self) -> usize {
        self.sources.iter().map(|source| BlockingCall::bytes_for(&source.attempt)).sum()
    }

    /// Estimates [`BlockingCall::bytes`] for a command without building the call.
    pub fn bytes_for(command: &Command) -> usize {
        /// Approximate memory of a key's source, of its count, and of its place in the queues.
        const KEY_OVERHEAD_BYTES: usize = 1024;
        command.bytes() as usize + command.keys().map(|key| key.len() + KEY_OVERHEAD_BYTES).sum::<usize>()
    }

    /// Checks that the commands issued while waiting fit in a log entry, like any client request.
    ///
    /// # Errors
    ///
    /// Returns an error if the counts of all sources and an attempt are too large together.
    pub fn check(&self, limits: &Limits) -> Result<(), LimitExceeded> {
        let counts = self.sources.iter().filter_map(|source| source.available.clone());
        let attempt = self.sources.first().map(|source| source.attempt.clone());
        Command::batch(counts.chain(attempt).collect::<Vec<_>>()).check(limits)
    }

    /// Converts the timeout of a command from seconds to milliseconds. `None`: the client waits
    /// forever.
    pub(crate) fn timeout_ms(seconds: &[u8]) -> Result<Option<u64>, CommandError> {
        const NOT_A_NUMBER: CommandError = CommandError::new("ERR timeout is not a float or out of range");
        const NEGATIVE: CommandError = CommandError::new("ERR timeout is negative");
        const TOO_LONG: CommandError = CommandError::new("ERR timeout is out of range");
        let ms = (parse_double(seconds).ok_or(NOT_A_NUMBER)? * 1000.0).ceil();
        match ms {
            ..0.0 => Err(NEGATIVE),
            0.0 => Ok(None),
            _ if ms < i64::MAX as f64 => Ok(Some(ms as u64)),
            _ => Err(TOO_LONG),
        }
    }
}

impl Source {
    /// Elements of one key. `available` counts them, and `attempt` takes them.
    pub(crate) fn elements(available: Command, attempt: Command) -> Source {
        let store_key = sole_key(&available).expect("a command that counts elements reads one key");
        let store_keys = vec![store_key];
        let available = available.sent_by(Sender::Server);
        let queue = Some(Source::queue_name(available.name().as_bytes(), &store_keys));
        Source { store_keys, queue, available: Some(available), attempt, takes: 1, is_group: false }
    }

    /// Derives a short name for the queue of the clients that want this kind of data of these keys.
    pub(crate) fn queue_name(kind: &[u8], store_keys: &[Bytes]) -> Bytes {
        let sum = store_keys.iter().fold(0, |sum: u128, key| sum.wrapping_add(xxh3_128(key)));
        xxh3_128(&[&sum.to_le_bytes(), kind].concat()).to_le_bytes().to_vec().into()
    }
}

/// Returns the reply of [`Source::available`] that asks for an attempt in this many milliseconds.
pub(crate) fn due_in(ms: u64) -> Reply {
    Reply::Array(vec![Reply::length(ms)])
}

/// Milliseconds after which an attempt is due, if this reply of [`Source::available`] asks for one.
pub fn delay_ms(count: &Reply) -> Option<u64> {
    match count {
        Reply::Array(parts) => match parts[..] {
            [Reply::Integer(ms)] => u64::try_from(ms).ok(),
            _ => None,
        },
        _ => None,
    }
}
