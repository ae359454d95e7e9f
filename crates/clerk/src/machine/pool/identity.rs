//! Cluster id verification. Addresses get reused, so a known address may one day lead to another
//! cluster. The pool **pins** a cluster id and checks it on every connection.
//!
//! If the options don't specify the id, the pool waits until every configured server has answered
//! or failed. If the answers disagree, the pool fails permanently, because asking again would pin
//! whichever cluster happened to be up.
//!
//! A recovered shard keeps its cluster's id, so the pool also checks each server's generation. So
//! does a drill on cloned disks, which is why a later generation needs the word of a [`Witness`].

use pontoon_resp::{ErrorCode, Reply, Standing};
use tracing::{error, warn};

use super::{
    Pool,
    members::MemberList,
    server::{Server, ServerState},
};
use crate::machine::{ConnectionId, Disposition};

/// The reason why a pool refuses a server of an earlier generation.
pub const SUPERSEDED: &str = "a later recovery or restore has superseded the server";

#[derive(Debug)]
pub(super) enum Identity {
    Unknown,
    Pinned(String),
    /// The given servers belong to different clusters, as this error says.
    Disputed(String),
}

/// The other shards. While one of them is serving, it knows of any successor that is ready.
#[derive(Debug, Default)]
pub(super) struct Witness {
    pub(super) is_serving: bool,
    /// This shard's servers, according to the latest map from another shard.
    pub(super) servers: Vec<String>,
}

impl<T: Copy + PartialEq> Pool<T> {
    /// Returns the pinned cluster id, or `None` if the configured servers haven't answered yet or
    /// disagree.
    pub fn cluster_id(&self) -> Option<&str> {
        if let Identity::Pinned(id) = &self.identity { Some(id) } else { None }
    }

    /// Returns the pool's permanent error if the configured servers belong to different clusters.
    pub fn dispute(&self) -> Option<&str> {
        if let Identity::Disputed(error) = &self.identity { Some(error) } else { None }
    }

    /// Returns the latest known generation of the shard. No server of an earlier one may be used.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Tells the pool whether another shard is serving the pool's owner. Call this before each step.
    pub fn set_witness(&mut self, is_serving: bool) {
        self.witness.is_serving = is_serving;
    }

    /// Gives up the connections to earlier generations.
    pub fn raise_generation(&mut self, generation: u64) {
        if generation <= self.generation {
            return;
        }
        self.generation = generation;
        while let Some(at) = self.servers.iter().position(|it| matches!(it.state, ServerState::Ready(_))) {
            self.disconnect(at, SUPERSEDED.to_string());
        }
        // The new members may have lower ids than the old ones.
        self.members = MemberList::default();
    }

    /// Whether new connections may be opened. Reconnects must not delay pinning the id
    /// indefinitely.
    pub(super) fn may_connect(&self) -> bool {
        match self.identity {
            Identity::Unknown => self.answers().next().is_none(),
            Identity::Pinned(_) => true,
            Identity::Disputed(_) => false,
        }
    }

    /// Handles the reply to `PONTOON ID`.
    pub(super) fn on_identity(&mut self, at: usize, connection: ConnectionId, reply: Reply) {
        let identity = match Disposition::of(reply) {
            Disposition::Result(reply) => pontoon_resp::Identity::from_reply(&reply),
            Disposition::Retry { reason, .. } => return self.disconnect(at, reason),
            Disposition::AuthFailed(error) | Disposition::Refused(error) | Disposition::Rejected(error)
                if !ErrorCode::UnknownCommand.begins(&error) =>
            {
                return self.on_identity_refused(at, error);
            }
            _ => None,
        };
        let (cluster, member, slots, generation) = match identity {
            Some(pontoon_resp::Identity { cluster: Some(cluster), member, slots, generation, standing }) => {
                let slots = match standing {
                    Standing::Serving => Some(slots),
                    // A standby is far away, and a server that waits for a split will change shards.
                    Standing::Reserved => None,
                    // Its generation doesn't count yet, because it may be just a drill.
                    Standing::Rejoining => {
                        return self.disconnect(at, "the shard is waiting for `pontoon meet`".to_string());
                    }
                    Standing::Superseded => return self.disconnect(at, SUPERSEDED.to_string()),
                };
                (cluster, member, slots, generation)
            }
            Some(_) => {
                return self.disconnect(
                    at,
                    "the server is starting, or its cluster has never had a quorum".to_string(),
                );
            }
            None => {
                let error = "PONTOON ID is not supported: is this a compatible Pontoon server?".to_string();
                return self.on_identity_refused(at, error);
            }
        };
        let server = &mut self.servers[at];
        server.endpoint.member = member;
        server.endpoint.generation = generation;
        match &self.identity {
            Identity::Pinned(id) if *id == cluster => self.on_slots(connection, slots),
            Identity::Pinned(id) => {
                let reason = format!(
                    "the server belongs to cluster {cluster}, not to {id}; restart this client if the cluster \
                     was restored or recovered"
                );
                if server.failure.as_ref() != Some(&reason) {
                    warn!(server = server.endpoint.name, reason, "refusing a server from another cluster");
                }
                self.disconnect(at, reason);
            }
            Identity::Unknown | Identity::Disputed(_) => {
                server.state = ServerState::Identified { connection, cluster, slots }
            }
        }
    }

    fn on_identity_refused(&mut self, at: usize, error: String) {
        self.on_refusal(at, format!("{}: {error}", self.servers[at].endpoint.name));
        self.disconnect(at, error);
    }

    /// Pins the id, once each given server has answered or failed.
    pub(super) fn pin(&mut self) {
        if !matches!(self.identity, Identity::Unknown)
            || self.servers.iter().any(|server| matches!(server.state, ServerState::Connecting { .. }))
        {
            return;
        }
        let Some((_, first)) = self.answers().next() else { return };
        if self.answers().any(|(_, cluster)| cluster != first) {
            return self.dispute_answers();
        }
        self.identity = Identity::Pinned(first.to_string());
        let identified = |server: &Server<T>| match server.state {
            ServerState::Identified { connection, slots, .. } => Some((connection, slots)),
            _ => None,
        };
        while let Some((connection, slots)) = self.servers.iter().find_map(identified) {
            self.on_slots(connection, slots);
        }
    }

    fn dispute_answers(&mut self) {
        let mut answers: Vec<_> =
            self.answers().map(|(name, cluster)| format!("{name} to {cluster}")).collect();
        answers.sort();
        let error = format!(
            "the configured servers belong to different clusters ({}): fix the list, or choose a cluster \
             with --cluster-id",
            answers.join(", ")
        );
        error!("{error}");
        self.identity = Identity::Disputed(error);
        while let Some(at) = self.servers.iter().position(|server| server.connection().is_some()) {
            self.disconnect(at, "the configured servers belong to different clusters".to_string());
        }
    }

    /// The name and the cluster of each server that waits for the pin.
    fn answers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.servers.iter().filter_map(|server| match &server.state {
            ServerState::Identified { cluster, .. } => Some((&*server.endpoint.name, &**cluster)),
            _ => None,
        })
    }
}
