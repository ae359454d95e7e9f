//! Helpers for commands that have subcommands.

use super::registry::{self, *};
use crate::{Call, CommandError, Failure, Reply};

/// Describes the subcommand `HELP` of the command with this number.
pub(super) const fn help(number: u16, name: &'static str, class: Class) -> Spec {
    fn lines(call: &mut Call) -> Result<Reply, Failure> {
        let command = registry::by_number(call.spec().number).expect("HELP belongs to a command");
        Ok(Reply::Array(command.help().into_iter().map(|line| Reply::Status(line.into())).collect()))
    }
    spec(number, name, 2, class.and(READONLY), NO_KEYS, Inspects, lines).summary("Describes the subcommands")
}

/// Returns the error for a wrong option of a subcommand.
pub(super) fn bad_option(call: &Call) -> CommandError {
    let given = String::from_utf8_lossy(&call.args()[0]);
    let command = call.spec().names().0.to_uppercase();
    CommandError::from(format!(
        "ERR unknown subcommand or wrong number of arguments for '{given}'. Try {command} HELP."
    ))
}
