//! Planted bugs of exactly-once execution. Normal builds never call this code.

use super::{EntryApplier, execute};
use crate::{
    Command, Outcome, Refusal, Reply, StoreError, WriteId,
    exec::call::Budget,
    mutants::{Mutant, planted},
};

impl EntryApplier<'_, '_> {
    /// Returns the outcome of a request in a client's session, if a planted bug changes it.
    pub(crate) fn mutated_in_slot(
        &mut self,
        write_id: WriteId,
        command: &Command,
        budget: &mut Budget,
    ) -> Result<Option<Outcome>, StoreError> {
        let known = self.sessions.recorded(write_id.session, write_id.seq);
        let wrong = match known {
            Err(Refusal::SessionUnknown) => planted(Mutant::ExpiredSessionServed),
            Err(_) => planted(Mutant::HighestNumberOnly) && self.sessions.is_below_highest(write_id),
            Ok(()) => {
                planted(Mutant::NoDuplicateCheck)
                    || planted(Mutant::CopyAnsweredAnew)
                    || planted(Mutant::NoDuplicateCheckForSet) && command.name() == "set"
                    || planted(Mutant::NoDuplicateCheckForPop) && matches!(command.name(), "lpop" | "zpopmin")
            }
        };
        if !wrong {
            return Ok(None);
        }
        let reply = if planted(Mutant::CopyAnsweredAnew) || planted(Mutant::HighestNumberOnly) {
            self.reply_unexecuted(command)?
        } else {
            execute(self.state, command, &self.members.limits, budget)?
        };
        Ok(Some(Outcome::Reply(reply)))
    }

    /// Makes up a reply of the right type from the current state, without executing the command.
    fn reply_unexecuted(&mut self, command: &Command) -> Result<Reply, StoreError> {
        match command.name() {
            "append" => {
                let strlen = Command::strlen(command.args()[0].clone());
                execute(self.state, &strlen, &self.members.limits, &mut Budget::new(u64::MAX, true))
            }
            "set" | "mset" => Ok(Reply::Ok),
            _ => Ok(Reply::Integer(0)),
        }
    }
}
