//! The failover loop of all tools.
//!
//! A **round** gives each server of a shard one attempt, until one succeeds. Any error leads to the
//! next server, because a full or half-working server says nothing about the others. A server that
//! has failed comes last in later rounds.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    fmt,
    io::{self, Write},
    thread,
    time::{Duration, Instant},
};

use pontoon_admin::{Role, ServerStatus};
use pontoon_resp::{ErrorCode, Reply};

use super::{
    access::Access,
    connection::{Connection, ConnectionError, DEAD_AFTER, while_refused},
    info::Row,
    shards::Shard,
};
use crate::{login::with_advice, terminal::failure::Failure};

/// With less time left, refused connections aren't tried again.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(200);
/// Time between two rounds of [`ShardClient::retry`], and between two messages about them.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// A blocking client of one shard. It stays with a server until that server fails.
pub struct ShardClient {
    /// In the order of the next round.
    addresses: Vec<String>,
    pub access: Access,
    /// Leads to the first address.
    connection: Option<Connection>,
    /// The addresses whose attempt in the latest round has failed.
    failed: BTreeSet<String>,
    is_visitor: bool,
}

/// The servers that a client tries first. Those that didn't tell their state come last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prefer {
    /// The leader, whose reads are the quickest.
    Leader,
    /// A follower that knows its leader, to spare the leader long work.
    Follower,
    /// The server that has applied the most entries, whatever its role.
    Any,
}

/// The kind of a [`ShardClient::call`], which decides when a server is given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    /// [`DEAD_AFTER`], for a question that needs no other server, and that the caller retries.
    Poll,
    /// A share of the time until the deadline. Each server but the last must first show within
    /// [`DEAD_AFTER`] that it runs: the system accepts connections for a process that hangs, and an
    /// open connection may lead to a machine that is gone.
    Request,
    /// Like `Request`, for a command of the user's choice: `UNKNOWN` isn't retried.
    UserCommand,
}

/// One server's turn in a round.
pub struct Attempt<'a> {
    /// The server's `host:port`.
    pub server: &'a str,
    pub connection: &'a mut Connection,
    /// Whether the connection has just been opened. The caller then restores its state: it selects
    /// its database, and sends its unanswered requests again.
    pub is_new: bool,
    /// The end of this server's time.
    pub deadline: Instant,
    alive_by: Instant,
}

/// A round without success: the address and the error of each attempt.
#[derive(Debug, Default)]
pub struct Unanswered(pub Vec<(String, ConnectionError)>);

/// The time limits of an attempt.
struct Timeouts {
    /// For the server's first sign of life.
    alive: Duration,
    total: Duration,
}

impl ShardClient {
    /// Creates a client that connects at its first request.
    pub fn new(addresses: Vec<String>, access: Access) -> ShardClient {
        let addresses = access.live_first(addresses);
        ShardClient { addresses, access, connection: None, failed: BTreeSet::new(), is_visitor: false }
    }

    /// Creates a client of all servers of a shard.
    pub fn of(shard: &Shard) -> ShardClient {
        ShardClient::new(shard.servers.clone(), shard.access.clone())
    }

    /// Creates a client of servers whose state has just been asked for.
    pub fn preferring(prefer: Prefer, rows: &[Row], access: Access) -> ShardClient {
        let mut rows: Vec<&Row> = rows.iter().collect();
        rows.sort_by_key(|(_, info)| Reverse(info.as_ref().ok().map(|info| prefer.merit(info))));
        let addresses = rows.into_iter().map(|(server, _)| server.clone()).collect();
        ShardClient { addresses, ..ShardClient::new(Vec::new(), access) }
    }

    /// Makes the client wait for a server that is out of service, as [`Connection::visit`] does.
    pub fn visiting(self) -> ShardClient {
        ShardClient { is_visitor: true, ..self }
    }

    /// The address of the server that has answered the latest command.
    pub fn answering(&self) -> Option<&str> {
        self.connection.is_some().then(|| &*self.addresses[0])
    }

    /// All addresses. Those that have just failed come last.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// The addresses, without those that have just failed.
    pub fn promising(&self) -> Vec<String> {
        self.addresses.iter().filter(|address| !self.failed.contains(*address)).cloned().collect()
    }

    /// Gives up the connection of the latest successful attempt, with the replies that are due.
    pub fn disconnect(&mut self) -> Option<Connection> {
        self.connection.take()
    }

