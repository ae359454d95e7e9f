//! Requests that repeat one command until they reach a server limit.

use std::fmt;

use bytes::Bytes;
use pontoon_kv::{Command, Database};

use crate::{Generator, Words};

/// Script with the arguments `count`, `varied`, `tag` and a command. It does what
/// [`Repetition::command`] describes, and returns the last reply or the first error in an array.
const SCRIPT: &str = "local varied, words, reply = tonumber(ARGV[2]), {unpack(ARGV, 4)}
    local name = words[varied]
    for number = 1, tonumber(ARGV[1]) do
        if name and number > 1 then
            local start = ARGV[3] .. number
            words[varied] = start .. name:sub(#start + 1)
        end
        reply = redis.pcall(unpack(words))
        if type(reply) == 'table' and reply.err then break end
    end
    return {reply}";

/// A random command, and a way to execute it many times in one atomic request.
pub struct Repetition {
    pub words: Words,
    /// Position of a key or a member that differs in each repetition after the first.
    varied: Option<usize>,
    form: Form,
}

/// The kind of request that contains the commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Script,
    Transaction,
    Batch,
}

impl Repetition {
    pub fn draw(generator: &mut Generator) -> Repetition {
        let (words, names) = generator.command_with_names();
        let is_write = Command::parse(Database::FIRST, &words).is_ok_and(|command| !command.is_read());
        let rng = &mut generator.rng;
        let varied = (!names.is_empty() && is_write && rng.chance(0.8)).then(|| *rng.pick(&names));
        // A script has no limit on the size of its commands, but returns only one reply.
        let is_script = rng.chance(if is_write { 0.7 } else { 0.2 });
        let form = if is_script { Form::Script } else { *rng.pick(&[Form::Transaction, Form::Batch]) };
        Repetition { words, varied, form }
    }

    /// Approximate size of the [`requests`](Repetition::requests), in bytes.
    pub fn request_bytes(&self, count: usize) -> usize {
        let bytes: usize = self.words.iter().map(|word| word.len() + 16).sum();
        if self.form == Form::Script { bytes } else { count * bytes }
    }

    /// The requests that execute the command `count` times. The reply to the last one is an array,
    /// or the error with which the server refuses all of them. Each `tag` gives different keys or
    /// members.
    pub fn requests(&self, count: usize, tag: &str) -> Vec<Words> {
        let text = |number: usize| Bytes::from(number.to_string());
        let later = (2..=count).map(|number| self.command(&format!("{tag}{number}")));
        let commands = [self.words.clone()].into_iter().chain(later);
        match self.form {
            Form::Script => {
                let varied = text(self.varied.map_or(0, |at| at + 1));
                let start =
                    ["EVAL".into(), SCRIPT.into(), text(0), text(count), varied, tag.to_owned().into()];
                vec![[&start[..], &self.words].concat()]
            }
            Form::Transaction => {
                [vec!["MULTI".into()]].into_iter().chain(commands).chain([vec!["EXEC".into()]]).collect()
            }
            Form::Batch => {
                let parts = commands.flat_map(|words| [text(words.len())].into_iter().chain(words));
                vec![["BATCH".into(), text(count)].into_iter().chain(parts).collect()]
            }
        }
    }

    /// The command, with `start` in place of the first bytes of the varied word.
    fn command(&self, start: &str) -> Words {
        let mut words = self.words.clone();
        if let Some(at) = self.varied {
            words[at] = [start.as_bytes(), words[at].get(start.len()..).unwrap_or_default()].concat().into();
        }
        words
    }
}

impl fmt::Display for Repetition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of", self.form)?;
        for (at, word) in self.words.iter().enumerate() {
            let mark = if self.varied == Some(at) { "*" } else { "" };
            match word.len() {
                ..40 => write!(f, " {mark}{}", word.escape_ascii())?,
                len => write!(f, " {mark}<{len} bytes>")?,
            }
        }
        Ok(())
    }
}
