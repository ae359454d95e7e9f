//! Records of the commands that remove or move all data at once, for the `audit` log.
//!
//! The state doesn't depend on these records. They come from the execution, not from the request,
//! so they include the commands of scripts, and no command that was undone or was only a copy.

use bytes::Bytes;

use crate::{Database, Index};

/// A command such as `FLUSHALL` that has taken effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Audit {
    pub entry: Index,
    /// The time of the log entry. A server that restarts may apply the entry again much later.
    pub unix_ms: u64,
    /// The name of the user who has sent the request.
    pub user: Bytes,
    pub command: &'static str,
    /// The databases that the command has chosen. Empty if it has no choice.
    pub databases: Vec<Database>,
}

/// The audits of a batch, in the order of the log.
#[derive(Debug, Default)]
pub(crate) struct Audits {
    pub(crate) list: Vec<Audit>,
    /// Position of the running request's first audit.
    request_start: usize,
}

impl Audits {
    pub(crate) fn begin_request(&mut self) {
        self.request_start = self.list.len();
    }

    /// Adds an audit, unless the running request has an equal one. So a script's loop makes few.
    pub(crate) fn add(&mut self, audit: Audit) {
        if !self.list[self.request_start.min(self.list.len())..].contains(&audit) {
            self.list.push(audit);
        }
    }
}
