//! Executes commands in a running cluster, each exactly once.

use std::{
    mem,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use pontoon_cli_support::{
    args::ClientArgs,
    login::with_advice,
    remote::{
        client::{Attempt, ShardClient},
        connection::ConnectionError,
        shards::{self, Shard},
    },
    terminal::failure::Failure,
};
use pontoon_resp::{ErrorCode, Reply, encode_request};

use crate::reader::{Words, select, text, words};

/// Time limit for finding the shards.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout per attempt. `PATIENCE` limits the total time across all servers.
const REPLY_TIMEOUT: Duration = Duration::from_secs(40);
const PATIENCE: Duration = Duration::from_secs(120);

/// Batch limits, which bound how long the copy can delay other clients.
const REQUESTS_MAX: usize = 256;
const WORDS_MAX: usize = 8 << 10;
const BYTES_MAX: usize = 1 << 20;

pub(super) struct Target {
    /// In the order of their slots.
    shards: Vec<(Shard, ShardClient)>,
    /// The database of the next requests.
    pub(super) database: u64,
}

/// A batch of requests. It can only exceed the limits if it consists of a single request.
#[derive(Default)]
pub(super) struct Pending {
    pub(super) requests: Vec<Words>,
    pub(super) bytes: usize,
    words: usize,
}

impl Target {
    pub(super) fn connect(client: &ClientArgs) -> Result<Target, Failure> {
        let found =
            shards::find(&client.servers, &client.pinned_access()?, Instant::now() + CONNECT_TIMEOUT)?;
        Ok(Target {
            shards: found.iter().map(|shard| (shard.clone(), ShardClient::of(shard))).collect(),
            database: 0,
        })
    }

    /// Returns the index of the shard that owns `key`.
    pub(super) fn owner(&self, key: &[u8]) -> usize {
        self.shards.iter().position(|(shard, _)| shard.owns(self.database, key)).unwrap_or(0)
    }

    /// Executes requests, in any order, on the shard that owns `key`. A request that gets an error
    /// reply had no effect.
    ///
    /// Each call opens its own session, because a session could expire between two matching keys.
    pub(super) fn execute(&mut self, key: &[u8], requests: &[Words]) -> Result<Vec<Reply>, Failure> {
        let session = match self.exchange(key, &[words(&["SESSION", "OPEN"])])?.remove(0) {
            Reply::Error(error) => return Err(Failure::new(with_advice(&error))),
            reply => text(reply).ok_or_else(|| Failure::new("the cluster didn't open a session"))?,
        };
        let once = |(seq, request): (u64, &Words)| {
            [&["ONCE".into(), session.clone(), seq.to_string().into(), "1".into()], &request[..]].concat()
        };
        let replies = self.exchange(key, &(1..).zip(requests).map(once).collect::<Vec<_>>())?;
        self.exchange(key, &[vec!["SESSION".into(), "CLOSE".into(), session]])?;
        Ok(replies)
    }

    /// Sends each request until it has a final reply.
    fn exchange(&mut self, key: &[u8], requests: &[Words]) -> Result<Vec<Reply>, Failure> {
        let owner = self.owner(key);
        let mut replies = Vec::new();
        let work = |mut attempt: Attempt| {
            select(attempt.connection, self.database, attempt.deadline)?;
            let mut encoded = BytesMut::new();
            requests[replies.len()..].iter().for_each(|request| encode_request(request, &mut encoded));
            attempt.send(&encoded)?;
            while replies.len() < requests.len() {
                match attempt.connection.receive(attempt.deadline)? {
                    Reply::Error(error) if is_undecided(&requests[replies.len()], &error) => {
                        return Err(ConnectionError::Refused(error.into_owned()));
                    }
                    reply => replies.push(reply),
                }
            }
            Ok(())
        };
        self.shards[owner].1.retry(REPLY_TIMEOUT, PATIENCE, work).map_err(|round| {
            Failure::new(format_args!(
                "the copy was interrupted, and the last keys may or may not have been written ({round}): \
                 check `pontoon status`, and run the same command again"
            ))
        })?;
        Ok(replies)
    }
}

/// Whether a request must be retried, or an earlier attempt may have executed it.
fn is_undecided(request: &Words, error: &str) -> bool {
    ErrorCode::of(error).is_some_and(|code| {
        code.is_retryable()
            || request[0] == "ONCE" && matches!(code, ErrorCode::SessionExpired | ErrorCode::Moved)
    })
}

impl Pending {
    /// Adds a request. If it doesn't fit, starts a new batch and returns the full one.
    pub(super) fn push(&mut self, request: Words) -> Option<Pending> {
        let bytes = request.iter().map(Bytes::len).sum::<usize>();
        let fits = self.requests.len() < REQUESTS_MAX
            && self.words + request.len() <= WORDS_MAX
            && self.bytes + bytes <= BYTES_MAX;
        let full = (!fits && !self.requests.is_empty()).then(|| mem::take(self));
        self.bytes += bytes;
        self.words += request.len();
        self.requests.push(request);
        full
    }
}
