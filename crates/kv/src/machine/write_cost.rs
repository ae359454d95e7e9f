//! Reports the work of each write, so that a server can tell whose requests keep it busy.

use crate::{Command, Database, Seq, SessionId};

/// The work of one request in a server's session. No result of the state machine depends on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteCost {
    /// The proposing server's session.
    pub session: SessionId,
    /// The request's sequence number in that session.
    pub seq: Seq,
    /// The request's [database](Command::first_database).
    pub database: Database,
    /// The steps that the request took, even if it failed.
    pub steps: u64,
}

impl WriteCost {
    /// Returns `None` if the request did no work, or is an eviction, which no client has sent.
    #[inline]
    pub(super) fn of(session: SessionId, seq: Seq, command: &Command, steps: u64) -> Option<WriteCost> {
        let database = command.first_database();
        (steps > 0 && !command.is_eviction()).then_some(WriteCost { session, seq, database, steps })
    }
}
