//! Support for `IMPORT`, including refusing other writes while an import is open.

use super::{Call, State};
use crate::{
    Command, CommandError, Database, Encoding, Failure, Limits,
    data::import::Import,
    exec::spec::{ADMIN, INTERNAL, RUNS_SCRIPT, WRITE},
    store::layout::IMPORT,
};

/// Uses the code that Redis returns while loading its dataset, which many clients retry.
const IMPORTING: CommandError = CommandError::new(
    "LOADING not executed: an import is open; writes are disabled until `pontoon import --finish`",
);

impl Call<'_, '_> {
    /// Refuses a client's write that isn't a part of the open import. A script is refused at its
    /// first write.
    pub(super) fn check_import(&self) -> Result<(), Failure> {
        let is_refused =
            |part: &Command| part.spec().has(WRITE) && !part.spec().has(ADMIN | INTERNAL | RUNS_SCRIPT);
        let is_closed =
            matches!(&self.state, State::Log(state) if state.is_importing && !state.suspends_expiry);
        if is_closed && self.command.parts().iter().any(is_refused) { Err(IMPORTING.into()) } else { Ok(()) }
    }

    /// Whether the command is an operation of an import.
    pub(crate) fn is_imported(&self) -> bool {
        matches!(&self.state, State::Log(state) if state.suspends_expiry)
    }

    /// Executes imported operations with expiry suspended.
    pub(crate) fn suspending_expiry(
        &mut self,
        execute: impl FnOnce(&mut Self) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.log().suspends_expiry = true;
        let result = execute(self);
        self.log().suspends_expiry = false;
        result
    }

    pub(crate) fn put_import(&mut self, import: &Import) {
        self.put_system_record(IMPORT, b"", Some(import.encode()));
        self.log().is_importing = import.phase.is_open();
    }

    /// Whether any database has keys, or records of expired keys.
    pub(crate) fn has_keys(&mut self) -> Result<bool, Failure> {
        self.spend(Database::COUNT.into())?;
        let counts = Database::all().map(|database| Ok(self.counts(database)?.keys));
        Ok(counts.sum::<Result<u64, Failure>>()? > 0)
    }

    pub(crate) fn limits(&self) -> &Limits {
        self.limits
    }
}
