//! Finds out from a Redis user's rules whether it can write, and how to stop that.

use pontoon_cli_support::remote::import::text;
use pontoon_resp::Reply;

use super::Change;
use crate::reader::{CommandInfo, array, fields};

/// The fields of `ACL GETUSER` that are read below, or can't allow a command.
const KNOWN_FIELDS: [&str; 7] =
    ["flags", "passwords", "commands", "keys", "channels", "databases", "selectors"];

/// All commands of a server.
pub(super) struct Commands(pub(super) Vec<CommandInfo>);

impl Commands {
    /// Whether a client that sends this command works with keys, unlike an administrator or a monitor.
    pub(super) fn uses_keys(&self, name: &str) -> bool {
        let is_for_keys = |category: &String| ["@read", "@transaction", "@scripting"].contains(&&**category);
        let command = self.0.iter().find(|command| command.name == name);
        command.is_some_and(|command| command.is_write || command.categories.iter().any(is_for_keys))
    }

    /// Returns the change that fences a user, if it needs one. `user` is the reply to `ACL GETUSER`.
    pub(super) fn deny(&self, name: &str, user: Reply) -> Result<Option<Change>, &'static str> {
        let unreadable = "has rules that can't be read";
        let mut user = fields(user).ok_or(unreadable)?;
        match user.remove("roles").map(array) {
            Some(Some(roles)) if !roles.is_empty() => {
                return Err("has a role, which may allow writes. Remove it");
            }
            Some(None) => return Err(unreadable),
            _ => {}
        }
        if !user.keys().all(|field| KNOWN_FIELDS.contains(&field.as_str())) {
            return Err(unreadable);
        }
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
        Ok(Some(Change {
            command: start().chain(self.denials(&rules)).collect(),
            // The rules begin with +@all or -@all, so they replace the present ones.
            undo: start().chain(rules.split_whitespace().map(String::from)).collect(),
        }))
    }

    /// Returns the rules that deny all writes if they follow these.
    pub(super) fn denials(&self, rules: &str) -> Vec<String> {
        let narrowed = format!("{rules} -@write");
        let others = self.allowed_by(&narrowed).map(|command| format!("-{}", command.name));
        ["-@write".into()].into_iter().chain(others).collect()
    }

    /// Returns the writes that these rules allow. The last rule that names a command decides.
    fn allowed_by<'a>(&'a self, rules: &'a str) -> impl Iterator<Item = &'a CommandInfo> {
        self.0.iter().filter(|command| command.is_write).filter(move |command| {
            let last = rules.split_whitespace().rev().find(|rule| command.is_named_by(&rule.to_lowercase()));
            last.is_some_and(|rule| rule.starts_with('+'))
        })
    }
}

impl CommandInfo {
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
