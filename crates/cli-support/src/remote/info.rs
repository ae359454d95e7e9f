//! Admin API requests to individual servers, without failover.

use std::{
    thread,
    time::{Duration, Instant},
};

use pontoon_admin::{Role, ServerStatus};
use pontoon_resp::{ErrorCode, Reply};
use serde::de::DeserializeOwned;

use super::{
    access::Access,
    connection::{Connection, ConnectionError, while_refused},
};

/// The request for a [`ServerStatus`].
pub const STATUS: &[&str] = &["PONTOON", "STATUS"];

/// The request for a [`Health`](pontoon_admin::Health).
pub const HEALTH: &[&str] = &["PONTOON", "HEALTH", "JSON"];

/// Reply timeout, after which a server is considered unreachable.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The address and reply of a server.
pub type Row<T = ServerStatus> = (String, Result<T, ConnectionError>);

/// Polls one server, reusing the connection until it breaks.
#[derive(Debug)]
pub struct Probe {
    address: String,
    access: Access,
    connection: Option<Connection>,
}

impl Probe {
    /// Creates a probe that connects on its first request.
    pub fn new(address: String, access: Access) -> Probe {
        Probe { address, access, connection: None }
    }

    /// Sends an admin request, even to a server that is out of service. A slow DNS lookup or
    /// refused connections can make this take longer than `timeout`.
    ///
    /// # Errors
    ///
    /// Returns an error if the server is unreachable, refuses the request, or sends a reply that
    /// can't be decoded.
    pub fn ask<T: DeserializeOwned>(
        &mut self,
        request: &[&str],
        timeout: Duration,
    ) -> Result<T, ConnectionError> {
        // The server may have closed the connection of the last request.
        if self.connection.is_some() {
            match self.ask_once(request, timeout) {
                Err(ConnectionError::Closed) => {}
                result => return result,
            }
        }
        while_refused(ConnectionError::is_not_listening, || self.ask_once(request, timeout))
    }

    fn ask_once<T: DeserializeOwned>(
        &mut self,
        request: &[&str],
        timeout: Duration,
    ) -> Result<T, ConnectionError> {
        let mut deadline = Instant::now() + timeout;
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let connection = Connection::open(&self.address, &self.access, deadline)?;
                deadline += connection.connect_time();
                connection
            }
        };
        let answer = decode(connection.call(request, deadline)?)?;
        self.connection = Some(connection);
        Ok(answer)
    }
}

/// Queries the status of all servers in parallel.
pub fn ask_all(servers: Vec<String>, access: &Access) -> Vec<Row> {
    ask_each(servers, access, STATUS, ANSWER_TIMEOUT)
}

/// Sends a request to all servers in parallel. The rows are in the same order as `servers`.
pub fn ask_each<T: DeserializeOwned + Send>(
    servers: Vec<String>,
    access: &Access,
    request: &[&str],
    timeout: Duration,
) -> Vec<Row<T>> {
    let ask = |server: String| (server.clone(), Probe::new(server, access.clone()).ask(request, timeout));
    thread::scope(|scope| {
        let threads: Vec<_> = servers.into_iter().map(|server| scope.spawn(move || ask(server))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a probe does not panic")).collect()
    })
}

/// Returns the address and reply of each server that responded.
pub fn answers<T>(rows: &[Row<T>]) -> impl Iterator<Item = (&String, &T)> {
    rows.iter().filter_map(|(server, answer)| Some((server, answer.as_ref().ok()?)))
}

/// Returns the suspects of a mismatch, according to the most up-to-date server of a shard. Returns
/// `None` if no server responded.
pub fn suspects(rows: &[Row]) -> Option<&[u64]> {
    let (_, newest) = answers(rows).max_by_key(|(_, status)| status.applied_index)?;
    Some(newest.consistency.as_ref().map_or(&[], |check| &check.diverged))
}

/// Decodes the reply to a request of the admin API.
///
/// # Errors
///
/// Returns an error if the server refused the request, or isn't a compatible Pontoon server.
pub fn decode<T: DeserializeOwned>(reply: Reply) -> Result<T, ConnectionError> {
    match reply {
        Reply::Error(error) if ErrorCode::UnknownCommand.begins(&error) => {
            Err(ConnectionError::NotPontoon("it doesn't support the PONTOON command".to_string()))
        }
        Reply::Error(error) => Err(ConnectionError::Refused(error.into_owned())),
        reply => pontoon_admin::from_reply(&reply).map_err(|error| {
            ConnectionError::NotPontoon(format!(
                "its reply is malformed or from an incompatible version ({error})"
            ))
        }),
    }
}

/// Returns the leader with the highest term. Leaders of earlier terms don't know yet that they have
/// been replaced.
pub fn leader<'a>(statuses: impl IntoIterator<Item = &'a ServerStatus>) -> Option<&'a ServerStatus> {
    statuses.into_iter().filter(|status| status.role == Role::Leader).max_by_key(|status| status.term)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redis_server_is_distinguished_from_a_refusal() {
        let error = |text: &'static str| decode::<ServerStatus>(Reply::Error(text.into())).unwrap_err();
        assert!(matches!(error("ERR unknown command 'PONTOON'"), ConnectionError::NotPontoon(_)));
        assert!(matches!(error("NOPERM no"), ConnectionError::Refused(_)));
    }

    #[test]
    fn the_leader_with_the_highest_term_wins() {
        let statuses = [(1, Role::Leader, 3), (2, Role::Leader, 4), (3, Role::Follower, 5)]
            .map(|(node_id, role, term)| ServerStatus { node_id, role, term, ..ServerStatus::default() });
        assert_eq!(leader(&statuses).map(|status| status.node_id), Some(2));
        assert_eq!(leader(&statuses[2..]), None);
    }
}
