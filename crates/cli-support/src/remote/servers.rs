//! Sends a command to the first server of a list that can execute it.

use std::time::{Duration, Instant};

use pontoon_resp::{ErrorCode, Reply};

use super::{
    access::Access,
    connection::{Connection, ConnectionError, DEAD_AFTER, while_refused},
    shards::Shard,
};
use crate::{login::with_advice, terminal::failure::Failure};

/// Codes of errors after which another server may still execute the command. The server that
/// replied is isolated, stopping, removed or busy.
const RETRY_ELSEWHERE: [ErrorCode; 4] =
    [ErrorCode::NoReplicas, ErrorCode::ClusterDown, ErrorCode::ReadOnly, ErrorCode::TryAgain];

/// With less time left, refused connections aren't tried again.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(200);

/// Addresses of a cluster's servers, and the connection to the one that has answered last.
pub struct Servers {
    addresses: Vec<String>,
    pub access: Access,
    /// The addresses that have given the latest command no reply.
    failed: Vec<String>,
    /// The server that has answered last.
    connection: Option<(String, Connection)>,
}

/// The time that a server has for its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    /// [`DEAD_AFTER`], for a question that needs no other server, and that the caller repeats.
    Poll,
    /// A share of the time until the deadline. Each server but the last must first show within
    /// [`DEAD_AFTER`] that it runs: the system accepts connections for a process that hangs, and an
    /// open connection may lead to a machine that is gone.
    Request,
}

/// The failure of all servers.
struct Unanswered {
    failure: Failure,
    /// Whether all have refused the connection, and there's time for another attempt.
    is_refused: bool,
}

impl Servers {
    pub fn new(addresses: Vec<String>, access: Access) -> Servers {
        Servers { addresses: access.live_first(addresses), access, failed: Vec::new(), connection: None }
    }

    /// The servers of one shard.
    pub fn of(shard: &Shard) -> Servers {
        Servers::new(shard.servers.clone(), shard.access.clone())
    }

    /// The address of the server that has answered the latest command.
    pub fn answering(&self) -> Option<&str> {
        self.connection.as_ref().map(|(address, _)| &**address)
    }

    /// All addresses. Those that have just given no reply come last.
    pub fn into_addresses(mut self) -> Vec<String> {
        self.addresses.sort_by_key(|address| self.failed.contains(address));
        self.addresses
    }

    /// The addresses, without those that have just given no reply.
    pub fn promising(&self) -> Vec<String> {
        self.addresses.iter().filter(|address| !self.failed.contains(address)).cloned().collect()
    }

    /// Returns the reply of the first server that executes the command. If a connection breaks, the
    /// command may be executed twice.
    pub fn call(&mut self, words: &[&str], patience: Patience, deadline: Instant) -> Result<Reply, Failure> {
        while_refused(|all: &Unanswered| all.is_refused, || self.try_each(words, patience, deadline))
            .map_err(|all| all.failure)
    }

    fn try_each(
        &mut self,
        words: &[&str],
        patience: Patience,
        deadline: Instant,
    ) -> Result<Reply, Unanswered> {
        let (mut failure, mut is_refused) = (None, Instant::now() + ATTEMPT_TIME_MIN < deadline);
        self.failed.clear();
        let known = self.connection.take().map(|(address, connection)| (address, Some(connection)));
        let others = self.addresses.iter().map(|address| (address.clone(), None));
        let servers: Vec<_> = known.into_iter().chain(others).collect();
        for (left, (address, known)) in (1..=servers.len() as u32).rev().zip(servers) {
            let now = Instant::now();
            // A server that hangs must leave time for the others.
            let share_end = now + deadline.saturating_duration_since(now) / left;
            let is_last_resort = patience == Patience::Request && left == 1;
            let alive_by = if is_last_resort { share_end } else { share_end.min(now + DEAD_AFTER) };
            let is_new = known.is_none();
            let connection = known.map(Ok).unwrap_or_else(|| {
                let opened = Connection::open(&address, &self.access, alive_by);
                is_refused &= opened.as_ref().is_err_and(ConnectionError::is_not_listening);
                opened
            });
            let ask = |connection: &mut Connection| match patience == Patience::Poll || is_last_resort {
                true => connection.call(words, alive_by),
                false => call_if_alive(connection, words, alive_by, share_end),
            };
            match connection.and_then(|mut open| Ok((ask(&mut open)?, open))) {
                Ok((Reply::Error(error), _)) => {
                    let is_final = !RETRY_ELSEWHERE.iter().any(|code| code.begins(&error));
                    failure = Some(Failure::new(with_advice(&error)));
                    if is_final {
                        break;
                    }
                }
                Ok((reply, connection)) => {
                    self.connection = Some((address, connection));
                    return Ok(reply);
                }
                Err(error) => {
                    self.failed.extend(is_new.then_some(address));
                    failure.get_or_insert_with(|| {
                        Failure::new(format_args!("no server answers: {error}; name others with --servers"))
                    });
                }
            }
        }
        let failure = failure.unwrap_or_else(|| match self.access.shard {
            Some(_) => Failure::new("no server's address is known: name one with `pontoon meet`"),
            None => Failure::new("no server is given: set --servers"),
        });
        Err(Unanswered { failure, is_refused })
    }
}

/// Sends a command once the server has shown that it runs.
fn call_if_alive(
    connection: &mut Connection,
    words: &[&str],
    alive_by: Instant,
    deadline: Instant,
) -> Result<Reply, ConnectionError> {
    // Unlike `PING`, `HELLO` needs no right.
    match connection.call(&["HELLO"], alive_by)? {
        // For example, the server has too many clients, and closes the connection.
        Reply::Error(error) if !ErrorCode::NoAuth.begins(&error) => Ok(Reply::Error(error)),
        _ => connection.call(words, deadline),
    }
}
