//! Support for `IMPORT`, including the boundary between an open import and other writes.

use pontoon_resp::ErrorCode;

use super::{Call, State};
use crate::{
    CommandError, Database, Encoding, Failure, Limits,
    data::import::{Import, Scope},
    exec::spec::{ADMIN, CHANGES_METADATA, Categories, INTERNAL, NO_DATABASE, RUNS_SCRIPT, WRITE},
    store::layout::IMPORT,
};

const IMPORTING: &str = "an import is open; writes are disabled until `pontoon import --finish`";
const IMPORTING_DATABASE: &str = "the request writes to a database that is being imported; writes to it are \
                                  disabled until `pontoon import --finish`";
const OUTSIDE: CommandError =
    CommandError::new("ERR not executed: this import can change only its own databases, and no functions");

impl Call<'_, '_> {
    /// Refuses a command that is on the wrong side of the open import. A script is refused at its
    /// first write.
    #[inline]
    pub(super) fn check_import(&self) -> Result<(), Failure> {
        let Some(scope) = self.open_import() else { return Ok(()) };
        for part in self.command.parts() {
            let spec = part.spec();
            let writes = spec.has(WRITE) && !spec.has(ADMIN | INTERNAL | RUNS_SCRIPT);
            match (scope, self.is_imported()) {
                (Scope::Cluster, false) if writes => return Err(self.import_error(IMPORTING).into()),
                (Scope::Databases(_), true)
                    if spec.is_in(Categories::SCRIPTING) && !spec.has(RUNS_SCRIPT) =>
                {
                    return Err(OUTSIDE.into());
                }
                (Scope::Databases(_), true) => self.check_writable(part.database())?,
                (Scope::Databases(_), false) if writes && !spec.has(NO_DATABASE | CHANGES_METADATA) => {
                    self.check_writable(part.database())?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Keeps an import inside its databases, and all other writes outside. Every lookup of a key
    /// that may change is checked, because a command can reach beyond the selected database.
    #[inline]
    pub(crate) fn check_writable(&self, database: Database) -> Result<(), CommandError> {
        let Some(scope @ Scope::Databases(_)) = self.open_import() else { return Ok(()) };
        match (self.is_imported(), scope.contains(database)) {
            (true, false) => Err(OUTSIDE),
            (false, true) => Err(self.import_error(IMPORTING_DATABASE)),
            _ => Ok(()),
        }
    }

    /// Whether the error comes from the boundary of an import. It undoes the whole request, because
    /// clients retry it later, and would repeat the writes to other databases.
    pub(super) fn crosses_import(&self, error: &CommandError) -> bool {
        matches!(self.open_import(), Some(Scope::Databases(_)))
            && [self.import_error(IMPORTING_DATABASE), OUTSIDE].contains(error)
    }

    #[cold]
    fn import_error(&self, reason: &str) -> CommandError {
        format!("{} not executed: {reason}", self.waiting_code(ErrorCode::Importing)).into()
    }

    /// The data that counts as everything for this command, as in `FLUSHALL`.
    pub(crate) fn scope(&self) -> Scope {
        self.open_import().filter(|_| self.is_imported()).unwrap_or(Scope::Cluster)
    }

    #[inline]
    fn open_import(&self) -> Option<Scope> {
        if let State::Log(state) = &self.state { state.import } else { None }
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
        self.log().import = import.open_scope();
    }

    /// Whether any database in the scope has keys, or records of expired keys.
    pub(crate) fn has_keys(&mut self, scope: Scope) -> Result<bool, Failure> {
        self.spend(Database::COUNT.into())?;
        let counts = scope.databases().map(|database| Ok(self.counts(database)?.keys));
        Ok(counts.sum::<Result<u64, Failure>>()? > 0)
    }

    pub(crate) fn limits(&self) -> &Limits {
        self.limits
    }
}
