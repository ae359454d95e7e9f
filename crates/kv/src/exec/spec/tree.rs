//! Subcommand lookup, shared by state machine commands and server commands.

use bytes::Bytes;

use super::Spec;
use crate::CommandError;

/// A command in a table, with its subcommands. Each subcommand has a spec of its own, with a name
/// like `client|id`. Its arity and the positions of its keys count the subcommand as an argument.
pub trait CommandTree: Sized {
    /// Description of the command.
    fn spec(&self) -> &Spec;

    /// Subcommands, one of which the first argument must name. Empty for most commands.
    fn subcommands(&self) -> &[Self];

    /// Finds a subcommand by its own name, in any case.
    fn subcommand(&self, name: &[u8]) -> Option<&Self> {
        let is_named = |own: &str| own.as_bytes().eq_ignore_ascii_case(name);
        self.subcommands().iter().find(|own| own.spec().names().1.is_some_and(is_named))
    }

    /// Returns the command or subcommand that takes these arguments.
    ///
    /// # Errors
    ///
    /// Returns an error if the subcommand is unknown, or the number of arguments is wrong.
    fn resolve(&self, args: &[Bytes]) -> Result<&Self, CommandError> {
        let found = match args.first().filter(|_| !self.subcommands().is_empty()) {
            None => self,
            Some(name) => self.subcommand(name).ok_or_else(|| {
                let name = String::from_utf8_lossy(&name[..name.len().min(128)]);
                let command = self.spec().name.to_uppercase();
                CommandError::from(format!("ERR unknown subcommand '{name}'. Try {command} HELP."))
            })?,
        };
        found.spec().check_arity(args.len()).map(|()| found)
    }

    /// Lines of the reply to the subcommand `HELP`.
    fn help(&self) -> Vec<String> {
        let title = self.spec().name.to_uppercase();
        let mut lines = vec![format!("{title} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:")];
        for spec in self.subcommands().iter().map(Self::spec) {
            let usage = format!("{} {}", spec.names().1.unwrap_or_default().to_uppercase(), spec.arguments);
            lines.extend([usage.trim_end().into(), format!("    {}.", spec.summary)]);
        }
        lines
    }
}

impl CommandTree for Spec {
    fn spec(&self) -> &Spec {
        self
    }

    fn subcommands(&self) -> &[Spec] {
        self.subcommands
    }
}
