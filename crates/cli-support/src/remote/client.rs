//! The failover loop shared by all command-line tools.
//!
//! A **round** tries each of a shard's servers in turn until one succeeds. Any error moves on to
//! the next server, because an overloaded or partly failed server says nothing about the others. A
//! server that failed is tried last in later rounds.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    fmt,
    io::{self, Write},
    thread,
    time::{Duration, Instant},
};

use pontoon_admin::{Role, ServerStatus};
use pontoon_resp::{ErrorCode, Reply, connect::DIALER};
use pontoon_wire::REOPEN_TIME;

use super::{
    access::Access,
    connection::{Connection, ConnectionError, DEAD_AFTER, REFUSED_PAUSE},
    info::{Row, suspects},
    shards::Shard,
};
use crate::{login::with_advice, terminal::failure::Failure};

/// Minimum remaining time for retrying refused connections.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(200);
/// Time between two rounds of [`ShardClient::retry`], and between two messages about them.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// A blocking client of one shard. It stays with a server until that server fails.
pub struct ShardClient {
    /// The servers, in the order in which the next round tries them.
    addresses: Vec<String>,
    /// The credentials and restrictions for new connections.
    pub access: Access,
    /// The open connection to the first address, if any.
    connection: Option<Connection>,
    /// The addresses whose attempt in the latest round has failed.
    failed: BTreeSet<String>,
    is_visitor: bool,
}

/// Which servers a client tries first. The suspects of a mismatch come after the other working
/// servers, and servers with an unknown status come last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prefer {
    /// The leader, whose reads are the quickest.
    Leader,
    /// A follower that knows its leader, which keeps long-running work off the leader.
    Follower,
    /// The server that has applied the most entries, whatever its role.
    Any,
}

/// How long [`ShardClient::call`] waits for one server before moving on to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    /// Wait for [`DEAD_AFTER`]. Suits requests that a server can answer alone and that the caller
    /// retries.
    Poll,
    /// Wait for an equal share of the remaining time. Every server except the last must first
    /// respond within [`DEAD_AFTER`], because the kernel accepts connections for a hung process,
    /// and an open connection may lead to a dead machine.
    Request,
    /// Like `Request`, but `UNKNOWN` isn't retried, because the user's command may not be
    /// idempotent.
    UserCommand,
}

/// One server's turn in a round.
pub struct Attempt<'a> {
    /// The server's `host:port`.
    pub server: &'a str,
    /// The authenticated connection to the server.
    pub connection: &'a mut Connection,
    /// Whether the connection has just been opened. The caller then restores its state: it selects
    /// its database, and sends its unanswered requests again.
    pub is_new: bool,
    /// The deadline for this attempt.
    pub deadline: Instant,
    alive_by: Instant,
}

