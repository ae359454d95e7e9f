//! Plants differences between replicas, as a nondeterministic command would.

use pontoon_kv::{Change, Entry, Members, Reply, consistency::Step};
use pontoon_replica::{Answer, Outage, Request};

use super::World;
use crate::{
    check::Violation,
    cluster::Server,
    command::{parse, words},
};

/// The word that a faulty server reads as [`WRONG`] when it applies an entry.
pub(crate) const RIGHT: &str = "<right>";
const WRONG: &str = "<wrong>";

impl World {
    /// Makes a server misread [`RIGHT`] from now on, even when it replays its log.
    pub(crate) fn make_faulty(&mut self, server: Server) {
        self.faulty.insert(server);
    }

    pub(super) fn misread(&self, server: Server, entries: &mut [Entry]) {
        if !self.faulty.contains(&server) {
            return;
        }
        for entry in entries {
            let mut data = entry.data.to_vec();
            while let Some(at) = data.windows(RIGHT.len()).position(|word| word == RIGHT.as_bytes()) {
                data[at..][..WRONG.len()].copy_from_slice(WRONG.as_bytes());
            }
            entry.data = data.into();
        }
    }

    /// Executes a read on a running server's state, even if the server is out of service.
    pub(crate) fn peek(&self, server: Server, read: &str) -> Reply {
        self.nodes[server].running().machine.read(&parse(&words(read))).expect("the state is readable")
    }

    /// The first shard's newest member records.
    pub fn records(&self) -> &Members {
        &self.groups[0].members
    }

    pub(crate) fn is_suspect(&self, server: Server) -> bool {
        self.records().is_suspect(self.node_id(server))
    }

    /// Whether a running server is sending its clients away because of a mismatch.
    pub(crate) fn is_outvoted(&self, server: Server) -> bool {
        self.nodes[server].running().replica.outage() == Some(Outage::Outvoted)
    }

    /// Submits an operator's decision through a server.
    pub(crate) fn decide(&mut self, server: Server, step: Step) -> Result<Answer, Violation> {
        self.request(server, Request::Change(Change::Check(step)))
    }
}
