//! Finds out from a Redis user's rules whether it can write, and how to stop that.

use pontoon_cli_support::remote::import::text;
use pontoon_resp::Reply;

use super::Change;
use crate::reader::{array, fields};

/// Positions in an entry of the reply to `COMMAND`.
const FLAGS: usize = 2;
const CATEGORIES: usize = 6;
const SUBCOMMANDS: usize = 9;

/// The commands of a server that change data. `@write` lacks those of older modules.
pub(super) struct WriteCommands(Vec<WriteCommand>);

struct WriteCommand {
    name: String,
    /// Names such as `@write`.
    categories: Vec<String>,
}

impl WriteCommands {
    /// Parses the reply to `COMMAND`.
    pub(super) fn parse(reply: Reply) -> Option<WriteCommands> {
        let list = |entry: &[Reply], at: usize| entry.get(at).cloned().and_then(array).unwrap_or_default();
        let word = |reply| Some(String::from_utf8_lossy(&crate::reader::text(reply)?).to_lowercase());
        let mut entries = array(reply)?;
        let mut commands = Vec::new();
        while let Some(entry) = entries.pop() {
            let entry = array(entry)?;
            entries.extend(list(&entry, SUBCOMMANDS));
            if list(&entry, FLAGS).into_iter().filter_map(word).any(|flag| flag == "write") {
                let categories = list(&entry, CATEGORIES).into_iter().filter_map(word).collect();
                commands.push(WriteCommand { name: word(entry.first()?.clone())?, categories });
            }
        }
        (!commands.is_empty()).then_some(WriteCommands(commands))
    }

    /// Returns the change that fences a user, if it needs one. `user` is the reply to `ACL GETUSER`.
    pub(super) fn deny(&self, name: &str, user: Reply) -> Result<Option<Change>, &'static str> {
        let unreadable = "has rules that can't be read";
        let mut user = fields(user).ok_or(unreadable)?;
        for selector in user.remove("selectors").and_then(array).unwrap_or_default() {
            let rules = fields(selector).and_then(|mut selector| selector.remove("commands"));
            if self.allowed_by(&text(rules.ok_or(unreadable)?)).next().is_some() {
                return Err("has a selector that allows writes. Remove it");
            }
        }
        let rules = text(user.remove("commands").ok_or(unreadable)?);
        if self.allowed_by(&rules).next().is_none() {
            return Ok(None);
        }
        let start = || ["ACL", "SETUSER", name].into_iter().map(String::from);
        let narrowed = format!("{rules} -@write");
        let others = self.allowed_by(&narrowed).map(|command| format!("-{}", command.name));
        Ok(Some(Change {
            command: start().chain(["-@write".into()]).chain(others).collect(),
            // The rules begin with +@all or -@all, so they replace the present ones.
            undo: start().chain(rules.split_whitespace().map(String::from)).collect(),
        }))
    }

    /// The last rule that names a command decides.
    fn allowed_by<'a>(&'a self, rules: &'a str) -> impl Iterator<Item = &'a WriteCommand> {
        self.0.iter().filter(move |command| {
            let last = rules.split_whitespace().rev().find(|rule| command.is_named_by(&rule.to_lowercase()));
            last.is_some_and(|rule| rule.starts_with('+'))
        })
    }
}

impl WriteCommand {
    fn is_named_by(&self, rule: &str) -> bool {
        let subject = rule.trim_start_matches(['+', '-']);
        let is_parent =
            |parent: &str, child: &str| child.split_once('|').is_some_and(|(name, _)| name == parent);
        subject == "@all"
            || subject == self.name
            || self.categories.iter().any(|category| category == subject)
            || is_parent(subject, &self.name)
            // Such a rule allows the command with one first argument.
            || is_parent(&self.name, subject)
    }
}
