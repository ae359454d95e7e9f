//! Pins a command to one cluster id, in case some of the given addresses belong to another cluster.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    sync::{Mutex, OnceLock},
    thread,
    time::{Duration, Instant},
};

use pontoon_kv::ClusterId;

use super::{
    access::Access,
    connection::{Connection, ConnectionError},
};
use crate::terminal::failure::Failure;

/// Timeout for collecting cluster ids at startup. A slower server is checked when it's first used.
/// Together with the one-second status timeout, a dead address must cost less than 2 s.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(800);

/// The cluster id that a command is restricted to.
#[derive(Debug)]
pub struct Pin {
    id: OnceLock<ClusterId>,
    /// The servers that have reported the id at the start.
    witnesses: BTreeSet<String>,
    /// The servers whose refusal has been logged.
    refused: Mutex<BTreeSet<(String, ClusterId)>>,
}

impl Pin {
    /// Pins `id`. With `None`, the first id that a server reports is pinned.
    pub fn new(id: Option<ClusterId>) -> Pin {
        let id = id.map_or_else(OnceLock::new, OnceLock::from);
        Pin { id, witnesses: BTreeSet::new(), refused: Mutex::default() }
    }

    /// Asks all servers at the same time, and pins their id. Fails if they disagree.
    pub(crate) fn agreed_by(servers: &[String], access: &Access) -> Result<Pin, Failure> {
        if servers.len() == 1 {
            return Ok(Pin::new(None));
        }
        let anonymous = &Access { tls: access.tls.clone(), ..Access::default() };
        let deadline = Instant::now() + DISCOVERY_TIMEOUT;
        let ask = |server: &str| {
            let mut connection = Connection::open(server, anonymous, deadline)?;
            connection.identity(deadline + connection.connect_time())
        };
        let ids: Vec<(&String, ClusterId)> = thread::scope(|scope| {
            let asked: Vec<_> = servers.iter().map(|server| scope.spawn(move || ask(server))).collect();
            let answers = asked.into_iter().map(|answer| answer.join().expect("asking does not panic"));
            let current = answers.map(|answer| answer.ok().filter(|identity| !identity.is_superseded));
            servers.iter().zip(current).filter_map(|(server, id)| Some((server, id?.cluster?))).collect()
        });
        let Some((server, id)) = ids.first() else { return Ok(Pin::new(None)) };
        match ids.iter().find(|(_, other)| other != id) {
            None => {
                let witnesses = ids.iter().map(|(server, _)| (*server).clone()).collect();
                Ok(Pin { witnesses, ..Pin::new(Some(*id)) })
            }
            Some((other_server, other)) => Err(Failure::new(format_args!(
                "{server} and {other_server} belong to different clusters, {id} and {other}: fix \
                 --servers, or choose one with --cluster-id"
            ))),
        }
    }

    /// Whether this server has reported the id at the start.
    pub(crate) fn is_witness(&self, server: &str) -> bool {
        self.witnesses.contains(server)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.id.get().is_some()
    }

    /// Checks the id that a server has reported. A server without one passes only while no id is
    /// pinned.
    pub(crate) fn check(&self, server: &str, found: Option<ClusterId>) -> Result<(), ConnectionError> {
        let Some(found) = found else {
            return if self.is_set() { Err(ConnectionError::NoClusterId) } else { Ok(()) };
        };
        let pinned = *self.id.get_or_init(|| found);
        if found == pinned {
            return Ok(());
        }
        let error = ConnectionError::OtherCluster { found, pinned };
        if self.refused.lock().expect("no holder panics").insert((server.to_string(), found)) {
            // An error doesn't matter: stderr may be closed.
            let _ = writeln!(io::stderr(), "not using {server}: {error}");
        }
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_cluster_id_is_pinned_and_others_are_rejected() {
        let pin = Pin::new(None);
        assert!(pin.check("new:1", None).is_ok() && !pin.is_set());
        assert!(pin.check("a:1", Some(ClusterId(1))).is_ok());
        assert!(matches!(pin.check("a:1", Some(ClusterId(2))), Err(ConnectionError::OtherCluster { .. })));
        assert!(matches!(pin.check("new:1", None), Err(ConnectionError::NoClusterId)));
        assert!(pin.check("b:1", Some(ClusterId(1))).is_ok());
    }
}
