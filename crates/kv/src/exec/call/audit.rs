//! Audit logging for commands.

use bytes::Bytes;

use super::Call;
use crate::{Audit, Database, exec::acl::DEFAULT_USER};

impl Call<'_, '_> {
    /// Adds an audit record for this command. The record is discarded if the command is undone.
    pub(crate) fn audit(&mut self, databases: &[Database]) {
        let user = self.author.cloned().unwrap_or(Bytes::from_static(DEFAULT_USER));
        let command = self.spec().name;
        let unix_ms = self.clock().unix_ms(self.now());
        let state = self.log();
        state.audits.add(Audit {
            entry: state.entry.index(),
            unix_ms,
            user,
            command,
            databases: databases.to_vec(),
        });
    }
}