    /// Returns the reply of the first server that executes the command. If a server fails, the
    /// command may be executed twice.
    ///
    /// # Errors
    ///
    /// The reply is an error that isn't retryable, or each server has failed once.
    pub fn call(&mut self, words: &[&str], patience: Patience, deadline: Instant) -> Result<Reply, Failure> {
        let timeouts = |servers_left| patience.timeouts(deadline, servers_left);
        let is_refused = |round: &Unanswered| {
            let has_time = Instant::now() + ATTEMPT_TIME_MIN < deadline;
            has_time && !round.0.is_empty() && round.errors().all(ConnectionError::is_not_listening)
        };
        match while_refused(is_refused, || self.round(timeouts, |attempt| attempt.call(words, patience))) {
            Ok(Reply::Error(error)) => Err(Failure::new(with_advice(&error))),
            Ok(reply) => Ok(reply),
            Err(round) => Err(self.explain(&round)),
        }
    }

    /// Runs one round, in which each server has `timeout`.
    ///
    /// # Errors
    ///
    /// No server was reached with which `work` succeeds.
    pub fn try_each<T>(
        &mut self,
        timeout: Duration,
        work: impl FnMut(Attempt) -> Result<T, ConnectionError>,
    ) -> Result<T, Unanswered> {
        self.round(|_| Timeouts { alive: DEAD_AFTER, total: timeout }, work)
    }

    /// Retries [`ShardClient::try_each`] until it succeeds, and reports a long wait on stderr. If
    /// the access has a pin, only servers that know their cluster's id get an attempt.
    ///
    /// # Errors
    ///
    /// Rounds have failed for the time `patience`, or [waiting won't help](Self::is_permanent).
    pub fn retry<T>(
        &mut self,
        timeout: Duration,
        patience: Duration,
        mut work: impl FnMut(Attempt) -> Result<T, ConnectionError>,
    ) -> Result<T, Unanswered> {
        let pin = self.access.pin.clone();
        let mut pinned_work = |attempt: Attempt| {
            if let Some(pin) = &pin {
                attempt.connection.await_pin(attempt.server, pin, attempt.alive_by)?;
            }
            work(attempt)
        };
        let mut failing_since = None;
        let mut reported = Instant::now();
        loop {
            let round = match self.try_each(timeout, &mut pinned_work) {
                Ok(result) => return Ok(result),
                Err(round) => round,
            };
            // An operator may need any time to free space.
            if round.errors().any(|error| error.code() == Some(ErrorCode::DiskFull)) {
                failing_since = None;
            }
            if self.is_permanent(&round)
                || failing_since.get_or_insert_with(Instant::now).elapsed() > patience
            {
                return Err(round);
            }
            if reported.elapsed() > REPORT_INTERVAL {
                reported = Instant::now();
                let _ = writeln!(io::stderr(), "waiting for the cluster ({round})");
            }
            thread::sleep(ROUND_PAUSE);
        }
    }

    /// Whether a round has failed for a reason that only the user can remove, such as a password.
    pub fn is_permanent(&self, round: &Unanswered) -> bool {
        round.errors().any(|error| match error {
            ConnectionError::Refused(_) => !error.code().is_some_and(ErrorCode::is_retryable),
            // Any program may take over the address of a lost server.
            ConnectionError::NotPontoon(_) => !self.access.pin.as_ref().is_some_and(|pin| pin.is_set()),
            _ => false,
        })
    }

    /// `timeouts` gets the number of attempts that are left, including the next one.
    fn round<T>(
        &mut self,
        timeouts: impl Fn(u32) -> Timeouts,
        mut work: impl FnMut(Attempt) -> Result<T, ConnectionError>,
    ) -> Result<T, Unanswered> {
        let mut round = Unanswered::default();
        self.failed.clear();
        // A server may have closed an idle connection, so it gets a second attempt at the end.
        let attempts = self.addresses.len() as u32 + u32::from(self.connection.is_some());
        for left in (1..=attempts).rev() {
            match self.attempt(&timeouts(left), &mut work) {
                Ok(result) => {
                    self.failed.remove(&self.addresses[0]);
                    return Ok(result);
                }
                Err(error) => {
                    let server = self.addresses[0].clone();
                    self.addresses.rotate_left(1);
                    self.failed.insert(server.clone());
                    round.0.retain(|(earlier, _)| *earlier != server);
                    round.0.push((server, error));
                }
            }
        }
        Err(round)
    }

