//! Counts the keys of a plan by action and prefix, so that the plan fits on one screen.

use std::{cmp::Reverse, collections::BTreeMap};

use pontoon_kv::Database;

/// Maximum number of prefixes that are shown for each action.
const ROWS_MAX: usize = 8;
/// Maximum number of prefixes that are counted separately for each action.
const PREFIXES_MAX: usize = 10_000;
const PREFIX_BYTES_MAX: usize = 60;

/// What becomes of a key, in the order of the summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    /// A missing key is restored.
    Revive,
    Restore,
    Delete,
    Expired,
    Conflict,
    Consumed,
    Counter,
    Skip,
    Failed,
    /// The key is already as before.
    Unneeded,
}

#[derive(Default)]
pub(super) struct Summary(BTreeMap<Action, Counts>);

#[derive(Default)]
struct Counts {
    total: u64,
    by_pattern: BTreeMap<(Database, String), u64>,
}

impl Action {
    pub(super) fn word(self) -> &'static str {
        match self {
            Action::Revive => "REVIVE",
            Action::Restore => "restore",
            Action::Delete => "delete",
            Action::Expired => "expired",
            Action::Conflict => "conflict",
            Action::Consumed => "consumed",
            Action::Counter => "counter",
            Action::Skip => "skip",
            Action::Failed => "failed",
            Action::Unneeded => "as before",
        }
    }

    fn meaning(self) -> &'static str {
        match self {
            Action::Revive => "deleted keys that come back to life",
            Action::Restore => "keys that get their old values back",
            Action::Delete => "keys that the selected writes created",
            Action::Expired => "keys whose old TTL has passed",
            Action::Conflict => "left alone, to keep other writes intact",
            Action::Consumed => "left alone, because jobs could run twice",
            Action::Counter => "left alone, because ids could repeat",
            Action::Skip => "left alone, because of --skip",
            Action::Failed => "keys that could not be undone",
            Action::Unneeded => "keys that need no change",
        }
    }
}

impl Summary {
    pub(super) fn add(&mut self, action: Action, database: Database, key: &[u8]) {
        let counts = self.0.entry(action).or_default();
        counts.total += 1;
        let pattern = (database, pattern(key));
        if counts.by_pattern.len() < PREFIXES_MAX || counts.by_pattern.contains_key(&pattern) {
            *counts.by_pattern.entry(pattern).or_default() += 1;
        }
    }

    pub(super) fn total(&self, action: Action) -> u64 {
        self.0.get(&action).map_or(0, |counts| counts.total)
    }

    /// Returns a paragraph for each action, with its most frequent prefixes first.
    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for (action, counts) in self.0.iter().filter(|(action, _)| **action != Action::Unneeded) {
            text += &format!("{}: {}\n", action.word(), action.meaning());
            let mut rows = Vec::from_iter(&counts.by_pattern);
            rows.sort_by_key(|(_, count)| Reverse(**count));
            let mut others = counts.total;
            for ((database, pattern), count) in rows.into_iter().take(ROWS_MAX) {
                text += &format!("{count:>8}  db {database}  {pattern}\n");
                others -= count;
            }
            if others > 0 {
                text += &format!("{others:>8}  with other prefixes\n");
            }
        }
        text
    }
}

/// Returns a pattern for the keys that resemble this one. Its prefix has up to two names that end
/// in colons, and never an id. A key without a colon is cut off at its first digit.
fn pattern(key: &[u8]) -> String {
    let start = &key[..key.len().min(PREFIX_BYTES_MAX)];
    let mut names = start.split_inclusive(|byte| *byte == b':').filter(|name| name.ends_with(b":"));
    let len = match names.next() {
        Some(first) => {
            // Django's keys begin with a colon and a version number.
            let is_name = |name: &&[u8]| first == b":" || !name.iter().any(u8::is_ascii_digit);
            first.len() + names.next().filter(is_name).map_or(0, <[u8]>::len)
        }
        None => start.iter().position(u8::is_ascii_digit).unwrap_or(start.len()),
    };
    let mut pattern = String::new();
    for byte in &key[..len] {
        if b"*?[]".contains(byte) {
            pattern.push('\\');
        }
        pattern.extend(byte.escape_ascii().map(char::from));
    }
    pattern + if len == key.len() { "" } else { "*" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_first_id() {
        let cases = [
            ("session:a7f3", "session:*"),
            ("user:42:cart", "user:*"),
            ("bull:mail:7:lock", "bull:mail:*"),
            (":1:django.contrib.sessions.cachex9", ":1:*"),
            ("page12", "page*"),
            ("price", "price"),
            ("t[eu]:7", r"t\[eu\]:*"),
            ("", ""),
        ];
        for (key, expected) in cases {
            assert_eq!(pattern(key.as_bytes()), expected, "{key}");
        }
    }

    #[test]
    fn the_summary_stays_short_and_accounts_for_every_key() {
        let mut summary = Summary::default();
        summary.add(Action::Delete, Database::FIRST, b"junk:1");
        for number in 0..2 * PREFIXES_MAX {
            summary.add(Action::Revive, Database::FIRST, format!("session:{number}").as_bytes());
            summary.add(Action::Revive, Database::FIRST, format!("{number}:cart").as_bytes());
        }
        let text = summary.text();
        let lines = Vec::from_iter(text.lines());
        assert_eq!(lines[..2], ["REVIVE: deleted keys that come back to life", "   20000  db 0  session:*"]);
        assert_eq!(lines[ROWS_MAX + 1], "   19993  with other prefixes");
        assert_eq!(lines.len(), ROWS_MAX + 4);
    }
}
