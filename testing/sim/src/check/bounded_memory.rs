//! Bounded memory: an idle cluster holds no requests, no queued work and no unused sessions.

use super::{Violation, ensure};

/// A server's unfinished work, which must be zero when it's idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leftovers {
    /// Requests that wait for an answer, as the replica counts them.
    pub waiting: u64,
    /// Tickets without an answer, as the simulated server counts them.
    pub tickets: usize,
    /// Inputs of the core, jobs of the apply thread, and persists that need a sync. Other persists
    /// may wait for the next sync, so they don't count.
    pub queued: usize,
    /// Snapshots that weren't installed, and pinned views that weren't sent.
    pub snapshots: usize,
}

/// Checks that there aren't more open sessions than clients with a session.
pub fn check_sessions(open: usize, clients: usize) -> Result<(), Violation> {
    ensure!(open <= clients, "bounded memory", "{open} sessions are open for {clients} clients");
    Ok(())
}