    fn attempt<T>(
        &mut self,
        timeouts: &Timeouts,
        work: impl FnOnce(Attempt) -> Result<T, ConnectionError>,
    ) -> Result<T, ConnectionError> {
        let (server, now, is_new) = (&*self.addresses[0], Instant::now(), self.connection.is_none());
        let (alive_by, deadline) = (now + timeouts.alive, now + timeouts.total);
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None if self.is_visitor => Connection::visit(server, &self.access, deadline)?,
            None => Connection::open(server, &self.access, alive_by)?,
        };
        let result = work(Attempt { server, connection: &mut connection, is_new, deadline, alive_by })?;
        self.connection = Some(connection);
        Ok(result)
    }

    /// Chooses the error that says most: a reply about the cluster, before one about a connection.
    fn explain(&self, round: &Unanswered) -> Failure {
        let rank = |error: &&ConnectionError| match error.code() {
            Some(ErrorCode::Unknown) => 0,
            Some(ErrorCode::MaxClients) => 2,
            Some(_) => 1,
            None => 3,
        };
        Failure::new(match (round.errors().min_by_key(rank), self.access.shard) {
            (Some(ConnectionError::Refused(error)), _) => with_advice(error),
            (Some(error), _) => format!("no server answers: {error}; name others with --servers"),
            (None, Some(_)) => "no server's address is known: name one with `pontoon meet`".to_string(),
            (None, None) => "no server is given: set --servers".to_string(),
        })
    }
}

impl Prefer {
    /// Sort key of a server. The greatest is tried first.
    fn merit(self, info: &ServerStatus) -> impl Ord + use<> {
        let (has_role, has_leader) = match self {
            Prefer::Leader => (info.role == Role::Leader, info.leader.is_some()),
            Prefer::Follower => (info.role == Role::Follower, info.leader.is_some()),
            Prefer::Any => (true, true),
        };
        (has_leader, has_role, info.applied_index)
    }
}

impl Patience {
    fn timeouts(self, deadline: Instant, servers_left: u32) -> Timeouts {
        // A server that hangs must leave time for the others.
        let share = deadline.saturating_duration_since(Instant::now()) / servers_left;
        let alive = share.min(DEAD_AFTER);
        match self {
            Patience::Poll => Timeouts { alive, total: alive },
            _ if servers_left == 1 => Timeouts { alive: share, total: share },
            _ => Timeouts { alive, total: share },
        }
    }
}

impl Attempt<'_> {
    /// Sends encoded requests. The deadline moves by the time that this takes, so that a long
    /// pipeline can pass a slow link.
    ///
    /// # Errors
    ///
    /// The connection has failed.
    pub fn send(&mut self, requests: &[u8]) -> Result<(), ConnectionError> {
        let started = Instant::now();
        self.connection.send_encoded(requests, self.deadline)?;
        self.deadline += started.elapsed();
        Ok(())
    }

    /// Waits for the next reply, which may be an error that no other server would avoid.
    ///
    /// # Errors
    ///
    /// The connection has failed, or the reply is a [retryable](ErrorCode::is_retryable) error.
    pub fn receive(self) -> Result<Reply, ConnectionError> {
        match self.connection.receive(self.deadline)? {
            Reply::Error(error) if ErrorCode::of(&error).is_some_and(ErrorCode::is_retryable) => {
                Err(ConnectionError::Refused(error.into_owned()))
            }
            reply => Ok(reply),
        }
    }

    /// Sends a command once the server has shown that it runs.
    fn call(self, words: &[&str], patience: Patience) -> Result<Reply, ConnectionError> {
        // Unlike `PING`, `HELLO` needs no right.
        if self.alive_by < self.deadline
            && let Reply::Error(error) = self.connection.call(&["HELLO"], self.alive_by)?
            && !ErrorCode::NoAuth.begins(&error)
        {
            // For example, the server has too many clients, and closes the connection.
            return Err(ConnectionError::Refused(error.into_owned()));
        }
        self.connection.send(words, self.deadline)?;
        match self.receive() {
            Err(ConnectionError::Refused(error))
                if patience == Patience::UserCommand && ErrorCode::Unknown.begins(&error) =>
            {
                Ok(Reply::Error(error.into()))
            }
            result => result,
        }
    }
}

impl Unanswered {
    /// Collects the errors of the servers that haven't told their state.
    pub fn of<T>(rows: Vec<Row<T>>) -> Unanswered {
        Unanswered(rows.into_iter().filter_map(|(server, info)| Some((server, info.err()?))).collect())
    }

    /// The errors, in the order of the attempts.
    pub fn errors(&self) -> impl Iterator<Item = &ConnectionError> {
        self.0.iter().map(|(_, error)| error)
    }
}

impl fmt::Display for Unanswered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reasons: Vec<_> = self.0.iter().map(|(server, error)| format!("{server}: {error}")).collect();
        f.write_str(&reasons.join("; "))
    }
}
