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
use pontoon_kv::SessionId;
use pontoon_resp::{ErrorCode, Reply, encode_request, parse_integer};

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

/// The shards of a running cluster.
pub struct Target {
    /// In the order of their slots.
    shards: Vec<(Shard, ShardClient)>,
    /// The database of the next requests.
    pub database: u64,
}

/// A batch of requests. It can only exceed the limits if it consists of a single request.
#[derive(Default)]
pub struct Pending {
    /// The requests, in the order in which they were added.
    pub requests: Vec<Words>,
    pub(super) bytes: usize,
    words: usize,
}

impl Target {
    /// Finds the cluster's shards.
    ///
    /// # Errors
    ///
    /// Fails if no server answers.
    pub fn connect(client: &ClientArgs) -> Result<Target, Failure> {
        let found =
            shards::find(&client.servers, &client.pinned_access()?, Instant::now() + CONNECT_TIMEOUT)?;
        Ok(Target {
            shards: found.iter().map(|shard| (shard.clone(), ShardClient::of(shard))).collect(),
            database: 0,
        })
    }

    /// Returns the shards in the order of their slots.
    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.shards.iter().map(|(shard, _)| shard)
    }

    /// Returns the index of the shard that owns `key`.
    pub fn owner(&self, key: &[u8]) -> usize {
        self.shards.iter().position(|(shard, _)| shard.owns(self.database, key)).unwrap_or(0)
    }

    /// Executes requests, in any order, on the shard that owns `key`. A request that gets an error
    /// reply had no effect.
    ///
    /// Each call opens its own session, because a session could expire between two matching keys.
    ///
    /// # Errors
    ///
    /// Fails if the shard is unreachable, in which case any of the requests may have been executed.
    pub fn execute(&mut self, key: &[u8], requests: &[Words]) -> Result<Vec<Reply>, Failure> {
        self.execute_on(self.owner(key), requests).map(|(_, replies)| replies)
    }

    /// Like [`Target::execute`], on the shard with this index. Also returns the session, whose end
    /// marks this moment in the shard's log.
    ///
    /// # Errors
    ///
    /// Like [`Target::execute`].
    pub fn execute_on(
        &mut self,
        owner: usize,
        requests: &[Words],
    ) -> Result<(SessionId, Vec<Reply>), Failure> {
        let session = match self.exchange(owner, &[words(&["SESSION", "OPEN"])])?.remove(0) {
            Reply::Error(error) => return Err(Failure::new(with_advice(&error))),
            reply => text(reply).as_deref().and_then(parse_integer),
        };
        let session = session.ok_or_else(|| Failure::new("the cluster didn't open a session"))?;
        let id = Bytes::from(session.to_string());
        let once = |(seq, request): (u64, &Words)| {
            [&["ONCE".into(), id.clone(), seq.to_string().into(), "1".into()], &request[..]].concat()
        };
        let replies = self.exchange(owner, &(1..).zip(requests).map(once).collect::<Vec<_>>())?;
        self.exchange(owner, &[vec!["SESSION".into(), "CLOSE".into(), id]])?;
        Ok((SessionId(session.cast_unsigned()), replies))
    }

    /// Sends each request to the shard with this index until it has a final reply. So the requests
    /// must be safe to repeat.
    ///
    /// # Errors
    ///
    /// Like [`Target::execute`].
    pub fn exchange(&mut self, owner: usize, requests: &[Words]) -> Result<Vec<Reply>, Failure> {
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
                "the command was interrupted, and the last keys may or may not have been written ({round}): \
                 check `pontoon status`, and run the same command again"
            ))
        })?;
        Ok(replies)
    }
}

/// Returns the request that executes `commands` atomically.
pub fn batch(commands: Vec<Words>) -> Words {
    let mut batch = words(&["BATCH", &commands.len().to_string()]);
    for command in commands {
        batch.push(command.len().to_string().into());
        batch.extend(command);
    }
    batch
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
    pub fn push(&mut self, request: Words) -> Option<Pending> {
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
