//! Decides when a server may answer a read without a quorum. See
//! `docs/internals/design/local-reads.md`.
//!
//! A server's state never goes back, so it is at least as new as its own earlier replies. Once it
//! has answered a linearizable read, it also has everything that *other* servers had told the proxy
//! when that read was sent. The proxy therefore only needs the order of the frames that it
//! receives, and no reply has to carry a log index.

use pontoon_kv::{
    NodeId,
    mutants::{Mutant, planted},
};

/// A point in the sequence of everything that the proxy has learned about a shard's data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position(u64);

/// The proxy's position in one shard, shared by all of its clients.
///
/// Invariants:
///
/// - Everything after `switched_at` came from `server`.
/// - If `has_caught_up`, then `server` also has everything up to `switched_at`.
#[derive(Debug, Default)]
pub(crate) struct LocalReads {
    /// Bit N is set if database N had local reads at the latest heartbeat. The server checks again.
    databases: u16,
    position: Position,
    /// The source of the latest frame, or `None` if it's unknown.
    server: Option<NodeId>,
    switched_at: Position,
    has_caught_up: bool,
}

impl LocalReads {
    pub(crate) fn set_databases(&mut self, databases: u16) {
        self.databases = databases;
    }

    pub(crate) fn is_enabled(&self, database: u8) -> bool {
        self.databases.unbounded_shr(database.into()) & 1 == 1
    }

    pub(crate) fn is_enabled_anywhere(&self) -> bool {
        self.databases != 0
    }

    pub(crate) fn position(&self) -> Position {
        self.position
    }

    /// Whether `server` is known to have reached the proxy's position.
    pub(crate) fn allows(&self, server: NodeId) -> bool {
        self.has_caught_up && self.server == Some(server)
    }

    /// Records a frame that may reveal a server's state to a client. Frames count for every
    /// database, because keys move between databases and the setting can change at any time.
    #[inline]
    pub(crate) fn on_frame(&mut self, server: Option<NodeId>) {
        if self.server != server {
            self.server = server;
            self.switched_at = self.position;
            self.has_caught_up &= planted(Mutant::ProxyForgetsPosition);
        }
        self.position.0 += 1;
    }

    /// Records a change that the router has learned of, and that any server may still lack.
    pub(crate) fn on_change(&mut self) {
        self.on_frame(None);
    }

    /// Records that the latest frame was the result of a linearizable read sent at this position.
    pub(crate) fn on_linearizable_read(&mut self, sent_at: Position) {
        self.has_caught_up |= self.switched_at <= sent_at;
    }
}
