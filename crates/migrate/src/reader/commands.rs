//! Describes a server's commands, including those of its modules.

use pontoon_resp::Reply;

use super::{array, text};

/// Positions in an entry of the reply to `COMMAND`.
const FLAGS: usize = 2;
const CATEGORIES: usize = 6;
const SUBCOMMANDS: usize = 9;

/// A command or subcommand.
pub(crate) struct CommandInfo {
    /// The name as in `INFO commandstats` and `CLIENT LIST`, such as `xgroup|create`.
    pub(crate) name: String,
    /// Whether the command changes data. `@write` lacks those of older modules.
    pub(crate) is_write: bool,
    /// Names such as `@write`.
    pub(crate) categories: Vec<String>,
}

impl CommandInfo {
    /// Parses the reply to `COMMAND`, which must include a write.
    pub(crate) fn parse_all(reply: Reply) -> Option<Vec<CommandInfo>> {
        let list = |entry: &[Reply], at: usize| entry.get(at).cloned().and_then(array).unwrap_or_default();
        let word = |reply| Some(String::from_utf8_lossy(&text(reply)?).to_lowercase());
        let mut entries = array(reply)?;
        let mut commands = Vec::new();
        while let Some(entry) = entries.pop() {
            let entry = array(entry)?;
            entries.extend(list(&entry, SUBCOMMANDS));
            commands.push(CommandInfo {
                name: word(entry.first()?.clone())?,
                is_write: list(&entry, FLAGS).into_iter().filter_map(word).any(|flag| flag == "write"),
                categories: list(&entry, CATEGORIES).into_iter().filter_map(word).collect(),
            });
        }
        commands.iter().any(|command| command.is_write).then_some(commands)
    }
}
