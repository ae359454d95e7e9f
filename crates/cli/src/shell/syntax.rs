//! Completion, argument hints and `help`, all derived from the command specs.

use std::{borrow::Cow, collections::BTreeSet};

use bytes::Bytes;
use pontoon_kv::registry::{self, BLOCKING, CommandTree, Spec};
use pontoon_resp::split_line;
use pontoon_server::client::command_specs;
use rustyline::{
    Context, Helper,
    completion::Completer,
    highlight::Highlighter,
    hint::{Hint, Hinter},
    validate::Validator,
};

use super::context::is_command;

/// The line editor's knowledge of the commands.
pub struct Syntax;

/// The arguments that are still to be typed. Unlike a plain string, the right arrow key doesn't
/// insert this hint into the line.
pub struct Arguments(String);

impl Syntax {
    /// Describes the command that `words` name, and any subcommands.
    pub fn describe(words: &[Bytes]) -> Option<String> {
        let command = find(words)?;
        let describe = |spec: &Spec| {
            let usage = format!("{} {}", spec.name.replace('|', " ").to_uppercase(), spec.arguments);
            format!("{}\n    {}", usage.trim_end(), spec.summary)
        };
        Some(Vec::from_iter([command].into_iter().chain(subcommands(command)).map(describe)).join("\n"))
    }

    /// Whether the command can wait for data, as `BLPOP` does.
    pub fn may_block(words: &[Bytes]) -> bool {
        find(words).is_some_and(|spec| spec.has(BLOCKING))
    }

    /// Whether this is a well-formed command on the data, which gets one reply without blocking and
    /// leaves the connection's state alone. This is quick enough to ask for each command of a load.
    pub fn is_plain(words: &[Bytes]) -> bool {
        registry::find(&words[0]).is_some_and(|spec| {
            !spec.has(BLOCKING) && spec.subcommands().is_empty() && spec.check_arity(words.len() - 1).is_ok()
        })
    }

    /// Whether these words are enough for their command.
    pub fn is_complete(words: &[Bytes]) -> bool {
        find(words).is_some_and(|spec| spec.check_arity(words.len() - 1).is_ok())
    }

    /// Whether the command ends in repeated groups of arguments, such as fields and their values.
    pub fn ends_in_groups(words: &[Bytes]) -> bool {
        find(words).is_some_and(|spec| spec.arguments.ends_with(">}..."))
    }

    /// Whether the command's arguments include another command, as those of `ACL DRYRUN` do.
    pub fn wraps_command(words: &[Bytes]) -> bool {
        find(words).is_some_and(|spec| spec.arguments.contains("<command>"))
    }
}

impl Completer for Syntax {
    type Candidate = String;

    fn complete(&self, line: &str, at: usize, _: &Context) -> rustyline::Result<(usize, Vec<String>)> {
        let start = line[..at].rfind(' ').map_or(0, |space| space + 1);
        let typed = &line[start..at];
        let is_lower_case = line.trim_start().starts_with(char::is_lowercase);
        let candidates: BTreeSet<String> = words(&line[..start])
            .map_or(Vec::new(), |words| keywords_after(&words))
            .into_iter()
            .filter(|word| word.get(..typed.len()).is_some_and(|start| start.eq_ignore_ascii_case(typed)))
            .map(|word| if is_lower_case { word.to_lowercase() } else { word.to_uppercase() })
            .collect();
        Ok((start, Vec::from_iter(candidates)))
    }
}

impl Hinter for Syntax {
    type Hint = Arguments;

    fn hint(&self, line: &str, _: usize, _: &Context) -> Option<Arguments> {
        let words = words(line)?;
        let spec = find(&words)?;
        let mut rest = spec.arguments;
        for _ in spec.name.split('|').count()..words.len() {
            let (first, others) = rest.split_once(' ').unwrap_or((rest, ""));
            // From the first optional or repeated part on, any of the rest may still follow.
            if first.contains(['[', '{']) || first.ends_with("...") || others.starts_with('|') {
                break;
            }
            rest = others;
        }
        let space = if line.ends_with(' ') { "" } else { " " };
        (!rest.is_empty()).then(|| Arguments(format!("{space}{rest}")))
    }
}

impl Hint for Arguments {
    fn display(&self) -> &str {
        &self.0
    }

    fn completion(&self) -> Option<&str> {
        None
    }
}

impl Highlighter for Syntax {
    fn highlight_hint<'h>(&self, hint: &'h str) -> Cow<'h, str> {
        format!("\x1b[2m{hint}\x1b[0m").into()
    }
}

impl Validator for Syntax {}

impl Helper for Syntax {}

/// Splits a line, or returns `None` if it ends inside quotes.
fn words(line: &str) -> Option<Vec<Bytes>> {
    split_line(&Bytes::copy_from_slice(line.as_bytes())).ok()
}

/// Finds the subcommand that a request starts with, or else its command.
fn find(words: &[Bytes]) -> Option<&'static Spec> {
    command_specs().filter(|spec| is_command(words, spec.name)).max_by_key(|spec| spec.name.len())
}

fn subcommands(command: &Spec) -> impl Iterator<Item = &'static Spec> {
    command_specs().filter(|spec| matches!(spec.names(), (parent, Some(_)) if parent == command.name))
}

/// Returns the commands, subcommands or options that may follow these words.
fn keywords_after(words: &[Bytes]) -> Vec<&'static str> {
    if is_command(words, "help") {
        return keywords_after(&words[1..]);
    }
    if words.is_empty() {
        return command_specs().map(|spec| spec.names().0).collect();
    }
    let Some(spec) = find(words) else { return Vec::new() };
    let parts = spec.arguments.split([' ', '|', '[', ']', '{', '}']);
    let options = parts.filter(|part| part.starts_with(char::is_uppercase));
    subcommands(spec).filter_map(|spec| spec.names().1).chain(options).collect()
}
