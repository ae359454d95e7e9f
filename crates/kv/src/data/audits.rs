//! Audit log records for commands that delete or move data in bulk.
//!
//! Audit records are not part of the replicated state. They are produced during execution, so they
//! include commands called by scripts and exclude undone commands and duplicate requests.

use bytes::Bytes;

use crate::{Database, Index};

/// A command such as `FLUSHALL` that has taken effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Audit {
    /// The log entry that executed the command.
    pub entry: Index,
    /// The entry's Unix time in milliseconds. A restarted server may replay the entry much later.
    pub unix_ms: u64,
    /// The name of the user who sent the request.
    pub user: Bytes,
    /// The command's lowercase name.
    pub command: &'static str,
    /// The databases that the command targeted. Empty if it doesn't select any, as with `FLUSHALL`.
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

    /// Adds a record unless the current request has an identical one, so loops can't flood the log.
    pub(crate) fn add(&mut self, audit: Audit) {
        if !self.list[self.request_start.min(self.list.len())..].contains(&audit) {
            self.list.push(audit);
        }
    }
}
