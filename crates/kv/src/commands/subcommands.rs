//! Commands whose first argument names a subcommand.

use crate::{Call, CommandError, Reply, redis::argv::Word};

/// Parses the subcommand in the first argument, and checks the number of arguments. The arities
/// also count the command's name and the subcommand.
pub(super) fn subcommand(call: &Call, arities: &[(&str, i32)]) -> Result<Word, CommandError> {
    let (args, command) = (call.args(), call.spec().name);
    let word = Word::new(&args[0]);
    let Some((name, arity)) = arities.iter().find(|(name, _)| *name == &*word) else {
        let (given, command) = (String::from_utf8_lossy(&args[0]), command.to_uppercase());
        return Err(CommandError::from(format!("ERR unknown subcommand '{given}'. Try {command} HELP.")));
    };
    let (count, expected) = (args.len() + 1, arity.unsigned_abs() as usize);
    if count == expected || *arity < 0 && count > expected {
        return Ok(word);
    }
    Err(CommandError::from(format!("ERR wrong number of arguments for '{command}|{name}' command")))
}

/// Returns the error for a wrong option of a subcommand.
pub(super) fn bad_option(call: &Call) -> CommandError {
    let (given, command) = (String::from_utf8_lossy(&call.args()[0]), call.spec().name.to_uppercase());
    CommandError::from(format!(
        "ERR unknown subcommand or wrong number of arguments for '{given}'. Try {command} HELP."
    ))
}

/// Reply to the subcommand `HELP`.
pub(super) fn help(lines: &[&'static str]) -> Reply {
    Reply::Array(lines.iter().map(|line| Reply::Status((*line).into())).collect())
}