/// A failed round: the address and error of each attempt.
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
        for address in &addresses {
            DIALER.prefetch(address);
        }
        ShardClient { addresses, access, connection: None, failed: BTreeSet::new(), is_visitor: false }
    }

    /// Creates a client of all servers of a shard.
    pub fn of(shard: &Shard) -> ShardClient {
        ShardClient::new(shard.servers.clone(), shard.access.clone())
    }

    /// Creates a client that ranks the servers by the status in `rows`.
    pub fn preferring(prefer: Prefer, rows: &[Row], access: Access) -> ShardClient {
        let suspects = suspects(rows).unwrap_or_default();
        let mut rows: Vec<&Row> = rows.iter().collect();
        rows.sort_by_key(|(_, info)| Reverse(info.as_ref().ok().map(|info| prefer.rank(info, suspects))));
        let addresses = rows.into_iter().map(|(server, _)| server.clone()).collect();
        ShardClient { addresses, ..ShardClient::new(Vec::new(), access) }
    }

    /// Makes the client wait for a server that is out of service, as [`Connection::visit`] does.
    pub fn visiting(self) -> ShardClient {
        ShardClient { is_visitor: true, ..self }
    }

    /// The address of the server that has answered the latest command.
    pub(crate) fn answering(&self) -> Option<&str> {
        self.connection.is_some().then(|| &*self.addresses[0])
    }

    /// All addresses, with the most recently failed last.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// The addresses that didn't fail in the latest round.
    pub fn responsive_addresses(&self) -> Vec<String> {
        self.addresses.iter().filter(|address| !self.failed.contains(*address)).cloned().collect()
    }

    /// Takes the connection of the latest successful attempt, including its unread replies.
    pub fn disconnect(&mut self) -> Option<Connection> {
        self.connection.take()
    }

    /// Returns the reply of the first server that executes the command. If a server fails, the
    /// command may be executed twice.
    ///
    /// # Errors
    ///
    /// Returns an error if the reply is an error that isn't retryable, or each server has failed
    /// once.
    pub fn call(&mut self, words: &[&str], patience: Patience, deadline: Instant) -> Result<Reply, Failure> {
        let work = |attempt: Attempt| attempt.call(words, patience);
        let timeouts = |servers_left, round: &Unanswered| {
            let mut timeouts = patience.timeouts(deadline, servers_left);
            // If the last server hangs, it must leave time for the revisits.
            if round.needs_revisit() {
                timeouts.alive = timeouts.alive.min(deadline.saturating_duration_since(Instant::now()) / 2);
            }
            timeouts
        };
        let result =
            self.round(timeouts, work).or_else(|round| self.revisit(round, patience, deadline, work));
        match result {
            Ok(Reply::Error(error)) => Err(Failure::new(with_advice(&error))),
            Ok(reply) => Ok(reply),
            Err(round) => Err(self.explain(&round)),
        }
    }

    /// Runs one round, in which each server has `timeout`.
    ///
    /// # Errors
    ///
    /// Returns an error if every server was unreachable, or `work` failed on it.
    pub fn try_each<T>(
        &mut self,
        timeout: Duration,
        work: impl FnMut(Attempt) -> Result<T, ConnectionError>,
    ) -> Result<T, Unanswered> {
        self.round(|_, _| Timeouts { alive: DEAD_AFTER, total: timeout }, work)
    }

    /// Retries [`ShardClient::try_each`] until it succeeds, and reports a long wait on stderr. If
    /// the access has a pin, only servers that know their cluster's id get an attempt.
    ///
    /// # Errors
    ///
    /// Returns an error if rounds kept failing for `patience`, or [waiting won't
    /// help](Self::is_permanent).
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
            // Wait indefinitely for an operator to free disk space.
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

    /// Whether a round failed for a reason that only the user can fix, such as a wrong password.
    pub fn is_permanent(&self, round: &Unanswered) -> bool {
        round.errors().any(|error| match error {
            ConnectionError::Refused(_) => !error.code().is_some_and(ErrorCode::is_retryable),
            // Any program may take over the address of a lost server.
            ConnectionError::NotPontoon(_) => !self.access.pin.as_ref().is_some_and(|pin| pin.is_set()),
            _ => false,
        })
    }

    /// Runs one round. `timeouts` is given the number of remaining attempts, including the next,
    /// and the failures so far.
    fn round<T>(
        &mut self,
        timeouts: impl Fn(u32, &Unanswered) -> Timeouts,
        mut work: impl FnMut(Attempt) -> Result<T, ConnectionError>,
    ) -> Result<T, Unanswered> {
        let mut round = Unanswered::default();
        self.failed.clear();
        // A server may have closed an idle connection, so it gets a second attempt at the end.
        let attempts = self.addresses.len() as u32 + u32::from(self.connection.is_some());
        for left in (1..=attempts).rev() {
            match self.attempt(&timeouts(left, &round), &mut work) {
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

    /// Continues a failed round with the servers that have refused the connection, because a server
    /// that is out of service opens its port only briefly.
    fn revisit<T>(
        &mut self,
        mut round: Unanswered,
        patience: Patience,
        deadline: Instant,
        mut work: impl FnMut(Attempt) -> Result<T, ConnectionError>,
    ) -> Result<T, Unanswered> {
        let end = Instant::now() + REOPEN_TIME;
        while round.needs_revisit() && Instant::now() < end && Instant::now() + ATTEMPT_TIME_MIN < deadline {
            thread::sleep(REFUSED_PAUSE);
            let refusals: Vec<_> = round.0.iter_mut().filter(|(_, error)| error.is_not_listening()).collect();
            for (left, (server, error)) in (1..=refusals.len() as u32).rev().zip(refusals) {
                let at = self.addresses.iter().position(|address| address == server);
                self.addresses.rotate_left(at.expect("a round has only the client's servers"));
                match self.attempt(&patience.timeouts(deadline, left), &mut work) {
                    Ok(result) => {
                        self.failed.remove(server);
                        return Ok(result);
                    }
                    Err(latest) => *error = latest,
                }
                self.addresses.rotate_left(1);
            }
        }
        Err(round)
    }

    fn attempt<T>(
        &mut self,
        timeouts: &Timeouts,
        work: impl FnOnce(Attempt) -> Result<T, ConnectionError>,
    ) -> Result<T, ConnectionError> {
        let server = &*self.addresses[0];
        let now = Instant::now();
        let is_new = self.connection.is_none();
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None if self.is_visitor => Connection::visit(server, &self.access, now + timeouts.total)?,
            None => Connection::open(server, &self.access, now + timeouts.alive)?,
        };
        let start = if is_new { now + connection.connect_time() } else { now };
        let alive_by = start + timeouts.alive;
        let deadline = start + timeouts.total;
        let result = work(Attempt { server, connection: &mut connection, is_new, deadline, alive_by })?;
        self.connection = Some(connection);
        Ok(result)
    }

    /// Picks the most informative error, preferring a server's reply to a connection failure.
    fn explain(&self, round: &Unanswered) -> Failure {
        let rank = |error: &&ConnectionError| match error.code() {
            Some(ErrorCode::Unknown) => 0,
            Some(ErrorCode::MaxClients) => 2,
            Some(_) => 1,
            None if error.is_silence() => 4,
            None => 3,
        };
        Failure::new(match (round.errors().min_by_key(rank), self.access.shard) {
            (Some(ConnectionError::Refused(error)), _) => with_advice(error),
            (Some(error), _) if !error.is_silence() => round.summary(),
            (Some(error), _) => format!("no server is responding: {error}; try others with --servers"),
            (None, Some(_)) => "no server address is known: provide one with `pontoon meet`".to_string(),
            (None, None) => "no servers given: set --servers".to_string(),
        })
    }
}

impl Prefer {
    /// Sort key of a server. The greatest is tried first.
    fn rank(self, info: &ServerStatus, suspects: &[u64]) -> impl Ord + use<> {
        let (has_role, has_leader) = match self {
            Prefer::Leader => (info.role == Role::Leader, info.leader.is_some()),
            Prefer::Follower => (info.role == Role::Follower, info.leader.is_some()),
            Prefer::Any => (true, true),
        };
        (has_leader, !suspects.contains(&info.node_id), has_role, info.applied_index)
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
    /// Sends encoded requests. The deadline is extended by the time spent sending, so that a long
    /// pipeline can cross a slow link.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection has failed.
    pub fn send(&mut self, requests: &[u8]) -> Result<(), ConnectionError> {
        let started = Instant::now();
        self.connection.send_encoded(requests, self.deadline)?;
        self.deadline += started.elapsed();
        Ok(())
    }

    /// Waits for the next reply, which may be a non-retryable error.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection has failed, or the reply is a
    /// [retryable](ErrorCode::is_retryable) error.
    pub fn receive(self) -> Result<Reply, ConnectionError> {
        match self.connection.receive(self.deadline)? {
            Reply::Error(error) if ErrorCode::of(&error).is_some_and(ErrorCode::is_retryable) => {
                Err(ConnectionError::Refused(error.into_owned()))
            }
            reply => Ok(reply),
        }
    }

    /// Sends a command once the server has shown that it's alive.
    fn call(self, words: &[&str], patience: Patience) -> Result<Reply, ConnectionError> {
        // Unlike `PING`, `HELLO` needs no permission.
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
    /// Collects the errors of the servers that didn't respond.
    pub fn of<T>(rows: Vec<Row<T>>) -> Unanswered {
        Unanswered(rows.into_iter().filter_map(|(server, info)| Some((server, info.err()?))).collect())
    }

    /// Describes the failed round for the user. See [`summarize`].
    pub fn summary(&self) -> String {
        summarize(self.0.iter().map(|(server, error)| (server, error)))
    }

    /// The errors, in the order of the attempts.
    pub fn errors(&self) -> impl Iterator<Item = &ConnectionError> {
        self.0.iter().map(|(_, error)| error)
    }

    /// Whether a server may be merely out of service, and no other has responded in its place.
    fn needs_revisit(&self) -> bool {
        self.errors().any(ConnectionError::is_not_listening) && self.errors().all(ConnectionError::is_silence)
    }
}

/// Lists each server's error. Suggests that the servers are down only if none of them responded.
pub fn summarize<'a>(errors: impl Iterator<Item = (&'a String, &'a ConnectionError)> + Clone) -> String {
    let is_silent = errors.clone().all(|(_, error)| error.is_silence());
    let reasons = errors.map(|(server, error)| format!("{server}: {error}")).collect::<Vec<_>>().join("; ");
    match is_silent {
        true => format!("no server is responding: start one, or check --servers ({reasons})"),
        false => format!("cannot use any server: {reasons}"),
    }
}

impl fmt::Display for Unanswered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reasons: Vec<_> = self.0.iter().map(|(server, error)| format!("{server}: {error}")).collect();
        f.write_str(&reasons.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use pontoon_admin::Consistency;

    use super::*;

    #[test]
    fn a_suspect_is_tried_last_even_before_it_knows() {
        let row = |node_id: u64, role, applied_index, diverged| {
            let consistency = Some(Consistency { diverged, ..Consistency::default() });
            let status = ServerStatus {
                node_id,
                role,
                applied_index,
                consistency,
                leader: Some(1),
                ..ServerStatus::default()
            };
            (node_id.to_string(), Ok(status))
        };
        let rows = [
            row(1, Role::Leader, 9, vec![2]),
            row(2, Role::Follower, 8, vec![]),
            row(3, Role::Follower, 7, vec![]),
        ];
        assert_eq!(
            ShardClient::preferring(Prefer::Follower, &rows, Access::default()).addresses(),
            ["3", "1", "2"]
        );
    }
}
