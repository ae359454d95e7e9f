//! Sends a command to the first server of a list that can execute it.

use std::time::{Duration, Instant};

use pontoon_resp::{ErrorCode, Reply};

use super::{
    access::Access,
    connection::{Connection, ConnectionError, DEAD_AFTER, while_refused},
};
use crate::{login::with_advice, terminal::failure::Failure};

/// Codes of errors after which another server may still execute the command. The server that
/// replied is isolated, stopping, removed or busy.
const RETRY_ELSEWHERE: [ErrorCode; 3] = [ErrorCode::NoReplicas, ErrorCode::ReadOnly, ErrorCode::TryAgain];

/// With less time left, refused connections aren't tried again.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(200);

/// Addresses of a cluster's servers, and the connection to the one that has answered last.
pub struct Servers {
    addresses: Vec<String>,
    pub access: Access,
    /// The addresses that have given the latest command no reply.
    failed: Vec<String>,
    connection: Option<Connection>,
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
        let known = self.connection.take().map(Ok);
        let servers: Vec<_> = known.into_iter().chain(self.addresses.iter().map(Err)).collect();
        for (left, server) in (1..=servers.len() as u32).rev().zip(servers) {
            let now = Instant::now();
            // A server that hangs must leave time for the others.
            let share_end = now + deadline.saturating_duration_since(now) / left;
            let is_last_resort = patience == Patience::Request && left == 1;
            let alive_by = if is_last_resort { share_end } else { share_end.min(now + DEAD_AFTER) };
            let address = server.as_ref().err().copied();
            let connection = server.or_else(|address| {
                let opened = Connection::open(address, &self.access, alive_by);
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
                    self.connection = Some(connection);
                    return Ok(reply);
                }
                Err(error) => {
                    self.failed.extend(address.cloned());
                    failure.get_or_insert_with(|| {
                        Failure::new(format_args!("no server answers: {error}; name others with --servers"))
                    });
                }
            }
        }
        let failure = failure.unwrap_or_else(|| Failure::new("no server is given: set --servers"));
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
